"""Split a compiled model's graph at bucket boundaries, so that its backward pass can be overlapped.

The backward pass of a compiled graph is one autograd node, which returns all gradients at its end.
For DDP, Dynamo's ``DDPOptimizer`` therefore compiles a subgraph for each bucket. It does that here
too, but it is told where to split. On its own it splits wherever a bucket is full, and programs
fail or change their results if, for example, a tuple, a tensor that is later changed in place or a
``with`` block spans the boundary. Here a subgraph grows until nothing of that kind does.

Nothing is communicated. Ranks may split differently, since buckets are sent in a fixed order.
"""

import copy
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Any

import torch
from torch._dynamo.backends.distributed import Bucket, DDPOptimizer
from torch._functorch import config as aot_config
from torch._guards import TracingContext, tracing
from torch._subclasses import FakeTensor
from torch.fx import GraphModule, Node
from torch.fx.experimental.symbolic_shapes import free_unbacked_symbols
from torch.fx.node import map_arg
from torch.multiprocessing.reductions import StorageWeakRef
from torch.nn import attention
from torch.utils._pytree import tree_leaves

from hpc_dl.errors import UnsupportedError

#: A backend of ``torch.compile``, which takes a graph and its example inputs.
Backend = Callable[[GraphModule, list[Any]], Callable[..., Any]]

#: torch repeats these in every subgraph that an autocast region reaches.
_AUTOCAST = torch.amp._enter_autocast, torch.amp._exit_autocast  # type: ignore[attr-defined]
_SDPA_KERNEL = getattr(attention, "_sdpa_kernel", None)


def plan_splits(graph: GraphModule, shares: Mapping[Node, float]) -> list[Node]:
    """Return the first node of every subgraph but the first, in the order of the forward pass.

    Args:
        shares: For each input whose gradient is reduced, the fraction of a bucket that it fills.

    Raises:
        UnsupportedError: The graph fills several buckets, but cannot be split anywhere.
    """
    nodes = [node for node in graph.graph.nodes if node.op not in ("placeholder", "get_attr")]
    if any(node.target is torch.autograd.grad for node in nodes):
        return []  # It differentiates through earlier nodes while the graph is traced.
    place = {node: number for number, node in enumerate(nodes)}
    without_grad = _without_grad(nodes)
    trained = _differentiated(nodes, without_grad)

    # A gradient is complete when backward has passed the parameter's first use.
    filled = [0.0] * len(nodes)
    for parameter, share in shares.items():
        if uses := [place[user] for user in parameter.users if user in trained]:
            filled[min(uses)] += share
    start = next((number for number, share in enumerate(filled) if share), len(nodes))

    tied_to = list(range(len(nodes)))
    for first, last in _indivisible(nodes, trained):
        tied_to[place[last]] = min(tied_to[place[last]], place[first])

    # torch runs subgraphs in any order that their data allows. Random numbers, collectives and
    # changes of buffers stay in program order only if each subgraph feeds the next one.
    def feeds(node: Node, subgraph: range) -> bool:
        return node.target not in _AUTOCAST and any(place[x] in subgraph for x in node.users)

    splits: list[Node] = []
    following = range(len(nodes) - 1, len(nodes))
    bucket = 0.0
    earliest = tied_to[-1]
    is_linked = False
    for number in range(len(nodes) - 2, start, -1):
        node = nodes[number]
        bucket += filled[number]
        earliest = min(earliest, tied_to[number])
        is_linked = is_linked or feeds(node, following)
        can_split = earliest == number and node.op == "call_function" and node not in without_grad
        if bucket >= 1 and is_linked and can_split:
            splits.append(node)
            following = range(number, following.start)
            bucket = 0.0
            is_linked = False
    if splits and not any(feeds(node, following) for node in nodes[: following.start]):
        splits.pop()
    elif bucket >= 1 and not splits:
        raise UnsupportedError(
            "a `with` block, an in-place operation, or a value other than a tensor of known shape "
            "spans every bucket boundary"
        )
    return splits[::-1]


def _value(node: Node) -> Any:
    """Return the fake result of a node, or None if it runs only for its effect."""
    return node.meta.get("example_value")


def _tensors(node: Node) -> list[torch.Tensor]:
    return [leaf for leaf in tree_leaves(_value(node)) if isinstance(leaf, torch.Tensor)]


def _is_plain(value: Any) -> bool:
    """Return whether a fake result stands for a dense tensor that is of no subclass."""
    return type(value) is FakeTensor and value.layout is torch.strided


def _changed_storages(node: Node) -> set[StorageWeakRef]:
    """Return the storages of a node's result that anything in the graph changes in place."""
    return {
        StorageWeakRef(tensor.untyped_storage())
        for tensor in _tensors(node)
        if _is_plain(tensor) and not tensor.is_inference() and tensor._version
    }


def _may_change(node: Node) -> set[StorageWeakRef]:
    """Return the storages that a node may change in place.

    The graph records only that a storage is changed, not where. An in-place operation returns its
    operand or nothing, unless it is a custom operator, which declares what it changes.
    """
    operands = {storage for x in node.all_input_nodes for storage in _changed_storages(x)}
    target: Any = getattr(node.target, "default", node.target)
    is_mutable = isinstance(target, torch._ops.OpOverload) and target._schema.is_mutable
    if node.op != "output" and (is_mutable or _value(node) is None):
        return operands
    return operands & _changed_storages(node)


