"""Collect the weights of all stages on one rank, to save the whole model."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import torch
from torch._subclasses.fake_tensor import FakeTensor

from hpc_dl.comm.torch.store import dist
from hpc_dl.errors import UnsupportedError
from hpc_dl.world import Mesh, allgather_object


class _TensorSpec(NamedTuple):
    shape: tuple[int, ...]
    dtype: torch.dtype
    first_name: str
    """Tied weights appear under several names, and are sent once."""


def gather_state(
    state: Mapping[str, Any], mesh: Mesh, group: Any, device: torch.device
) -> dict[str, Any] | None:
    """Return the entries of all stages in host memory on the pipeline's first rank, else None."""
    names: dict[Any, str] = {}

    def describe(name: str, x: Any) -> Any:
        if not isinstance(x, torch.Tensor):
            return x
        key = x.data_ptr(), x.shape, x.stride(), x.dtype
        return _TensorSpec(tuple(x.shape), x.dtype, names.setdefault(key, name))

    own = {name: describe(name, x) for name, x in state.items()}
    everything = allgather_object(own, process_set=mesh.pipeline)
    ranks = dist.get_process_group_ranks(group)
    if mesh.pipeline_rank:
        for name in names.values():
            dist.send(state[name].to(device).contiguous(), ranks[0], group)
        return None
    whole: dict[str, Any] = {}
    for rank, specs in zip(ranks, everything, strict=True):
        for name, spec in specs.items():
            if not isinstance(spec, _TensorSpec):
                whole[name] = spec
            elif spec.first_name != name:
                whole[name] = whole[spec.first_name]
            elif rank == ranks[0]:
                whole[name] = state[name].to("cpu", copy=True)
            else:
                received = torch.empty(spec.shape, dtype=spec.dtype, device=device)
                dist.recv(received, rank, group)
                whole[name] = received.cpu()
    return whole


def guard_save_pretrained(model: torch.nn.Module) -> None:
    """Keep the ``save_pretrained`` of a split model from writing a model with missing weights."""
    for module in model.modules():
        if hasattr(type(module), "save_pretrained") and _is_incomplete(module):
            save: Any = module.save_pretrained
            vars(module)["save_pretrained"] = partial(_save_if_given, save)


def _is_incomplete(model: torch.nn.Module) -> bool:
    attributes = (x for module in model.modules() for x in vars(module).values())
    return any(isinstance(x, FakeTensor) for x in attributes)


def _save_if_given(save: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    # Gathering here would hang the usual `if rank == 0: model.save_pretrained(...)`.
    if kwargs.get("state_dict") is None and len(args) < 3:
        raise UnsupportedError(
            "save_pretrained() of a pipeline's module would save only this rank's layers. Call "
            "save_pretrained() of the pipeline itself, on every rank"
        )
    return save(*args, **kwargs)
