"""Checkpoint support for tensors outside any ``state_dict``: plain attributes and gradients."""

import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch.utils._pytree import tree_leaves, tree_map
from torchmetrics import Metric

from hpc_dl.core.text import shortened
from hpc_dl.torch.lightning.hidden_state import LIBRARIES, checksums, is_dense, tensor_checksum
from hpc_dl.training.compiled_names import uncompiled_keys, uncompiled_name

#: Each rank saves at most this many bytes of attributes, since a checkpoint has those of all ranks.
SAVED_BYTES = 2**26
#: A gradient that survives this many backward passes without an optimizer step counts as carried.
_WATCHED_PASSES = 64


class TensorAttributes:
    """Saves the plain tensors and non-persistent buffers of the modules and callbacks.

    An attribute is saved if it has changed since training started. Values are read only at that
    start and during saves, so steps do not wait for the device. State inside other objects is
    only checked, and a resume that does not restore it logs a warning.
    """

    def __init__(self, trainer: Any, warn: Callable[[str], None]):
        self._trainer = trainer
        self._warn = warn
        self._initial: dict[str, list[tuple[weakref.ref[torch.Tensor], int]]] = {}
        """The tensors of each attribute at the start, with their checksums."""
        self._initial_hidden: dict[str, int] = {}

    def _owners(self) -> dict[str, Any]:
        model = self._trainer.lightning_module
        named = uncompiled_keys(dict(model.named_modules(prefix=type(model).__name__))).items()
        owners = {name: module for name, module in named if not isinstance(module, Metric)}
        for callback in self._trainer.callbacks:
            if type(callback).__module__.partition(".")[0] not in LIBRARIES:
                name = type(callback).__name__
                while name in owners:
                    name += "'"
                owners[name] = callback
        return owners

    def _all_attributes(self) -> Iterator[tuple[str, Any]]:
        """Yield the attributes that no ``state_dict`` contains."""
        for prefix, owner in self._owners().items():
            found = {k: x for k, x in vars(owner).items() if k not in ("_buffers", "_parameters")}
            for name in getattr(owner, "_non_persistent_buffers_set", ()):
                found[name] = owner._buffers.get(name)
            parameters = getattr(owner, "_parameters", ())
            for name, value in found.items():
                # Pruning and weight normalization recompute these from parameters.
                if f"{name}_orig" not in parameters and f"{name}_g" not in parameters:
                    yield f"{prefix}.{name}", value

    def _attributes(self) -> Iterator[tuple[str, Any]]:
        """Yield the attributes that are None, a tensor, or a container of tensors."""
        return ((k, x) for k, x in self._all_attributes() if x is None or _consists_of_tensors(x))

    def _hidden(self) -> dict[str, int]:
        """Return checksums of the state inside all other attributes."""
        model = self._trainer.lightning_module
        others = {k: x for k, x in self._all_attributes() if not _consists_of_tensors(x)}
        return checksums(others, [*model.modules(), *model.parameters(), *model.buffers()])

    def start(self) -> None:
        """Record the attributes as the script has created them."""
        self._initial = {
            key: [(weakref.ref(x), tensor_checksum(x)) for x in tree_leaves(value)]
            for key, value in self._attributes()
            if value is not None
        }
        self._initial_hidden = self._hidden()

    def state(self) -> dict[str, Any]:
        """Return the attributes that have changed, and checksums of state that is not saved."""
        saved = {}
        too_large = {}
        free = SAVED_BYTES
        for key, value in self._attributes():
            tensors = [] if value is None else tree_leaves(value)
            initial = self._initial.get(key, [])
            is_comparable = len(tensors) == len(initial)
            pairs = list(zip(tensors, initial, strict=False))
            if is_comparable and all(tensor_checksum(x) == checksum for x, (_, checksum) in pairs):
                continue
            if (size := sum(x.nbytes for x in tensors)) > free:
                too_large[key] = [tensor_checksum(x) for x in tensors]
                continue
            free -= size
            saved[key] = {
                "value": None if value is None else tree_map(torch.Tensor.detach, value),
                "on_device": [not x.is_cpu for x in tensors],
                "in_place": is_comparable and all(ref() is x for x, (ref, _) in pairs),
            }
        hidden = {k: x for k, x in self._hidden().items() if self._initial_hidden.get(k) != x}
        return {"saved": saved, "too_large": too_large, "hidden": hidden}

    def load(self, state: Mapping[str, Any]) -> None:
        """Load the result of `state`."""
        owners, device = self._owners(), self._trainer.strategy.root_device
        for key, entry in uncompiled_keys(state["saved"]).items():
            prefix, _, name = key.rpartition(".")
            if prefix in owners:
                _assign(owners[prefix], name, entry, device)
        if lost := [key for key in state["too_large"] if self._is_lost(key, state)]:
            self._warn(
                f"training had changed {', '.join(lost)}, and checkpoints include only "
                f"{SAVED_BYTES >> 20} MiB of such tensor attributes; if it affects the results, "
                "register it as a buffer"
            )
        hidden = uncompiled_keys(state["hidden"])
        now = self._hidden() if hidden else {}
        if lost := [key for key, checksum in hidden.items() if now.get(key) != checksum]:
            self._warn(
                f"training had changed {shortened(lost, 3)}, which checkpoints do not "
                "include; if it affects the results, save it in on_save_checkpoint or a callback's "
                "state_dict"
            )

    def _is_lost(self, key: str, state: Mapping[str, Any]) -> bool:
        """Return whether an attribute differs from the saved run's; a hook may have restored it."""
        value = dict(self._attributes()).get(uncompiled_name(key))
        now = [] if value is None else [tensor_checksum(x) for x in tree_leaves(value)]
        return bool(now != state["too_large"][key])