def _without_grad(nodes: Sequence[Node]) -> set[Node]:
    """Return the nodes before which autograd is disabled."""
    found = set()
    is_enabled = True
    for node in nodes:
        if not is_enabled:
            found.add(node)
        if node.target is torch._C._set_grad_enabled:
            is_enabled = bool(node.args[0])
    return found


def _differentiated(nodes: Sequence[Node], without_grad: set[Node]) -> set[Node]:
    """Return the nodes through which gradients can flow back from the graph's results."""
    found = {nodes[-1]}
    for node in reversed(nodes):
        is_used = any(user in found for user in node.users)
        # The wrappers of `vmap` hide whether their tensors require gradients.
        passes_on = is_used and any(x.requires_grad or not _is_plain(x) for x in _tensors(node))
        if node not in without_grad and (passes_on or _may_change(node)):
            found.add(node)
    return found


def _can_cross(node: Node, trained: set[Node]) -> bool:
    """Return whether a node's result can be an output of one subgraph and an input of another."""
    value = _value(node)
    if _is_plain(value):
        # Backward would fill in zeros for a gradient that never comes, and so give gradients to
        # parameters that otherwise have none.
        if value.requires_grad and not any(user in trained for user in node.users):
            return False
        return not free_unbacked_symbols(value)
    if isinstance(value, torch.SymInt):
        return value.node.expr.free_symbols != set() and not free_unbacked_symbols(value)
    return node.target in _AUTOCAST


def _indivisible(nodes: Sequence[Node], trained: set[Node]) -> Iterator[tuple[Node, Node]]:
    """Yield the first and the last node of each stretch that must stay in one subgraph."""
    first_use: dict[StorageWeakRef, Node] = {}
    for node in nodes:
        operands = node.all_input_nodes
        for operand in operands:
            if operand.op not in ("placeholder", "get_attr") and not _can_cross(operand, trained):
                yield operand, node

        # The compiler may have chosen to save a tensor for an earlier subgraph's backward pass.
        for source in (*operands, node):
            for storage in _changed_storages(source):
                first_use.setdefault(storage, node)
        for storage in _may_change(node):
            yield first_use[storage], node

    # Each subgraph is traced on its own, outside the global modes that earlier ones have entered.
    # Models choose attention kernels in every block, and the last choice restores the original.
    choices = [node for node in nodes if node.target is _SDPA_KERNEL]
    kernels = [map_arg(node.args[0], lambda backend: backend.args) for node in choices]
    for stretch, chosen in zip(pairwise(choices), kernels, strict=False):
        if chosen != kernels[-1]:
            yield stretch
    if switches := [node for node in nodes[:-1] if _switches_mode(node)]:
        yield switches[0], switches[-1]


def _switches_mode(node: Node) -> bool:
    """Return whether a node neither takes nor returns data, and has an effect that is unknown."""
    known = *_AUTOCAST, _SDPA_KERNEL, torch._C._set_grad_enabled, torch._C._log_api_usage_once
    has_data = node.users or any(_value(x) is not None for x in (node, *node.all_input_nodes))
    return not has_data and node.target not in known


class GraphSplitter(DDPOptimizer):
    """A ``DDPOptimizer`` that splits a graph before the given nodes."""

    #: The sizes that ``DDPOptimizer`` sees. It merges an empty bucket, and closes a full one.
    _OPEN = 1
    _FULL = 2

    def __init__(self, splits: Sequence[Node], backend: Backend):
        super().__init__(self._FULL, self._compile_subgraph, self._FULL)
        self._splits = dict.fromkeys(splits)
        self._backend = backend

    def add_param(self, bucket: Bucket, param: torch.nn.Parameter, name: str) -> None:
        """Count nothing, because the splits are planned already."""

    def add_param_args(self, bucket: Bucket, node: Node) -> None:
        """Fill the bucket at a planned split. Nodes arrive in reverse order."""
        bucket.size = self._FULL if node in self._splits else self._OPEN

    def _compile_subgraph(self, graph: GraphModule, inputs: list[Any]) -> Callable[..., Any]:
        if [bucket.nodes[-1] for bucket in self.buckets[1:]] != list(self._splits):
            raise RuntimeError("DDPOptimizer did not split the graph where it was told to")
        # A backward graph is compiled at its first use, and then reads from the tracing context
        # which saved tensors it may overwrite. In a shared context it can find another subgraph's:
        # old versions of torch keep only the last, and new ones miscount after a cache hit.
        shared = TracingContext.get()
        own = copy.copy(shared)
        own.ddp_optimizer_ctx = None
        # The next subgraph's example inputs would be shifted by the tokens of effectful operators,
        # such as collectives, unless the tokens stay inside the graph, as they do with Inductor.
        with tracing(own), aot_config.patch(unlift_effect_tokens=True):
            compiled = self._backend(graph, inputs)
        shared.fw_metadata = own.fw_metadata
        return compiled
