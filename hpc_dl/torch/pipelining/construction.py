"""Deferred initialization: build a model so that each rank holds only its own stages.

The function that builds the model is called at least twice. The first time, parameters are on the
``meta`` device, which is enough to split the model. The second time, this rank's parameters keep
their memory. Random numbers are drawn for all parameters, so the weights equal those of the
unsplit model. If the function reads a parameter that has been freed, as ``copy.deepcopy`` of a
layer does, it is called again and that parameter is kept until it returns.
"""

import logging
import math
import random
from collections.abc import Callable, Collection, Sequence
from typing import Any

import numpy as np
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from hpc_dl.errors import OptionError
from hpc_dl.torch.patches import replacing_parameters
from hpc_dl.torch.pipelining.patches import Convert, routing_conversions
from hpc_dl.torch.pipelining.tracing import tensors_of

log = logging.getLogger("hpc_dl")
MakeModel = Callable[[], torch.nn.Module]


def outline(make: MakeModel, device: torch.device) -> tuple[torch.nn.Module, list[str] | None]:
    """Build a model with its parameters on the ``meta`` device.

    Args:
        device: the device on which the model will run.

    Returns:
        The model, and the names of its parameters in order of creation, with "" for those that
        were replaced. If the function needs parameter values, the model is materialized and the
        names are None.

    Raises:
        OptionError: the function returns no module, or moves it to another device type.
    """
    made: list[torch.nn.Parameter] = []

    def empty(p: torch.nn.Parameter) -> torch.nn.Parameter:
        made.append(_without_memory(p))
        return made[-1]

    def convert(function: Convert, x: torch.Tensor) -> torch.Tensor:
        if not x.is_meta:
            return function(x)
        options = _converted(function, x, torch.device("cpu"))
        if options["device"].type not in ("cpu", "meta", device.type):
            raise OptionError(
                f"pipeline(): the function moves the model to {options['device']}, but "
                f"example_inputs are on {device}; put them on the same device"
            )
        return torch.empty(x.shape, **{**options, "device": "meta"})

    rewind, obstacle = rng_rewinder(device), None
    try:
        with replacing_parameters(empty), routing_conversions(convert):
            model = _built(make)
        obstacle = next(
            (f"{n!r} has no values" for n, x in model.named_buffers() if x.is_meta), None
        )
    except OptionError:
        raise
    except Exception as error:
        obstacle = f"{type(error).__name__}: {error}".splitlines()[0]
    finally:
        rewind()
    if obstacle is None:
        names = {id(p): name for name, p in model.named_parameters()}
        return model, [names.get(id(p), "") for p in made]
    model = _built(make)
    log.warning(
        "pipeline: the model cannot be built on the meta device (%s), so each rank builds all of "
        "it and then frees the other stages",
        obstacle,
    )
    return model, None


def _built(make: MakeModel) -> torch.nn.Module:
    model = make()
    if not isinstance(model, torch.nn.Module):
        raise OptionError(
            f"pipeline(model=...): the function returns a {type(model).__name__}; it has to return "
            "a torch.nn.Module"
        )
    return model


def rng_rewinder(device: torch.device) -> Callable[[], None]:
    """Return a function that resets the global random number generators to their current state."""
    module = None if device.type == "cpu" else torch.get_device_module(device)
    python, numpy, host = random.getstate(), np.random.get_state(), torch.get_rng_state()
    on_device = None if module is None else module.get_rng_state(device)

    def rewind() -> None:
        random.setstate(python)
        np.random.set_state(numpy)
        torch.set_rng_state(host)
        if module is not None:
            module.set_rng_state(on_device, device)

    return rewind


def refuse_lazy(model: torch.nn.Module) -> None:
    """Raise ``OptionError`` if a model has parameters whose shapes are not known yet."""
    for name, x in (*model.named_parameters(), *model.named_buffers()):
        if torch.nn.parameter.is_lazy(x):
            raise OptionError(
                f"{name!r} belongs to a lazy module and is not initialized; call the model once "
                "before pipeline(), or give the layer its sizes"
            )


