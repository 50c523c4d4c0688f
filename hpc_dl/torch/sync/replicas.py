"""Find the parts of a model that must be equal on all ranks, besides an optimizer's parameters.

An optimizer is given parameters, not modules. It learns of the rest of the model from
``broadcast_parameters``:

* Broadcast parameters that an unwrapped optimizer trains are compared by the replica guard.
* Normalization layers share their running statistics in each step, if the optimizer has their
  weights, or if they were broadcast together with parameters that the same ranks all-reduce.

Ranks free objects at different times, and one rank may have a model of its own. So everything is
identified by a key, and at each check of the guard the ranks keep only the keys that all have.
"""

import json
import weakref
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch.nn.modules.batchnorm import _NormBase
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.weak import WeakIdKeyDictionary

from hpc_dl.comm import Communicator
from hpc_dl.comm.protocol import Array, stays_alone
from hpc_dl.comm.small_collectives import differs_across_ranks, max_over_ranks
from hpc_dl.core.arrays import borrowed_view
from hpc_dl.errors import UnsupportedError
from hpc_dl.sync.replica_guard import check_replicas
from hpc_dl.torch.parameters import DescribedName, NamedParameters
from hpc_dl.torch.sync.patches import observe_normalization_layers
from hpc_dl.training.dynamo import inlined
from hpc_dl.world import ProcessSet, current, is_initialized
from hpc_dl.world.calls import broadcast_bytes, row_of

if TYPE_CHECKING:
    from hpc_dl.torch.sync.statistics import SharedStatistics

#: A tensor's offset and shape in its storage.
_Place = tuple[int, tuple[int, ...]]

_WRAP_IT = (
    "They were broadcast, but their optimizer is not wrapped, so each rank trains its own. Write "
    "optimizer = hvd.DistributedOptimizer(optimizer), and step the result. If they are meant to "
    "differ, as personalized heads are, leave them out of broadcast_parameters()"
)

_layers = weakref.WeakValueDictionary[int, _NormBase]()
observe_normalization_layers.install(lambda layer: _layers.setdefault(id(layer), layer))


class Broadcast:
    """The tensors of one call of ``broadcast_parameters``, which it does not keep alive.

    They are recognized by their storage, because ``state_dict()`` detaches them.
    """

    def __init__(self, tensors: NamedParameters, process_set: ProcessSet):
        group = process_set.group()
        self.set_id = process_set.process_set_id
        self.label = f"{self.set_id}.{group.generation}.{group.name('replicas', None)}"
        """Identifies the call, equally on all ranks that made it."""
        self._names = weakref.WeakKeyDictionary[torch.UntypedStorage, dict[_Place, str]]()
        for name, x in tensors:
            if _is_plain(x):
                self._names.setdefault(x.untyped_storage(), {})[_place(x)] = name
        self._found = WeakIdKeyDictionary()
        self.layers = weakref.WeakValueDictionary[str, _NormBase]()
        for layer in _live_layers():
            if (key := self._stored_name(layer.running_mean)) is not None:
                self.layers[key] = layer

    def name_of(self, p: torch.Tensor) -> str | None:
        """Return a parameter's name if it was broadcast, and remember it in case its data moves."""
        if p not in self._found and (name := self._stored_name(p)) is not None:
            self._found[p] = name
        return self._found.get(p)  # type: ignore[no-any-return]

    def _stored_name(self, x: torch.Tensor | None) -> str | None:
        if x is None or not _is_plain(x):
            return None
        return self._names.get(x.untyped_storage(), {}).get(_place(x))

    def is_superseded_by(self, later: "Broadcast") -> bool:
        """Return whether a later call has sent all tensors of this one that are left."""
        if not self._names:
            return not self.layers and not self._found
        return later.set_id == self.set_id and all(
            places.keys() <= later._names.get(storage, {}).keys()
            for storage, places in self._names.items()
        )


class _Script:
    """The broadcasts and optimizers of this rank's script."""

    def __init__(self) -> None:
        self.broadcasts: list[Broadcast] = []
        self.stepped = weakref.WeakKeyDictionary[torch.optim.Optimizer, None]()
        self.wrapped = weakref.WeakKeyDictionary[torch.optim.Optimizer, ProcessSet | None]()
        """The ranks whose models each wrapped optimizer keeps equal; None if they may differ."""


