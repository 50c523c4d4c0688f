"""The cross-entropy of a causal language model, computed without holding all logits.

The model's own ``forward`` runs unchanged, but its output layer returns `DeferredLogits`, which
records how the model scales, caps and reshapes them. ``cross_entropy`` then repeats these
operations on one chunk of the vocabulary at a time, in the forward and again in the backward pass.
Any other use computes the full logits, so the result never depends on recognizing a model.

Chunking the vocabulary rather than the tokens computes each row of the weight's gradient once,
without accumulating in 16 bits, and tensor parallelism only has to exchange two numbers per token.
``torch.nn.functional.linear_cross_entropy`` supports neither that nor soft-capping.
"""

import functools
import logging
import operator
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_map_only

from hpc_dl.errors import UnsupportedError
from hpc_dl.torch.patches import with_attribute

log = logging.getLogger("hpc_dl")
#: Up to this number of logits, the memory is not worth computing the output layer twice.
MOST_WHOLE = 2**27
#: The number of logits in a chunk.
CHUNK = 2**25

Transform = Callable[[Tensor], Tensor]


@contextmanager
def chunked_loss(model: nn.Module) -> Iterator[None]:
    """Let a language model of Transformers compute a large loss in chunks in this context.

    Use only the ``loss`` of the model's output. The backward pass may run outside the context.
    Other models are not affected, nor are those with a custom ``forward`` or ``loss_function``.
    """
    head = _output_layer(model)
    if head is None:
        yield
        return
    forward = head.forward

    def deferring(hidden: Tensor, *args: Any, **kwargs: Any) -> Any:
        if hidden.shape[:-1].numel() * head.weight.shape[0] <= MOST_WHOLE:
            return forward(hidden, *args, **kwargs)
        with _DeferLinear():
            return forward(hidden, *args, **kwargs)

    with with_attribute(head, "forward", deferring):
        yield


def _output_layer(model: Any) -> Any:
    """Return a model's output layer, if only Transformers' own code sees its result.

    Other code may pass the logits to a compiler or an autograd function, which need a real tensor.
    """
    base = model.get_base_model() if hasattr(model, "get_base_model") else model  # of peft
    if not hasattr(base, "get_output_embeddings"):
        return None
    head = base.get_output_embeddings()
    if not hasattr(head, "weight") or hasattr(head, "reshard"):  # FSDP would free its weight.
        return None
    code = [base.forward, getattr(base, "loss_function", None)]
    for module in (model, base, head):
        if module._compiled_call_impl or hasattr(module.forward, "_torchdynamo_orig_callable"):
            return None
        if module._backward_hooks or module._backward_pre_hooks:
            return None
        code += module._forward_hooks.values()
    packages = {(getattr(f, "__module__", None) or "").partition(".")[0] for f in code}
    return head if packages <= {"transformers", "torch", "hpc_dl"} else None


class _DeferLinear(TorchFunctionMode):
    """Defers the first linear layer inside the wrappers of peft and of tensor parallelism."""

    is_done = False

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is not functional.linear or self.is_done:
            return func(*args, **(kwargs or {}))
        self.is_done = True
        if kwargs or not all(x is None or type(x) in (Tensor, nn.Parameter) for x in args):
            return func(*args, **(kwargs or {}))
        hidden, weight, bias = args[0], args[1], args[2] if len(args) > 2 else None
        dtype = None
        if torch.is_autocast_enabled(hidden.device.type) and hidden.dtype != torch.float64:
            dtype = torch.get_autocast_dtype(hidden.device.type)
        elif hidden.dtype != weight.dtype:
            return func(*args)  # raises torch's error
        head = _Head(hidden.to(dtype or hidden.dtype), weight, bias, len(weight))
        return DeferredLogits(head, head.hidden.dtype, None, head.whole)


