"""Choose the blocks of a model, and check that all ranks run them as FSDP requires.

FSDP gathers a block's weights when the block is called, and pairs the ranks' collectives by their
order alone. Ranks that called different blocks would hang, or compute with parts of both.
"""

import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from fnmatch import fnmatchcase
from typing import Any

import torch
from torch import nn
from torch.autograd.graph import Node
from torch.distributed.fsdp import FSDPModule
from torch.utils.hooks import RemovableHandle

from hpc_dl.errors import MismatchError, OptionError, UnsupportedError
from hpc_dl.torch.parallel.patches import will_run_backward
from hpc_dl.torch.parallel.sharding import find_blocks
from hpc_dl.torch.pipelining.layout import tensors_in
from hpc_dl.world import CallSignature, Mesh, ProcessSet
from hpc_dl.world.process_sets import add_partition

_SAME_BLOCKS = (
    "All ranks must run the same blocks in the same order, and their losses must depend on the "
    "same ones. Name only such modules in parallelize(blocks=[...]); ranks may differ in how they "
    "use all others"
)
_REACHING = "reaching"


def choose_blocks(root: nn.Module, patterns: Sequence[str] | None) -> list[nn.Module]:
    """Return the modules that are gathered and recomputed one at a time, such as decoder layers.

    Args:
        patterns: The names of the blocks, in which ``*`` matches within one component. None selects
            those that Transformers declares, or else the members of the outermost containers.

    Raises:
        OptionError: A pattern matches no module, or one that cannot be a block.
    """
    uses = Counter(id(p) for _, p in root.named_parameters(remove_duplicate=False))

    def shared(block: nn.Module) -> list[str]:
        """Return the weights that are also used outside a block, and so must stay gathered."""
        named = list(block.named_parameters(remove_duplicate=False))
        own = Counter(id(p) for _, p in named)
        return [name for name, p in named if own[id(p)] != uses[id(p)]]

    if patterns is None:
        return [b for b in _default_blocks(root) if list(b.parameters()) and not shared(b)]
    named = _matching(root, patterns)
    for name, block in named.items():
        problem = None
        if type(block).forward is nn.Module.forward:
            problem = f"is a container that is never called; name its members with '{name}.*'"
        elif outer := [other for other in named if name.startswith(f"{other}.")]:
            problem = f"is inside the block {outer[0]!r}; name only one of them"
        elif weights := shared(block):
            problem = f"shares its {weights[0]!r} with another module; leave it out"
        if problem:
            raise OptionError(f"parallelize(blocks=...): {name!r} {problem}")
    return list(named.values())


def _default_blocks(root: nn.Module) -> list[nn.Module]:
    classes = {c for m in root.modules() for c in getattr(m, "_no_split_modules", None) or ()}

    def named(module: nn.Module) -> list[nn.Module]:
        if type(module).__name__ in classes:
            return [module]
        return [block for child in module.children() for block in named(child)]

    return list(dict.fromkeys(named(root) or find_blocks(root, (nn.ModuleList, nn.ModuleDict))))


def _matching(root: nn.Module, patterns: Sequence[str]) -> dict[str, nn.Module]:
    modules = {name: m for name, m in root.named_modules() if name and list(m.parameters())}
    found = set[str]()
    for pattern in patterns:
        depth = pattern.count(".")
        matches = {n for n in modules if n.count(".") == depth and fnmatchcase(n, pattern)}
        if not matches:
            defaults = _default_blocks(root)
            examples = [name for name, m in modules.items() if m in defaults] or list(modules)
            raise OptionError(
                f"parallelize(blocks=...): {pattern!r} matches no module with parameters; use the "
                f"names of named_modules(), such as {', '.join(map(repr, examples[:3]))}"
            )
        found |= matches
    return {name: m for name, m in modules.items() if name in found}


