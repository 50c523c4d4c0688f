"""Take the steps of a torch optimizer by a synchronisation strategy.

``TorchModel`` gives strategies the parameters and the optimizer as flat arrays.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from hpc_dl.arrays import torch_view
from hpc_dl.comm.protocol import Array
from hpc_dl.compress import Policy, Segment, Unit
from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.gradients.residuals import warn_of_unused_state
from hpc_dl.reduce import Saved, Traffic
from hpc_dl.strategies import Piece, Place, StepResult, Strategy
from hpc_dl.strategies.session import StrategySession
from hpc_dl.torch.memory import as_real, to_dense
from hpc_dl.torch.onebit import SharedMomentum
from hpc_dl.torch.overlapped import EarlyGradients
from hpc_dl.torch.parameters import NamedParameters, SharedParamGroups, rates_of, using_rates
from hpc_dl.torch.shard import Recipe, ShardOptimizer
from hpc_dl.world import ProcessSet


def wrap_with_strategy(
    optimizer: torch.optim.Optimizer,
    named: NamedParameters,
    strategy: Strategy,
    compression: Any,
    process_set: ProcessSet,
) -> Any:
    """Wrap an optimizer; the result shares its parameters, options and state.

    Raises:
        OptionError: an optimizer or an option that the strategy would ignore.
    """
    kind = type(optimizer)
    if isinstance(optimizer, SharedMomentum):
        raise OptionError(
            f"{kind.__name__} averages its momentum over the ranks in each step, which strategy "
            f"{strategy.name!r} does not do; use strategy='allreduce', or another optimizer"
        )
    if isinstance(optimizer, torch.optim.LBFGS):
        raise OptionError(
            "LBFGS computes several gradients in a step, and a strategy takes one; use "
            "strategy='allreduce', or another optimizer"
        )
    if not isinstance(compression, Policy):
        raise UnsupportedError(
            f"compression={compression!r} is a class of Horovod's kind, which goes with "
            "strategy='allreduce' only; give a name such as 'int8' (hpc-dl compress list)"
        )
    hooks = (optimizer._optimizer_step_pre_hooks, optimizer._optimizer_step_post_hooks)
    if strategy.optimizer is not Place.WORKER and any(hooks):
        raise OptionError(
            f"{kind.__name__} has hooks on its steps, which strategy {strategy.name!r} takes on "
            "servers, without them; do in the loop what they do, or use strategy='local_sgd'"
        )
    wrapped: Any = object.__new__(type(kind.__name__, (_StrategyOptimizer, kind), {}))
    wrapped._share(optimizer)
    wrapped._strategy_session = StrategySession(strategy, compression, process_set, "torch")
    wrapped._model = TorchModel(wrapped, kind, named, strategy.optimizer is not Place.WORKER)
    wrapped._strategy_session.finish_at_shutdown(wrapped._model)  # The rank may have no batch.
    return wrapped


class _StrategyOptimizer(SharedParamGroups):
    """The methods of an optimizer with a strategy; mixed into its class."""

    _strategy_session: StrategySession
    _model: "TorchModel"
    _early: EarlyGradients | None = None

    def step(self, closure: Any = None) -> Any:
        """Take a step of the strategy.

        Args:
            closure: recomputes the loss and the gradients; it is called once, before the step.
        """
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        is_final = self._end_backward()
        self._update_model()
        self._strategy_session.step(self._model, is_final)
        self._notify_schedules()
        return loss

    # torch wraps `step` to run the hooks of the optimizer, and the own step is wrapped already.
    step.hooked = True  # type: ignore[attr-defined]

    def finish(self) -> Mapping[int, int]:
        """End a period of training: all ranks call it, after any number of steps each, or none.

        The first ranks serve the others until these finish, too. Afterwards all ranks have the same
        weights, and may continue to train.

        Returns:
            The ranks that were lost meanwhile, and how many steps each had taken.
        """
        self._end_backward()
        if self._strategy_session.strategy.optimizer is Place.WORKER:
            self._update_model()  # Others may have taken steps since.
        return self._strategy_session.finish(self._model)

    def _update_model(self) -> None:
        """Restart the strategy if layers were frozen, thawed or converted, on all ranks alike."""
        model = self._model.updated()
        if model is not None:
            self._strategy_session = self._strategy_session.restart(self._model)
            self._model = model

    def count_samples(self, number: float) -> None:
        """Set the number of samples behind the next gradients: their weight in averages.

        Called before ``backward()``, it lets ``allreduce:weighted=true`` reduce them meanwhile.
        """
        session = self._strategy_session
        session.count_samples(number)
        if self._early is None and session.chunks is not None:
            self._early = EarlyGradients(session, self._model.parameters)

    def _end_backward(self) -> bool:
        """Return whether the strategy was given the gradients of this step during backward."""
        early, self._early = self._early, None
        if early is None:
            return False
        is_final = early.are_final()
        early.remove()
        return is_final

    def receipt(self) -> StepResult:
        """Return the result of the last step."""
        return self._strategy_session.last_result

    def rank_state(self) -> dict[str, Any]:
        """Return what a checkpoint saves of each rank; the rest is in ``state_dict()``.

        All ranks call this after the same step.
        """
        return self._strategy_session.rank_state()

    def load_rank_states(self, states: Sequence[dict[str, Any]], rank: int, size: int) -> None:
        """Continue from what the ranks saved; on another number of ranks the strategy restarts.

        Raises:
            OptionError: the strategy has taken steps, and cannot restart.
        """
        self._strategy_session.load_rank_states(states, rank, size)

    def traffic(self) -> Traffic:
        """Return the steps, the bytes this rank sent, and the seconds it waited so far."""
        return self._strategy_session.traffic()

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Refuse further parameters.

        Raises:
            OptionError: the optimizer is wrapped already.
        """
        if "_model" in self.__dict__:
            raise OptionError(
                "with a strategy call add_param_group() before DistributedOptimizer(), which "
                "agrees with the other ranks on the parameters"
            )
        super().add_param_group(param_group)

    # --- for scripts that were written for all-reduce ---------------------------------

    def synchronize(self) -> None:
        """Do nothing: gradients stay those of this rank until the step."""

    @contextmanager
    def skip_synchronize(self) -> Iterator[None]:
        """Do nothing; see ``synchronize``."""
        yield

    def set_backward_passes_per_step(self, passes: int) -> None:
        """Do nothing: a step takes what all passes since ``zero_grad`` have added up."""

    def report_loss(self, loss: float) -> None:
        """Do nothing: strategies do not suspend compression."""

    def compression_state(self) -> Saved:
        """Return an empty state: residuals are part of ``rank_state``."""
        return {}

    def load_compression_state(self, saved: Saved) -> None:
        """Warn that the state is dropped; see ``compression_state``."""
        warn_of_unused_state(saved)