def _script() -> _Script:
    objects = current().group.cache
    if _Script not in objects:
        objects[_Script] = _Script()
    script: _Script = objects[_Script]
    return script


def note_broadcast(tensors: NamedParameters, process_set: ProcessSet) -> None:
    """Record that ``broadcast_parameters`` has made some tensors replicas."""
    if not stays_alone(current().comm):
        script = _script()
        new = Broadcast(tensors, process_set)
        script.broadcasts = [x for x in script.broadcasts if not x.is_superseded_by(new)]
        script.broadcasts.append(new)
        _observe_steps()


def identify_parameters(named: NamedParameters) -> None:
    """Match parameters with their model's broadcast, before ZeRO or a strategy moves their data."""
    for broadcast in _script().broadcasts:
        if broadcast.layers:
            for _, p in named:
                broadcast.name_of(p)


def note_wrapped(optimizer: torch.optim.Optimizer, equal_on: ProcessSet | None) -> None:
    """Record a wrapped optimizer, and the ranks whose models it keeps equal in each step."""
    _script().wrapped[optimizer] = equal_on


@cache
def _observe_steps() -> None:
    @inlined
    def after_step(optimizer: torch.optim.Optimizer, *_: Any) -> None:
        if not torch.compiler.is_compiling() and is_initialized():
            _script().stepped[optimizer] = None

    register_optimizer_step_post_hook(after_step)


def normalization_layers(
    named: NamedParameters, others: Iterable[torch.Tensor] = ()
) -> dict[str, _NormBase]:
    """Return the layers with running statistics in the model of some parameters, by their keys.

    Args:
        others: Further parameters, whose models count if they were broadcast.
    """
    position = {id(p): i for i, (_, p) in enumerate(named)}
    found: dict[str, _NormBase] = {}
    for layer in _live_layers():
        if id(layer.weight) in position:
            key = f"parameter {position[id(layer.weight)]}"
            # A shallow copy of a layer has the same weight. The original is the older one.
            found.setdefault(key, layer)
    parameters = [*(p for _, p in named), *others]
    for broadcast in _script().broadcasts:
        if broadcast.layers and any(broadcast.name_of(p) is not None for p in parameters):
            found |= {f"{broadcast.label} {name}": x for name, x in broadcast.layers.items()}
    return {key: found[key] for key in sorted(found) if _is_plain(found[key].running_mean)}


class Replicas:
    """Keeps the rest of one optimizer's model equal on its ranks, or raises."""

    def __init__(self, process_set: ProcessSet):
        self._process_set = process_set
        self._statistics: SharedStatistics | None = None
        self._is_due = False

    def check(self, named: NamedParameters, step: int) -> None:
        """Compare the broadcast parameters, and agree on the layers. Collective.

        It must follow an agreement in which no rank had joined.

        Raises:
            ReplicaDivergenceError: On all ranks, if an unwrapped optimizer has made them differ.
            UnsupportedError: torch's ``SyncBatchNorm`` trains without a process group.
        """
        group = self._process_set.group()
        owners = {
            id(p): (p, equal_on)
            for optimizer, equal_on in list(_script().wrapped.items())
            for p in _parameters_of(optimizer)
        }
        owners |= {id(p): (p, self._process_set) for _, p in named}
        if self._statistics is not None:
            self._statistics.release()  # It may be all that keeps a layer alive.
        trained = _trained_without_wrapper(owners)
        layers = self._layers_to_share(named, owners)
        rows = [row_of(0, json.dumps(list(keys))) for keys in (trained, layers)]
        if differs_across_ranks(group.comm, np.concatenate(rows)).any():
            trained = _on_all_ranks(group.comm, trained)
            layers = _on_all_ranks(group.comm, layers)

        if group.comm.size > 1:
            _refuse_local_sync_batch_norms(layers.values())
        if layers and (self._statistics is None or not self._statistics.is_current):
            from hpc_dl.torch.sync.statistics import SharedStatistics

            self._statistics = SharedStatistics(group)
        if self._statistics is not None:
            self._is_due = self._statistics.select(layers)
        if trained:
            check_replicas(group.comm, on_host(list(trained.values())), step, _WRAP_IT)

    def _layers_to_share(
        self, named: NamedParameters, owners: Mapping[int, tuple[torch.Tensor, ProcessSet | None]]
    ) -> dict[str, _NormBase]:
        # A GAN runs both of its models between the steps of either optimizer, so each shares both.
        on_same_ranks = [p for p, equal_on in owners.values() if equal_on is self._process_set]
        layers = {}
        for key, layer in normalization_layers(named, on_same_ranks).items():
            _, equal_on = owners.get(id(layer.weight), (None, self._process_set))
            is_synchronized = getattr(layer, "process_set", None) is self._process_set
            if equal_on is self._process_set and not is_synchronized:
                assert layer.running_mean is not None
                layers[f"{key} {tuple(layer.running_mean.shape)}"] = layer
        return layers

    def share_statistics(self, only_new: bool = False) -> None:
        """Give all ranks the running statistics of the first active one. Collective.

        Args:
            only_new: Whether to do so only if the last ``check`` has changed the layers.
        """
        if self._statistics is not None and (self._is_due or not only_new):
            self._is_due = False
            self._statistics.share()