def fill(
    make: MakeModel, order: Sequence[str], own: Collection[str], device: torch.device
) -> torch.nn.Module:
    """Build the model again, and materialize only some of its parameters.

    Args:
        order: the names that ``outline`` has returned.
        own: the parameters that keep their memory.
    """
    kept, rewind = (
        {number for number, name in enumerate(order) if name in own},
        rng_rewinder(device),
    )
    while True:
        memory = _ReusedMemory(kept, len(order))
        try:
            with replacing_parameters(memory.register), routing_conversions(memory.convert), memory:
                model = make()
            memory.check([*map(model.get_parameter, own), *model.buffers()])
        except Exception:
            if not memory.missed:  # Otherwise the function may have failed on the missing values.
                raise
        if not memory.missed:
            memory.release()
            return model
        kept |= memory.missed
        model = torch.nn.Module()  # frees the attempt
        rewind()


def _converted(function: Convert, x: torch.Tensor, device: torch.device) -> dict[str, Any]:
    """Return the dtype, device and memory format of ``function(x)`` if ``x`` were on ``device``."""
    shape = (2,) * x.ndim
    sample = function(torch.empty(shape, dtype=x.dtype, device=device, memory_format=_format(x)))
    return {"dtype": sample.dtype, "device": sample.device, "memory_format": _format(sample)}


def _format(x: torch.Tensor) -> torch.memory_format:
    last = {4: torch.channels_last, 5: torch.channels_last_3d}.get(x.ndim)
    if last is not None and not x.is_contiguous() and x.is_contiguous(memory_format=last):
        return last
    return torch.contiguous_format


def _without_memory(p: torch.nn.Parameter) -> torch.nn.Parameter:
    return torch.nn.Parameter(torch.empty_like(p, device="meta"), requires_grad=p.requires_grad)


# --- models that the script has built on the meta device --------------------------------


def fill_buffers(model: torch.nn.Module) -> None:
    """Materialize and initialize the buffers that are on the ``meta`` device.

    Raises:
        OptionError: a buffer's initial values are unknown.
    """
    for prefix, module in model.named_modules():
        empty = {name: x for name, x in module._buffers.items() if x is not None and x.is_meta}
        reset = getattr(module, "reset_running_stats", None)  # of batch normalization
        if empty and reset is None:
            name = f"{prefix}.{next(iter(empty))}".strip(".")
            raise OptionError(f"the buffer {name!r} is on the device 'meta'; {_GIVE_FUNCTION}")
        for name, x in empty.items():
            module._buffers[name] = torch.empty_like(x, device="cpu")
        if empty and reset is not None:
            reset()


def fill_parameters(model: torch.nn.Module, own: Collection[str]) -> None:
    """Materialize some ``meta`` parameters, and initialize them with ``reset_parameters``.

    Raises:
        OptionError: a module has no such method, or it skips a parameter.
    """
    filled: dict[int, torch.nn.Parameter] = {}
    ids = {id(p) for name, p in model.named_parameters() if name in own and p.is_meta}
    for prefix, module in model.named_modules():
        names = [name for name, p in module._parameters.items() if id(p) in ids]
        if not names:
            continue
        reset = getattr(module, "reset_parameters", getattr(module, "_reset_parameters", None))
        if reset is None:
            name = f"{prefix}.{names[0]}".strip(".")
            raise OptionError(
                f"the parameter {name!r} is on the device 'meta', and its module has no method "
                f"reset_parameters() that would give it values; {_GIVE_FUNCTION}"
            )
        for name in names:
            p = module._parameters[name]
            assert p is not None
            if id(p) not in filled:
                marker = math.nan if p.is_floating_point() else 0
                empty = torch.full_like(p, marker, device="cpu")
                filled[id(p)] = torch.nn.Parameter(empty, requires_grad=p.requires_grad)
            module._parameters[name] = filled[id(p)]
        reset()
    new = {id(p) for p in filled.values()}
    for name, p in model.named_parameters():
        if id(p) in new and p.isnan().any():
            raise OptionError(
                f"the parameter {name!r} is on the device 'meta', and reset_parameters() of its "
                f"module does not initialize it; {_GIVE_FUNCTION}"
            )