#: torch optimizers that treat each element by itself, so that parameters may be divided.
_ELEMENTWISE = (
    torch.optim.SGD,
    torch.optim.Adam,
    torch.optim.AdamW,
    torch.optim.Adamax,
    torch.optim.NAdam,
    torch.optim.RAdam,
    torch.optim.RMSprop,
    torch.optim.Adagrad,
    torch.optim.Adadelta,
    torch.optim.Rprop,
    torch.optim.ASGD,
)


class TorchModel:
    """Parameters and optimizer as flat arrays; implements ``hpc_dl.strategies.Model``."""

    def __init__(self, optimizer: Any, kind: type, named: NamedParameters, on_server: bool):
        """Lay the parameters out in flat arrays.

        Args:
            kind: the class of the user's optimizer; ``optimizer`` is of a subclass.
            named: all parameters of the optimizer; those that need no gradient are left out.
            on_server: the optimizer runs on servers, too.
        """
        self._optimizer, self._kind, self._all, self._on_server = optimizer, kind, named, on_server
        self._learns = [p.requires_grad for _, p in named]
        self._named = named = [(name, p) for name, p in named if p.requires_grad]
        self.dtype = _flat_dtype(named)
        segments, end = [], 0
        for name, p in named:
            segments.append(Segment(name, tuple(as_real(p.detach()).shape), end))
            end = segments[-1].stop
        self.unit = Unit(tuple(segments), end)
        self.whole = on_server and kind not in _ELEMENTWISE
        if self.whole:
            _check_real(named, kind)

    @property
    def parameters(self) -> list[torch.Tensor]:
        """Those in the flat arrays."""
        return [p for _, p in self._named]

    def updated(self) -> "TorchModel | None":
        """Return a new model if layers were frozen, thawed or converted since, else None."""
        learn = [p.requires_grad for _, p in self._all]
        if learn == self._learns and self.dtype == _flat_dtype(self._named):
            return None
        return TorchModel(self._optimizer, self._kind, self._all, self._on_server)

    def gradient(self) -> Array:
        """Return this step's gradient; zeros where there is none."""
        return self._collect(p.grad for _, p in self._named)

    def touched(self) -> Array:
        """Return which parameters have a gradient in this step."""
        return np.array([p.grad is not None for _, p in self._named], bool)

    def weights(self) -> Array:
        """Return the weights."""
        return self._collect(p.detach() for _, p in self._named)

    def _collect(self, tensors: Any) -> Array:
        flat = np.zeros(self.unit.size, self.dtype)
        for view, tensor in zip(self._views(flat), tensors, strict=True):
            if tensor is not None:
                view.copy_(as_real(to_dense(tensor)))
        return flat

    def _views(self, flat: Array) -> list[torch.Tensor]:
        whole = torch_view(flat)
        return [whole[s.offset : s.stop].view(s.shape) for s in self.unit.segments]

    @torch.no_grad()
    def assign(self, weights: Array) -> None:
        """Replace the weights."""
        for (_, p), view in zip(self._named, self._views(weights), strict=True):
            as_real(p).copy_(view)

    def apply(
        self,
        gradient: Array | None = None,
        rates: Array | None = None,
        touched: Array | None = None,
    ) -> None:
        """Take the optimizer's own step, with this gradient or that of the parameters."""
        if gradient is not None:
            present = np.ones(len(self._named), bool) if touched is None else touched
            for (_, p), view, has in zip(self._named, self._views(gradient), present, strict=True):
                p.grad = None
                if has:  # Fused optimizers need it to have the strides of the weights.
                    p.grad = torch.empty_like(p)
                    as_real(p.grad).copy_(view)
        with using_rates(self._optimizer, rates):
            self._kind.step(self._optimizer)  # type: ignore[attr-defined]

    def skip(self) -> None:
        """Do nothing: torch's schedules count steps themselves."""

    def rates(self) -> Array:
        """Return the numbers among the options of all groups, such as learning rates."""
        return rates_of(self._optimizer)

    def server(self, pieces: Sequence[Piece], weights: Array) -> ShardOptimizer:
        """Create an optimizer like the user's for the pieces of a server."""
        return ShardOptimizer(self._recipe(), pieces, weights)

    def recipe(self) -> dict[str, Any]:
        """Return, as JSON, what another process needs to create such an optimizer."""
        return self._recipe().to_json()

    def _recipe(self) -> Recipe:
        names = {id(p): name for name, p in self._named}
        return Recipe.of(self._optimizer, self._kind, names)


def _flat_dtype(named: NamedParameters) -> np.dtype[Any]:
    """Return the type of flat arrays that hold these parameters without loss."""
    doubles = any(p.dtype in (torch.float64, torch.complex128) for _, p in named)
    return np.dtype(np.float64 if doubles else np.float32)


def _check_real(named: NamedParameters, kind: type) -> None:
    """Refuse complex parameters if the optimizer on servers may not treat them as pairs.

    Raises:
        OptionError: names the alternatives.
    """
    name = next((name for name, p in named if p.is_complex()), None)
    if name is not None:
        raise OptionError(
            f"{kind.__name__} would run on servers, which hold complex numbers as pairs of real "
            f"ones, and {name!r} is complex; use an optimizer of torch that treats each element by "
            "itself, such as Adam, or strategy='local_sgd'"
        )