def _refuse_local_sync_batch_norms(layers: Iterable[_NormBase]) -> None:
    """Raise if torch's layer trains, which without a process group silently stays local."""
    if torch.distributed.is_available() and torch.distributed.is_initialized():
        return
    if any(type(layer) is torch.nn.SyncBatchNorm and layer.training for layer in layers):
        raise UnsupportedError(
            "torch.nn.SyncBatchNorm has normalized only this rank's samples, because "
            "torch.distributed has no process group. Pass the model to hvd.prepare(), or convert "
            "it with hvd.SyncBatchNorm.convert_sync_batchnorm(model)"
        )


def _trained_without_wrapper(owned: Mapping[int, object]) -> dict[str, tuple[str, torch.Tensor]]:
    """Return the broadcast parameters that only unwrapped optimizers have stepped, by keys."""
    script = _script()
    trained = {}
    for optimizer in list(script.stepped):
        for p in _parameters_of(optimizer):
            if id(p) in owned or not _is_plain(p):
                continue
            for broadcast in script.broadcasts:
                if (name := broadcast.name_of(p)) is not None:
                    shown = DescribedName(name, f"{type(optimizer).__name__}'s {name!r}", p)
                    trained[f"{broadcast.label} {name}"] = shown, p
    return {key: trained[key] for key in sorted(trained)}


def _on_all_ranks[T](comm: Communicator, own: dict[str, T]) -> dict[str, T]:
    """Return the entries whose keys every rank has. Collective."""
    keys = json.loads(broadcast_bytes(comm, json.dumps(list(own)).encode(), 0).tobytes())
    if not keys:
        return {}
    missing = max_over_ranks(comm, np.array([key not in own for key in keys], np.int64))
    return {key: own[key] for key, is_missing in zip(keys, missing, strict=True) if not is_missing}


def on_host(named: NamedParameters) -> Iterator[tuple[str, Array]]:
    """Yield parameters as host arrays, so that only one copy exists at a time."""
    return ((name, borrowed_view(p.detach().cpu())) for name, p in named)


def _live_layers() -> list[_NormBase]:
    # `valuerefs` is atomic, so another thread may build a model meanwhile.
    return [layer for reference in _layers.valuerefs() if (layer := reference()) is not None]


def _parameters_of(optimizer: torch.optim.Optimizer) -> Iterator[torch.Tensor]:
    return (p for group in optimizer.param_groups for p in group["params"])


def _is_plain(x: torch.Tensor | None) -> bool:
    """Return whether a tensor has values of its own, unlike DTensors and lazy parameters."""
    if x is None or type(x) not in (torch.Tensor, torch.nn.Parameter):
        return False
    return x.layout is torch.strided and not x.is_meta


def _place(x: torch.Tensor) -> _Place:
    return int(x.storage_offset()), tuple(x.shape)