_GIVE_FUNCTION = (
    "pass pipeline() a function that builds the model instead, such as `lambda: Model(config)`. "
    "Each rank then still holds only its own stages, and the initial weights equal those of the "
    "unsplit model"
)


#: In-place operations whose result does not depend on the previous values.
_OVERWRITING = {"copy_", "fill_", "zero_", "normal_", "uniform_", "random_", "bernoulli_"}


class _ReusedMemory(TorchDispatchMode):
    """A dispatch mode that allocates other ranks' parameters one at a time, only while in use.

    They draw the same random numbers as in the unsplit model, and some initializers read what they
    have drawn. Parameters are identified by the order of their creation.
    """

    def __init__(self, kept: Collection[int], count: int):
        super().__init__()  # type: ignore[no-untyped-call]
        self.missed: set[int] = set()
        """The parameters whose values were needed after they had been freed."""
        self._kept, self._numbers = kept, iter(range(count))
        self._allocated: set[int] = set()
        """The storages that the function has allocated. Others belong to the caller or a file."""
        self._freeable: dict[int, tuple[int, int, Any]] = {}
        """By storage address: the parameter, its bytes, and the storage, which pins the address."""
        self._present: dict[int, bool] = {}
        """The storages that are allocated now, and whether each holds its true values."""

    def register(self, p: torch.nn.Parameter) -> torch.nn.Parameter:
        """Free a new parameter as soon as another is used, unless it is kept."""
        number = next(self._numbers, None)
        if number is not None and number not in self._kept:
            self._add(number, p, has_values=True)
        return p

    def _add(self, number: int, x: torch.Tensor, has_values: bool) -> None:
        key = _address(x)
        if key in self._allocated and key not in self._freeable:
            self.release()
            storage = x.untyped_storage()
            self._freeable[key] = number, storage.nbytes(), storage
            self._present[key] = has_values

    def convert(self, function: Convert, x: torch.Tensor) -> torch.Tensor:
        """Apply a conversion; a parameter that this rank does not need has no values to copy."""
        if _address(x) not in self._freeable:
            return function(x)
        self.release()
        converted = torch.empty(x.shape, **_converted(function, x, x.device)).zero_()
        self._add(self._freeable[_address(x)][0], converted, has_values=False)
        return converted

    def check(self, tensors: Collection[torch.Tensor]) -> None:
        """Add the parameters that share their memory with any of these tensors to ``missed``."""
        self.missed |= {self._freeable[k][0] for k in map(_address, tensors) if k in self._freeable}

    def release(self, used: Collection[int] = ()) -> None:
        """Free the storages that have memory, except for those in ``used``."""
        for key in self._present.keys() - used:
            del self._present[key]
            if (storage := self._freeable[key][2]).resizable():  # not after ``numpy()``
                storage.resize_(0)

    def __torch_dispatch__(
        self, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        used = [x for x in tensors_of((args, kwargs)) if _address(x) in self._freeable]
        if used:
            self._use(function, used, args[0] if args else None)
        result = function(*args, **(kwargs or {}))
        if all(value.alias_info is None for value in function._schema.returns):
            self._allocated.update(filter(None, map(_address, tensors_of(result))))
        return result

    def _use(self, function: Any, used: Sequence[torch.Tensor], first: Any) -> None:
        self.release({_address(x) for x in used})
        name = function.overloadpacket.__name__
        is_alias = function._schema.arguments[0].alias_info is not None  # a view, or in place
        for x in used:
            key = _address(x)
            number, size, storage = self._freeable[key]
            if key not in self._present:
                storage.resize_(size)
                storage.fill_(0)
                self._present[key] = False
            if x is first and is_alias:
                self._present[key] |= name in _OVERWRITING and x.numel() * x.element_size() == size
            elif not (self._present[key] or name.endswith("_like") or name.startswith("new_")):
                self.missed.add(number)


def _address(x: torch.Tensor) -> int:
    """Return the identity of a dense tensor's storage, and 0 for tensors without plain memory."""
    is_plain = type(x) in (torch.Tensor, torch.nn.Parameter) and x.layout == torch.strided
    return x.untyped_storage()._cdata if is_plain and not x.is_meta else 0
