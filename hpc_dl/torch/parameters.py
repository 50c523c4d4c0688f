"""The parameters of an optimizer: their names, and the options of their groups."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from numbers import Real
from typing import Any

import numpy as np
import torch

from hpc_dl.comm import Communicator
from hpc_dl.comm.protocol import Array
from hpc_dl.comm.small_collectives import max_over_ranks
from hpc_dl.core.arrays import is_device_tensor
from hpc_dl.errors import MismatchError, OptionError
from hpc_dl.sync.parameters import ParameterSpec


def from_rank_0(comm: Communicator, row: Array) -> Array:
    """Return this rank's argument to ``max_over_ranks`` that selects rank 0's non-negative row."""
    return row if comm.rank == 0 else np.zeros_like(row)


#: Parameters with the names by which ranks compare them.
NamedParameters = list[tuple[str, torch.Tensor]]
#: An attribute of parameters in a pipeline: into how many backward passes each is divided.
MICROBATCHES = "_hpc_dl_microbatches"


def name_parameters(
    optimizer: torch.optim.Optimizer, named: Iterable[tuple[str, torch.nn.Parameter]] | None
) -> NamedParameters:
    """Return the parameters of an optimizer with their names.

    Args:
        named: ``model.named_parameters()``; None: names are made up.

    Raises:
        OptionError: no tuples, duplicate names, or parameters without one.
    """
    own = [
        (f"allreduce.noname.{i}.{j}", p)
        for i, group in enumerate(optimizer.param_groups)
        for j, p in enumerate(group["params"])
    ]
    if named is not None:
        entries = list(named)
        if any(not isinstance(entry, tuple) for entry in entries):
            raise OptionError(
                "named_parameters must be tuples (name, parameter), as model.named_parameters() "
                f"makes them; got {type(entries[0]).__name__}"
            )
        names = [name for name, _ in entries]
        twice = sorted({name for name in names if names.count(name) > 1})
        if twice:
            raise OptionError(
                f"named_parameters has duplicate names: {', '.join(twice)}. Names must be unique; "
                "with several models prefix them, for example f'encoder.{name}'"
            )
        name_of = {p: name for name, p in entries}
        unnamed = [label for label, p in own if p not in name_of]
        if unnamed:
            raise OptionError(
                f"named_parameters leaves out {len(unnamed)} of the optimizer's {len(own)} "
                f"parameters (first: {unnamed[0]}); name all, or none"
            )
        own = [(name_of[p], p) for _, p in own]
    return own


def count_microbatches(named: NamedParameters) -> int:
    """Return how many backward passes the step of a pipeline makes; 1 for other models."""
    return max((getattr(p, MICROBATCHES, 1) for _, p in named), default=1)


def describe(named: NamedParameters) -> list[ParameterSpec]:
    """Return names, shapes and types of parameters, which ``check_parameters`` compares."""
    return [ParameterSpec(name, tuple(p.shape), str(p.dtype)) for name, p in named]


class SharedParamGroups(torch.optim.Optimizer):
    """An optimizer that shares parameters, options and state with the one that it wraps.

    So schedules of either change both. It is mixed into the class of the wrapped optimizer.
    """

    _given: torch.optim.Optimizer

    def _share(self, given: torch.optim.Optimizer) -> None:
        """Share the attributes of the optimizer that is wrapped."""
        # A schedule made before has replaced `step` on the instance; ours must not be hidden.
        self.__dict__.update({k: v for k, v in vars(given).items() if k != "step"})
        self._given = given

    def _notify_schedules(self) -> None:
        """Notify schedules of the given optimizer that a step has been taken."""
        self._given._opt_called = True  # type: ignore[attr-defined]

    def load_state_dict(self, *args: Any, **kwargs: Any) -> None:
        """Load the optimizer's own state."""
        groups = self.param_groups
        super().load_state_dict(*args, **kwargs)
        # A schedule that was made for the optimizer before it was wrapped changes these groups.
        for group, loaded in zip(groups, self.param_groups, strict=True):
            group.update(loaded)
        self.param_groups = groups
        self._given.state = self.state


def rates_of(optimizer: Any) -> Array:
    """Return the numbers among the options of all groups: learning rates, betas and the like.

    They form one flat array, with NaN for None.
    """
    keys = _numeric(optimizer)
    rates = [x for group in optimizer.param_groups for key in keys for x in _values(group[key])]
    return np.array([np.nan if x is None else float(x) for x in rates], np.float64)


def change_rates(optimizer: Any, before: Array, after: Array) -> None:
    """Set the options that differ between two results of ``rates_of``.

    All others stay as they are: an optimizer may count its steps among its options.

    Args:
        optimizer: must have groups like those of the optimizer of these rates.
    """
    changed, at = ~((before == after) | (np.isnan(before) & np.isnan(after))), 0
    for group in optimizer.param_groups:
        for key in _numeric(optimizer):
            old = _values(group[key])
            here = slice(at, at + len(old))
            at = here.stop
            if changed[here].any():
                new = zip(old, changed[here], after[here].tolist(), strict=True)
                values = tuple(
                    _as_type_of(old, value) if differs else old for old, differs, value in new
                )
                group[key] = values if isinstance(group[key], tuple | list) else values[0]


@contextmanager
def using_rates(optimizer: Any, rates: Array | None) -> Iterator[None]:
    """Replace the rates of an optimizer for one step; None keeps its own."""
    if rates is None:
        yield
        return
    own = [dict(group) for group in optimizer.param_groups]
    change_rates(optimizer, rates_of(optimizer), rates)
    replaced = [dict(group) for group in optimizer.param_groups]
    try:
        yield
    finally:
        for group, mine, theirs in zip(optimizer.param_groups, own, replaced, strict=True):
            # What the step itself has changed stays.
            group.update({key: mine[key] for key in mine if group[key] is theirs[key]})


def _numeric(optimizer: Any) -> list[str]:
    """Return the options that are numbers, or several of them, such as learning rate and betas."""
    return [
        key
        for key, value in sorted(optimizer.defaults.items())
        if key != "params"
        and all(x is None or _is_number(x) for x in _values(value))
        and any(x is not None for x in _values(value))
    ]


def _values(value: Any) -> Sequence[Any]:
    return value if isinstance(value, tuple | list) else (value,)


def _is_number(value: Any) -> bool:
    if isinstance(value, torch.Tensor):
        return value.numel() == 1
    return isinstance(value, Real) and not isinstance(value, bool)


def _as_type_of(old: Any, new: float) -> Any:
    """Return a number as the optimizer has it: whole where it counts something."""
    if np.isnan(new):
        return None
    if isinstance(old, torch.Tensor):
        return torch.full_like(old, new)
    return int(new) if isinstance(old, int) and new.is_integer() else new


def check_devices(comm: Communicator, named: NamedParameters) -> None:
    """Refuse a parameter that is on a GPU on some ranks only. Collective: every rank must call it.

    Raises:
        MismatchError: on all ranks.
    """
    on_gpu = np.array([is_device_tensor(p) for _, p in named], np.uint8)
    any_gpu, any_cpu = np.split(max_over_ranks(comm, np.concatenate([on_gpu, 1 - on_gpu])), 2)
    for number in np.flatnonzero(any_gpu & any_cpu)[:1]:
        column = comm.allgather_into_array(on_gpu[number : number + 1])[:, 0]
        raise MismatchError(
            f"the parameter {named[number][0]!r} is on the GPU on rank {column.argmax()}, and on "
            f"the CPU on rank {column.argmin()}. Call model.to(hvd.device()) on all ranks"
        )
