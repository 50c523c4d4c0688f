"""Weights that several stages use, such as tied embeddings.

The first stage owns the parameter. Other ranks have a copy, which receives the weights before each
pass and returns its gradient after the step. That sends as much as an all-reduce of the gradients
would, but the weight has one optimizer state, counts once in norms and checkpoints, and its copies
cannot drift apart, whatever the optimizer, the compression or the sharding.
"""

from collections.abc import Collection, Mapping, Sequence
from operator import attrgetter
from typing import Any, NamedTuple

import torch

from hpc_dl.comm.torch.store import dist
from hpc_dl.errors import UnsupportedError
from hpc_dl.torch.pipelining.layout import StageLayout
from hpc_dl.torch.pipelining.placeholders import is_placeholder
from hpc_dl.torch.pipelining.shards import like, local
from hpc_dl.torch.pipelining.transfers import Gradients, token_of
from hpc_dl.world import allgather_object


class Weight(NamedTuple):
    """A parameter of the unsplit model."""

    names: Sequence[str]
    """The parameter's qualified names; the first is the one that ``named_parameters`` yields."""
    stages: Collection[int]
    """The stages that use the parameter."""

    def ranks(self, layout: StageLayout) -> list[int]:
        """Return the pipeline ranks that hold the parameter, starting with its owner."""
        return sorted(set(map(layout.rank_of, self.stages)))

    def find(self, model: torch.nn.Module) -> tuple[str, Any]:
        """Return the parameter's name and tensor; this rank must hold it."""
        found = ((name, attrgetter(name)(model)) for name in self.names)
        return next((name, x) for name, x in found if not is_placeholder(x))


def names_of(model: torch.nn.Module) -> dict[int, list[str]]:
    """Return all names of each parameter, by its id."""
    names: dict[int, list[str]] = {}
    for name, p in model.named_parameters(remove_duplicate=False):
        names.setdefault(id(p), []).append(name)
    return names


def move_keeping_ties(model: torch.nn.Module, device: torch.device) -> None:
    """Move a model to a device. On some devices, ``Module.to`` alone unties shared parameters."""
    ties = [names for names in names_of(model).values() if len(names) > 1]
    model.to(device)
    for first, *others in ties:
        for path, _, name in (name.rpartition(".") for name in others):
            model.get_submodule(path)._parameters[name] = model.get_parameter(first)