class BlockOrder:
    """Makes the data-parallel ranks agree on each block before FSDP gathers it.

    Agreements run on the host, and never wait for a device. On an accelerator, one per block would
    still hold back the host, so a micro-batch that repeats the previous order has only one, between
    its forward and backward pass. A rank that deviates from that order first issues the all-gathers
    that the others may have started, and then meets them at that agreement. If all have deviated
    in the same way, they go on, and agree on every block from then on.
    """

    def __init__(self, root: nn.Module, mesh: Mesh, predicts: bool):
        """Hook a sharded model. Collective: every rank must call it.

        Args:
            mesh: The ranks that step together.
            predicts: Whether to skip the agreements of a pass that repeats the previous one.
        """
        self.predicts = predicts
        self._names = _sharded_blocks(root)
        self._data = mesh.data
        self._shards = mesh.data
        self._shares_loss = False
        self._is_sharded = mesh.shard_size > 1
        if self._is_sharded and mesh.shard_size < mesh.data_size:
            groups = mesh.ranks.transpose(0, 1, 3, 2).reshape(-1, mesh.shard_size)
            self._shards = add_partition(groups.tolist())
        self._orders: dict[tuple[bool, bool, bool], list[Any] | None] = {}
        """The order of the blocks in each mode, or None if it has varied."""
        self._mode = False, False, False
        self._ranks: ProcessSet | None = None
        """The ranks that must agree, during a forward pass that needs it."""
        self._is_in_forward = False
        self._expected: list[Any] | None = None
        self._called: list[Any] = []
        self._unconfirmed: list[str] = []
        """Describes the latest forward pass, until the ranks have agreed on it."""
        self._results: list[tuple[str, list[Node]]] | None = None
        """The autograd nodes of each block's outputs, until the backward pass begins."""
        root.register_forward_pre_hook(self._before_root, prepend=True)
        root.register_forward_pre_hook(self._begin)
        root.register_forward_hook(self._end, prepend=True)
        for block in self._names:
            block.register_forward_pre_hook(self._before_block, prepend=True)
            block.register_forward_hook(self._after_block)

    @contextmanager
    def sharing_loss(self) -> Iterator[None]:
        """Check the passes of ``step`` or ``evaluate``, in which all replicas take part.

        After a forward pass, ranks may still owe all-reduces for the means in the other ranks'
        losses. So the agreement on that pass waits for the next one, or for the backward pass.
        """
        self._shares_loss = True
        try:
            yield
            self._confirm()
        except MismatchError as error:
            if _REACHING in str(error) and _SAME_BLOCKS not in str(error):
                raise _different_blocks(error) from None  # This rank was at another collective.
            raise
        finally:
            self._shares_loss = False
            self._unconfirmed = []

    def _before_root(self, *_: Any) -> None:
        """Wait on the host for a rank that is busy between two passes, as ``step`` does."""
        if self.predicts and self._is_sharded and not self._shares_loss:
            _agree(self._shards, "the start of a forward pass")

    def _begin(self, root: nn.Module, _: Any) -> None:
        self._confirm()
        has_gradients = torch.is_grad_enabled()
        # A replica may call the model alone. All replicas meet in the backward pass, if any.
        self._ranks = self._data if self._shares_loss else self._shards
        if not self._is_sharded and not (has_gradients and self._shares_loss):
            self._ranks = None  # Such a pass has no collectives.
        self._is_in_forward = True
        self._mode = root.training, has_gradients, self._shares_loss
        self._expected = self._orders.get(self._mode) if self.predicts else None
        self._called = []
        if has_gradients:
            self._results = []

    def _before_block(self, block: nn.Module, _: Any) -> None:
        if self._ranks is None:  # also when activation checkpointing calls the block again
            return
        position = len(self._called)
        if self._expected is None or self._expected[position : position + 1] != [block]:
            self._catch_up()
            _agree(self._ranks, f"the block {self._names[block]}, after {position} others")
        self._called.append(block)

    def _after_block(self, block: nn.Module, _: Any, output: Any) -> None:
        if self._is_in_forward and self._results is not None and self._mode[1]:
            nodes = [x.grad_fn for x in tensors_in(output) if x.grad_fn is not None]
            self._results.append((self._names[block], nodes))

    def _end(self, _: nn.Module, __: Any, output: Any) -> None:
        self._is_in_forward = False
        for x in tensors_in(output):
            if x.grad_fn is not None:
                x.register_hook(self._before_backward)
        if self._ranks is None:
            return
        self._catch_up()
        end = f"the end of a forward pass through {len(self._called)} blocks"
        if self._shares_loss:
            self._unconfirmed = [end]
        else:
            _agree(self._ranks, end)
        self._ranks = None
        if self._orders.setdefault(self._mode, self._called) != self._called:
            self._orders[self._mode] = None

    def _catch_up(self) -> None:
        for block in (self._expected or [])[len(self._called) :]:
            block.unshard()
            block.reshard()
        self._expected = None

    def _confirm(self, *more: str) -> None:
        events, self._unconfirmed = [*self._unconfirmed, *more], []
        if events:
            _agree(self._data, ", and ".join(events))

    def _before_backward(self, _: torch.Tensor) -> None:
        results, self._results = self._results, None
        if results is not None:
            unused = [name for name, nodes in results if not any(map(will_run_backward, nodes))]
            order = zlib.crc32(" ".join(name for name, _ in results).encode())
            skipped = ", ".join(unused) or "no block"
            self._confirm(f"a backward pass that skips {skipped}, of blocks in order {order:08x}")