def _consists_of_tensors(value: Any) -> bool:
    if type(value) in (list, tuple, dict):
        items = value.values() if isinstance(value, dict) else value
        return len(value) > 0 and all(map(_consists_of_tensors, items))
    return type(value) is torch.Tensor and is_dense(value)


def _assign(owner: Any, name: str, entry: Mapping[str, Any], device: torch.device) -> None:
    value = entry["value"]
    if value is None:
        setattr(owner, name, None)
        return
    tensors, current = tree_leaves(value), tree_leaves(getattr(owner, name, None))
    fits = len(current) == len(tensors) and all(
        torch.is_tensor(old) and old.shape == new.shape and 0 not in old.stride()
        for old, new in zip(current, tensors, strict=True)
    )
    if entry["in_place"] and fits:  # An optimizer or another attribute may refer to the tensor.
        for old, new in zip(current, tensors, strict=True):
            old.data.copy_(new)
    else:
        on_device = iter(entry["on_device"])
        setattr(owner, name, tree_map(lambda x: x.to(device) if next(on_device) else x, value))


class CarriedGradients:
    """Warns if manual optimization applies gradients that were computed before the checkpoint.

    Saving them would add a copy of the model per rank, and most scripts clear them before their
    next use anyway. So a resumed run gives these parameters gradients of negative zero, which
    change no sum but differ from cleared ones, and watches whether one reaches an optimizer step.
    The device is read only until each of them is cleared or used.
    """

    def __init__(self, trainer: Any, warn: Callable[[str], None]):
        self._trainer = trainer
        self._warn = warn
        self._watched: dict[torch.Tensor, tuple[str, Any]] = {}
        """The name of each parameter, and the handle of its hook."""

    def state(self) -> list[str]:
        """Return the names of the optimized parameters that have a nonzero gradient."""
        model = self._trainer.lightning_module
        if model.automatic_optimization:
            return []
        optimized = {id(p) for x in self._trainer.optimizers for p in _parameters(x)}
        named = uncompiled_keys(dict(model.named_parameters())).items()
        return [name for name, p in named if id(p) in optimized and not _is_cleared(p.grad)]

    def load(self, names: Sequence[str]) -> None:
        """Start watching the named parameters, unless a hook has restored their gradients."""
        wanted = set(map(uncompiled_name, names))
        for name, p in self._trainer.lightning_module.named_parameters():
            if uncompiled_name(name) in wanted and p.grad is None:
                is_sparse = self._has_sparse_gradient(name)
                p.grad = torch.zeros_like(p).to_sparse(1) if is_sparse else torch.full_like(p, -0.0)
                hook = partial(self._before_accumulation, p, iter(range(_WATCHED_PASSES)))
                self._watched[p] = name, p.register_hook(hook) if p.requires_grad else None

    def _has_sparse_gradient(self, name: str) -> bool:
        owner = self._trainer.lightning_module.get_submodule(name.rpartition(".")[0])
        return getattr(owner, "sparse", False) is True

    def _before_accumulation(self, p: torch.Tensor, passes: Iterator[int], _: Any) -> None:
        if p not in self._watched:
            return
        if _is_cleared(p.grad):
            self._release(p)
        elif next(passes, None) is None:
            self._report(p)

    def optimizer_step(
        self, original: Callable[..., Any], optimizer: Any, *args: Any, **kwargs: Any
    ) -> Any:
        """Wrap the strategy's ``optimizer_step``; its closure may still clear the gradients."""
        result = original(optimizer, *args, **kwargs)
        for p in _parameters(optimizer) if self._watched else ():
            if p in self._watched:
                if _is_cleared(p.grad):
                    self._release(p)
                else:
                    self._report(p)
        return result

    def _report(self, p: torch.Tensor) -> None:
        self._warn(
            f"manual optimization had carried the gradient of {self._watched[p][0]} past the last "
            "optimizer step, and checkpoints do not include gradients; call zero_grad() after each "
            "step, or save and restore them in on_save_checkpoint and on_train_start"
        )
        self.close()

    def _release(self, p: torch.Tensor) -> None:
        if (handle := self._watched.pop(p)[1]) is not None:
            handle.remove()

    def close(self) -> None:
        """Stop watching."""
        for p in list(self._watched):
            self._release(p)


def _parameters(optimizer: Any) -> Iterator[torch.Tensor]:
    return (p for group in optimizer.param_groups for p in group["params"])


def _is_cleared(gradient: torch.Tensor | None) -> bool:
    if gradient is None or gradient.is_sparse:
        return gradient is None
    return not (gradient.any() or gradient.real.signbit().any())