class _Head(NamedTuple):
    """The inputs of an output layer, and the element-wise operations on its result."""

    hidden: Tensor
    weight: Tensor
    bias: Tensor | None
    vocabulary: int
    first: int = 0
    """The token of the weight's first row; under tensor parallelism, the weight is a slice."""
    gather: Transform | None = None
    """Concatenates the tensors of the tensor-parallel ranks along their last dimension."""
    transforms: Sequence[Transform] = ()

    def logits(self, hidden: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        """Return the logits for some rows of the weight and the bias."""
        bias = None if bias is None else bias.to(hidden.dtype)
        logits = functional.linear(hidden, weight.to(hidden.dtype), bias)
        for transform in self.transforms:
            logits = transform(logits)
        return logits

    def whole(self, _: None) -> Tensor:
        """Return the result of the output layer."""
        return self.logits(self.hidden, self.weight, self.bias)

    def chunks(self) -> Iterator[slice]:
        """Yield the rows of the weight for each chunk."""
        # Matrix multiplications are fastest with aligned sizes.
        size = max(CHUNK // len(self.hidden), 1)
        size -= size % 64 if size > 64 else 0
        return (slice(start, start + size) for start in range(0, len(self.weight), size))


class DeferredLogits:
    """Logits that are computed only if something other than a cross-entropy needs them."""

    def __init__(
        self,
        head: _Head,
        dtype: torch.dtype,
        parent: "DeferredLogits | None",
        compute: Callable[[Any], Tensor],
    ):
        """Record an operation.

        Args:
            compute: returns these logits, given those of ``parent``.
        """
        self.shape = torch.Size([*head.hidden.shape[:-1], head.vocabulary])
        self.dtype = dtype
        self.device = head.hidden.device
        self.ndim = head.hidden.ndim
        self._head = head
        self._parent = parent
        self._compute = compute
        self._children = weakref.WeakSet[DeferredLogits]()
        self._value: Tensor | None = None
        self._needs_graph = torch.is_grad_enabled()
        if parent is not None:
            parent._children.add(self)

    def gathered(self, gather: Transform, rank: int, size: int) -> "DeferredLogits":
        """Return the logits of all tensor-parallel ranks, of which these are one rank's slice."""
        width = self.shape[-1]
        head = self._head._replace(vocabulary=width * size, first=width * rank, gather=gather)
        return DeferredLogits(head, self.dtype, self, gather)

    def size(self, dim: int | None = None) -> Any:
        """Return the shape, or one of its entries."""
        return self.shape if dim is None else self.shape[dim]

    def _tensor(self) -> Tensor:
        """Compute the logits, and all that derive from them, before they can be modified."""
        pending = [self] if self._value is None else []
        while pending and pending[0]._parent is not None:
            pending = [pending[0]._parent]
        while pending:
            node = pending.pop()
            with torch.set_grad_enabled(node._needs_graph), _without_autocast(self.device):
                node._value = node._compute(None if node._parent is None else node._parent._value)
            node._parent = None
            pending += node._children
        assert self._value is not None
        return self._value

    def _call(self, name: str, func: Any, args: Any, kwargs: Any) -> Any:
        """Defer an operation on these logits if possible, and run it otherwise."""
        if self._value is None and self._needs_graph == torch.is_grad_enabled():
            if args and args[0] is self:
                found = self._deferred(name, func, args[1:], kwargs)
                if found is not None:
                    return found
            _report_whole(name)
        args, kwargs = tree_map_only(DeferredLogits, DeferredLogits._tensor, (args, kwargs))
        return func(*args, **kwargs)

    def _deferred(self, name: str, func: Any, args: Any, kwargs: Any) -> Any:
        head = self._head

        def apply(x: Tensor) -> Tensor:
            return func(x, *args, **kwargs)  # type: ignore[no-any-return]

        if func is functional.cross_entropy:
            return _cross_entropy(head, *args, **kwargs)
        if kwargs:
            return None
        are_constants = all(isinstance(x, int | float | torch.dtype) for x in args)
        if name in ("mul", "truediv", "div", "tanh", "float", "to", "contiguous") and are_constants:
            dtype = apply(torch.empty(0, dtype=self.dtype, device="cpu")).dtype
            head = head._replace(transforms=(*head.transforms, apply))
            return DeferredLogits(head, dtype, self, apply)
        if name in ("view", "reshape") and args == (-1, head.vocabulary):
            hidden = head.hidden.flatten(0, -2)
        elif name == "getitem" and _selects_tokens(args[0]):
            hidden = apply(head.hidden)
        else:
            return None
        return DeferredLogits(head._replace(hidden=hidden), self.dtype, self, apply)

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        found: list[DeferredLogits] = []
        tree_map_only(cls, found.append, (args, kwargs))
        return found[0]._call(getattr(func, "__name__", ""), func, args, kwargs or {})

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or not hasattr(Tensor, name):
            raise AttributeError(name)
        if not callable(method := getattr(Tensor, name)):
            return getattr(self._tensor(), name)
        return lambda *args, **kwargs: self._call(name, method, (self, *args), kwargs)


def _add_operator(name: str) -> None:
    func = getattr(operator, name, None) or getattr(Tensor, f"__{name}__")
    setattr(DeferredLogits, f"__{name}__", lambda self, *x: self._call(name, func, (self, *x), {}))


# Python does not look up operators with __getattr__.
for _name in ("add", "sub", "mul", "truediv", "pow", "matmul"):
    for _prefix in ("", "r", "i"):
        _add_operator(_prefix + _name)
for _name in ("getitem", "setitem", "len", "neg", "lt", "le", "gt", "ge"):
    _add_operator(_name)


def _selects_tokens(index: Any) -> bool:
    """Return whether an index has the form ``[..., a:b, :]``."""
    kinds = list(map(type, index)) if isinstance(index, tuple) else []
    return kinds == [type(...), slice, slice] and index[2] == slice(None)


@functools.cache
def _report_whole(operation: str) -> None:
    log.info("the loss is not computed in chunks, since the model calls %s on logits", operation)


def _without_autocast(device: torch.device) -> torch.autocast:
    return torch.autocast(device.type, enabled=False)


def _cross_entropy(
    head: _Head, labels: Tensor, ignore_index: int = -100, reduction: str = "mean", **options: Any
) -> Tensor | None:
    """Return the result of ``cross_entropy``, or None if it has options that are not supported."""
    smoothing = options.pop("label_smoothing", 0.0)
    if smoothing or any(x is not None for x in options.values()):
        return None
    if head.hidden.ndim != 2 or labels.shape != head.hidden.shape[:1] or not len(labels):
        return None
    kept = labels != ignore_index
    losses = _ChunkedCrossEntropy.apply(head.hidden, head.weight, head.bias, labels * kept, head)
    losses = torch.where(kept, losses, 0.0)
    if reduction == "none":
        return losses
    return losses.sum() if reduction == "sum" else losses.sum() / kept.sum()


class _ChunkedCrossEntropy(torch.autograd.Function):
    """Returns the loss of each token, and keeps only its log-sum-exp for the backward pass."""

    @staticmethod
    def forward(
        ctx: Any, hidden: Tensor, weight: Tensor, bias: Tensor | None, labels: Tensor, head: _Head
    ) -> Tensor:
        dtype = torch.promote_types(hidden.dtype, torch.float32)
        total = hidden.new_full((len(hidden), 1), -torch.inf, dtype=dtype)
        picked, labels = torch.zeros_like(total), labels[:, None]
        # Like cross_entropy, fail for a label outside the vocabulary without reading the device.
        picked.expand(-1, head.vocabulary).gather(1, labels)
        with _without_autocast(hidden.device):
            for rows in head.chunks():
                own_bias = None if bias is None else bias[rows]
                logits = head.logits(hidden, weight[rows], own_bias).to(dtype)
                index, is_here = _locate(labels, head.first + rows.start, logits.shape[1])
                picked = torch.where(is_here, logits.gather(1, index), picked)
                total = torch.logaddexp(total, logits.logsumexp(1, keepdim=True))
                del logits
        if head.gather is not None:
            totals, picks = head.gather(torch.stack([total, picked]))
            total, picked = totals.logsumexp(1, keepdim=True), picks.sum(1, keepdim=True)
        ctx.save_for_backward(hidden, weight, bias, labels, total)
        ctx.transforms = head.transforms
        ctx.first = head.first
        return (total - picked)[:, 0]

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Any:
        if torch.is_grad_enabled():
            raise UnsupportedError(
                "the loss of this many logits is computed in chunks, which have no second "
                "derivative; use more microbatches, or compute the loss from the model's logits"
            )
        hidden, weight, bias, labels, total = ctx.saved_tensors
        head = _Head(hidden, weight, bias, 0, transforms=ctx.transforms)
        wanted = [i for i in range(3) if ctx.needs_input_grad[i]]
        sums: list[Any] = [None, None, None]
        for i in wanted:
            x = (hidden, weight, bias)[i]
            sums[i] = torch.empty_like(x) if i else torch.zeros_like(x, dtype=total.dtype)
        for rows in head.chunks():
            inputs: list[Any] = [hidden, weight[rows], None if bias is None else bias[rows]]
            inputs = [
                None if x is None else x.detach().requires_grad_(i in wanted)
                for i, x in enumerate(inputs)
            ]
            with torch.enable_grad(), _without_autocast(hidden.device):
                logits = head.logits(*inputs)
            # The gradient of the logits is their softmax, minus one at the label.
            errors = (logits.detach() - total).exp_()
            index, is_here = _locate(labels, ctx.first + rows.start, logits.shape[1])
            errors.scatter_add_(1, index, -is_here.to(errors.dtype)).mul_(gradient[:, None])
            found = torch.autograd.grad(logits, [inputs[i] for i in wanted], errors)
            for i, part in zip(wanted, found, strict=True):
                if i:
                    sums[i][rows] = part
                else:
                    sums[i] += part
            del logits, errors, found, part
        return *sums, None, None


def _locate(labels: Tensor, first: int, width: int) -> tuple[Tensor, Tensor]:
    """Return the labels' columns in a chunk, and whether they are in this chunk at all."""
    columns = labels - first
    index = columns.clamp(0, width - 1)
    return index, index == columns