def _agree(ranks: ProcessSet, what: str) -> None:
    group = ranks.group()
    try:
        group.comm.run(lambda: group.agree(CallSignature(_REACHING, what)))
    except MismatchError as error:
        raise _different_blocks(error) from None


def _different_blocks(error: MismatchError) -> MismatchError:
    return MismatchError(f"the ranks run different blocks. {_SAME_BLOCKS}. In detail, {error}")


class BlockBounds:
    """Refuses to use a block's weights at times when FSDP has not gathered them."""

    def __init__(self, root: nn.Module):
        """Hook a sharded model."""
        self._names, self._is_in_forward = _sharded_blocks(root), False
        self._layers = {
            block: {
                layer: f"{name}.{path}"
                for path, layer in block.named_modules()
                if path and list(layer.parameters(recurse=False))
            }
            for block, name in self._names.items()
        }
        """The layers with weights. They are watched in the first pass only, as hooks cost time."""
        self._watching: dict[nn.Module, list[RemovableHandle]] = {}
        root.register_forward_pre_hook(self._begin)
        root.register_forward_hook(self._end, always_call=True)
        for block in self._names:
            block.register_forward_pre_hook(self._before_block)
            # This precedes FSDP's hook on the same outputs, which would start its backward pass.
            block.register_forward_hook(self._after_block, prepend=True)

    def _begin(self, *_: Any) -> None:
        self._is_in_forward = True
        for block in self._layers:
            self._watch(block)

    def _end(self, *_: Any) -> None:
        for block in self._layers:
            self._before_block(block)
        self._layers = {}
        self._is_in_forward = False

    def _watch(self, block: nn.Module) -> None:
        if layers := self._layers.get(block):
            self._watching[block] = [x.register_forward_pre_hook(self._refuse) for x in layers]

    def _before_block(self, block: nn.Module, *_: Any) -> None:
        for handle in self._watching.pop(block, ()):
            handle.remove()

    def _after_block(self, block: nn.Module, _: Any, output: Any) -> None:
        self._watch(block)
        for x in tensors_in(output):
            if x.grad_fn is not None:
                x.register_hook(self._before_backward)

    def _refuse(self, layer: nn.Module, _: Any) -> None:
        block = next(block for block, layers in self._layers.items() if layer in layers)
        raise UnsupportedError(
            f"the model calls {self._layers[block][layer]!r} from outside the block "
            f"{self._names[block]!r}, whose weights are gathered only while it runs. Name the "
            "blocks with parallelize(blocks=[...]), and leave that one out"
        )

    def _before_backward(self, _: torch.Tensor) -> None:
        if self._is_in_forward or torch.is_grad_enabled():
            raise UnsupportedError(
                "the model is differentiated through its blocks before the backward pass of the "
                "loss, as for forces, but FSDP frees a block's weights after its first backward "
                "pass. Pass parallelize(blocks=[]), and call torch.autograd.grad in the model's "
                "forward; or use DistributedOptimizer(shard=...)"
            )


def _sharded_blocks(root: nn.Module) -> dict[nn.Module, str]:
    return {m: name for name, m in root.named_modules() if name and _is_sharded(m)}


def _is_sharded(module: nn.Module) -> bool:
    return isinstance(module, FSDPModule)