class TiedWeights:
    """The tied weights that this rank shares with other ranks of its pipeline."""

    def __init__(
        self,
        model: torch.nn.Module,
        weights: Sequence[Weight],
        layout: StageLayout,
        group: Any,
        is_fsdp: bool,
    ):
        """Exclude tied copies from the model's state. Collective: every rank must call it.

        Args:
            is_fsdp: whether FSDP manages the parameters, and so reduces the copies' gradients too.

        Raises:
            UnsupportedError: the copies are sharded differently, or the schedule is unsuitable.
        """
        self._model = model
        self._layout = layout
        self._group = group
        self._is_fsdp = is_fsdp
        rank = layout.mesh.pipeline_rank
        self._is_owner = rank == 0
        shared = [weight for weight in weights if len(weight.ranks(layout)) > 1]
        self._ties = [weight for weight in shared if rank in weight.ranks(layout)]
        self._gradients: Gradients = {}
        self._sends: list[Any] = []
        for weight in weights if layout.mesh.data_size > 1 and not is_fsdp else ():
            if sum(layout.rank_of(stage) == 0 for stage in weight.stages) > 1:
                raise UnsupportedError(
                    f"{' = '.join(weight.names)} is used by two stages on one rank, whose "
                    "gradients DistributedOptimizer would count as separate backward passes. Use "
                    "schedule='1f1b', or 'interleaved' with two or more ranks in a pipeline"
                )
        if shared:
            self._check_shards()
        for tie in self._ties if not (self._is_owner or is_fsdp) else ():
            x = tie.find(model)[1]
            copy = x.detach().requires_grad_(x.requires_grad)
            for path, _, name in (name.rpartition(".") for name in tie.names):
                if (module := model.get_submodule(path))._parameters.pop(name, None) is not None:
                    vars(module)[name] = copy
        if self._ties:
            model._register_state_dict_hook(self._after_state_dict)
            model._register_load_state_dict_pre_hook(self._before_load)

    def _check_shards(self) -> None:
        own = {
            tie.names[0]: f"{tuple(local(x).shape)} {x.dtype} {getattr(x, 'placements', '')}"
            for tie, x in self.tensors()
        }
        first, *others = allgather_object(own, process_set=self._layout.mesh.pipeline)
        for name, found in (item for other in others for item in other.items()):
            if found != first[name]:
                raise UnsupportedError(
                    f"the tied weight {name!r} is sharded as {first[name]} in the first stage and "
                    f"as {found} in a later one; shard the modules that share it in the same way"
                )

    def tensors(self) -> list[tuple[Weight, Any]]:
        """Return this rank's tensor for each tied weight."""
        return [(tie, tie.find(self._model)[1]) for tie in self._ties]

    def copies(self) -> set[int]:
        """Return the ids of this rank's copies, which no optimizer should update."""
        return set() if self._is_owner else {id(x) for _, x in self.tensors()}

    def follow(self, trainable: Mapping[str, bool]) -> None:
        """Apply the ``requires_grad`` changes that any rank has made to tied weights."""
        for tie, x in self.tensors():
            for name in trainable.keys() & tie.names:
                x.requires_grad_(trainable[name])

    # --- state dicts ----------------------------------------------------------------------

    def _after_state_dict(self, module: Any, state: dict[str, Any], prefix: str, _: Any) -> None:
        for tie in self._ties:
            keys = [prefix + name for name in tie.names]
            found = [state[key] for key in keys if key in state]
            for key in keys:
                if self._is_owner:
                    state.setdefault(key, found[0])
                else:
                    state.pop(key, None)

    def _before_load(self, state: dict[str, Any], prefix: str, *_: Any) -> None:
        for tie, x in self.tensors():
            keys = [prefix + name for name in tie.names]
            found = [state.pop(key) for key in keys if key in state]
            for name in tie.names:
                path, _, last = name.rpartition(".")  # type: ignore[assignment]
                is_registered = last in self._model.get_submodule(path)._parameters
                if is_registered and (found or not self._is_owner):
                    state[prefix + name] = found[0] if found else x.detach()

    # --- a pass ---------------------------------------------------------------------------

    def _peers(self, tie: Weight) -> list[int]:
        ranks = tie.ranks(self._layout)[1:] if self._is_owner else [0]
        return [dist.get_global_rank(self._group, rank) for rank in ranks]

    def begin(self) -> None:
        """Send the owner's tied weights to the ranks that hold copies."""
        self._sends = []
        self._gradients = {}
        if (
            self._ties
            and self._is_owner
            and self._model._state_dict_pre_hooks
            and not self._is_fsdp
        ):
            self._model.state_dict()  # waits for weights that ZeRO gathers during forward
        for tie, x in self.tensors():
            values = local(x).contiguous()
            for peer in self._peers(tie):
                if self._is_owner:
                    self._sends.append((dist.isend(values, peer, self._group), values))
                else:
                    dist.recv(values, peer, self._group)
                    if not local(x).is_contiguous():
                        local(x).copy_(values)

    def end(self) -> None:
        """Wait until the weights may be modified again."""
        for work, _ in self._sends:
            work.wait()
        self._sends = []
        self._gradients = {}

    def _trained(self) -> list[tuple[int, Weight, Any]]:
        return [(i, tie, x) for i, (tie, x) in enumerate(self.tensors()) if x.requires_grad]

    def attach(self, token: torch.Tensor) -> torch.Tensor:
        """Let the first stage's last backward pass add the gradients of the copies.

        The hooks of ``DistributedOptimizer`` then reduce the sum like any other gradient.
        """
        for index, _, x in self._trained() if not self._is_fsdp else ():
            token = token + token_of(x, self._gradients, index)
        return token

    def before_last_backward(self) -> None:
        """Receive the gradients of the copies, whose stages have finished by now."""
        for index, tie, x in self._trained() if not self._is_fsdp else ():
            self._gradients[index] = self._receive(tie, x)

    def _receive(self, tie: Weight, x: Any) -> torch.Tensor:
        total = None
        for peer in self._peers(tie):
            part = torch.empty_like(local(x), memory_format=torch.contiguous_format)
            dist.recv(part, peer, self._group)
            total = part if total is None else total.add_(part)
        assert total is not None
        return like(x, total)

    @torch.no_grad()
    def after_step(self) -> None:
        """Send the gradients of the copies; under FSDP, the owner adds them to its shard now."""
        for _, tie, x in self._trained():
            if not self._is_owner:
                gradient: Any = torch.zeros_like(x) if x.grad is None else x.grad
                x.grad = None
                if getattr(gradient, "placements", None) != getattr(x, "placements", None):
                    gradient = gradient.redistribute(placements=x.placements)
                dist.send(local(gradient).to_dense().contiguous(), *self._peers(tie), self._group)
            elif self._is_fsdp and x.grad is None:
                x.grad = self._receive(tie, x)
            elif self._is_fsdp:
                local(x.grad).add_(local(self._receive(tie, x)))
