"""The life cycle of an optimizer's strategy, shared by all adapters: start, finish, checkpoints."""

import copy
import logging
import os
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NoReturn

import numpy as np

from hpc_dl.cluster.launcher_env import REHEARSAL
from hpc_dl.comm import Op, Work
from hpc_dl.comm.base import BaseCommunicator, warn_once
from hpc_dl.comm.protocol import Array, FaultTolerant, stays_alone
from hpc_dl.compress import Policy
from hpc_dl.compress.compatibility import check_error_feedback, family_of
from hpc_dl.compress.policy import without_default_warmups
from hpc_dl.core.text import list_ranks
from hpc_dl.errors import MismatchError, OptionError, UnsupportedError
from hpc_dl.strategies import flat
from hpc_dl.strategies.allreduce import AllReduce, AllReduceRunner, OverlappedAverage
from hpc_dl.strategies.average import check_policy, mean_of_ranks
from hpc_dl.strategies.base import (
    Model,
    Place,
    Setting,
    StepResult,
    Strategy,
    StrategyRunner,
    Travels,
)
from hpc_dl.strategies.diloco import DiLoCo, SparseLoCo
from hpc_dl.strategies.flat import AcceleratorModel, Flat, ParameterAccess
from hpc_dl.strategies.local_sgd import PostLocal, averages_gradients
from hpc_dl.strategies.migration import migrate
from hpc_dl.strategies.parameter_server import AsyncLock
from hpc_dl.strategies.periodic import (
    GLOBAL_WEIGHTS,
    LASTING_KEYS,
    OUTER_MOMENTUM,
    GlobalModelRunner,
)
from hpc_dl.sync import Traffic
from hpc_dl.sync.chunks import Chunks
from hpc_dl.sync.options import GradientOptions
from hpc_dl.sync.parameters import ParameterSpec, check_parameters
from hpc_dl.sync.traffic import sum_traffic
from hpc_dl.training.samplers import note_sample_count
from hpc_dl.world import CallSignature, Group, ProcessSet, current

log = logging.getLogger("hpc_dl.strategies")

#: From this many workers on, local steps cost over 10% of the loss in ``benchmarks/equal_loss.py``.
MANY_WORKERS = 8

#: Averages a flat array over the ranks that have trained, or returns None if none has. Collective.
AverageOfTrained = Callable[[Array], Array | None]


class StrategySession:
    """Starts a strategy in the first step, and finishes it at shutdown if the script does not.

    Every rank of ``process_set`` must create it.

    Args:
        policy: The compression to apply to messages.
        label: The name of the adapter in error messages.
        saves_global_state: Whether ``rank_state`` includes the global model and the outer momentum.
            If not, the adapter saves ``global_state`` with the optimizer's state.
        layout: Describes which rank holds which shard, if the workers are sharded.

    Raises:
        OptionError: The strategy does not support this number of ranks, or this compression.
    """

    def __init__(
        self,
        strategy: Strategy,
        policy: Policy,
        process_set: ProcessSet,
        label: str,
        saves_global_state: bool = True,
        layout: str = "",
    ):
        if not process_set.included():
            raise OptionError(
                f"strategy={strategy.name!r} on a rank outside of {process_set}; wrap the "
                "optimizer on the ranks of the set only"
            )
        if os.environ.get(REHEARSAL) and not strategy.repeatable:
            raise UnsupportedError(
                f"strategy={strategy.name!r} is asynchronous, so no two runs are equal and "
                "`hpc-dl rehearse` cannot compare them; rehearse the script without the strategy"
            )
        self.strategy = strategy
        self.last_result = StepResult(True, 0, 0, 0, 0.0)
        self._process_set = process_set
        self._adapter = label
        self._group: Group = process_set.group()
        strategy.check(self._group.comm.size)
        if not stays_alone(self._group.comm) or isinstance(strategy, DiLoCo | SparseLoCo):
            check_compression(strategy, policy)
        self._saves_global_state = saves_global_state
        self._layout = layout
        self._policy, self._label = policy, self._group.name(f"{label}.{strategy.name}", None)
        self._unfinished = current().unfinished
        self._key = f"{process_set.process_set_id}.{self._label}"
        self._runner: StrategyRunner | None = None
        self._device_model: Model | None = None
        """The view of the model that the runner has, if it works on an accelerator."""
        self._generation = self._group.generation
        self._samples = 1.0
        self.finished = True
        """Whether all ranks have the same weights."""
        self._past = Traffic(0, 0, 0.0)
        """The traffic of earlier runners, and of the sessions before ``restart``."""
        self._loaded: dict[str, Any] = {}
        """The loaded state from which the first step resumes; empty if there is none."""
        self._loaded_global: dict[str, Flat] = {}
        """The global state that was loaded since the last step."""
        self._has_new_rank_state = False
        """Whether a matching per-rank state was loaded since the last step."""
        self._earlier_steps = 0
        """The steps that were taken before the strategy last restarted."""
        self._final_checksum: int | None = None
        """The checksum of the weights when ``finish`` last returned, if it is known."""
        self.after_finish: Callable[[AverageOfTrained], None] | None = None
        """Lets an adapter equalize what the model's outputs depend on besides its parameters."""

    @property
    def rank(self) -> int:
        """This rank's number in the process set."""
        return self._group.comm.rank

    @property
    def _description(self) -> str:
        """The description that a checkpoint must match for the strategy to resume from it."""
        comm = self._group.comm
        # A default warm-up is part of the compression state.
        compression = without_default_warmups(self._policy).describe() or "none"
        on_servers = self.strategy.optimizer is not Place.WORKER
        servers = ", servers of its own" if on_servers and isinstance(comm, FaultTolerant) else ""
        # Checkpoints store this text, so its wording must not change.
        place = f"{servers}{self._layout}"
        return f"{self.strategy} on {comm.size} rank(s), compression {compression}{place}"

    def check_optimizer(self, optimizer: type) -> None:
        """Refuse a strategy that is known to lose to one rank alone, and warn of a costly one.

        Raises:
            OptionError: The strategy loses with this optimizer, and ``unchecked`` is not set.
        """
        strategy, names = self.strategy, [kind.__name__ for kind in optimizer.__mro__]
        if not stays_alone(self._group.comm):
            _refuse_harmful(strategy, names)
        size = self._group.comm.size
        has_many = isinstance(strategy, DiLoCo | SparseLoCo) and size >= MANY_WORKERS
        has_sgd = isinstance(strategy, SparseLoCo) and size > 1 and family_of(names) == "sgd"
        if has_many or has_sgd:
            warn_once(
                self.rank,
                f"strategy={strategy.name!r} with {names[0]} on {size} workers can end at a much "
                "higher loss than all-reduce: with its defaults, by over 10% on small models. "
                "Compare it with compression='fp8' and no strategy before a long run",
            )

    def count_samples(self, number: float) -> None:
        """Set the number of samples behind the gradient, for this and later steps."""
        if not number >= 0:
            raise OptionError(f"count_samples({number}); valid: 0 or more")
        self._samples = float(number)
        note_sample_count()

    @property
    def _overlapped(self) -> OverlappedAverage | None:
        return self._runner.overlapped if isinstance(self._runner, AllReduceRunner) else None

    @property
    def chunks(self) -> Chunks | None:
        """The parameter indices for each ``add_chunk`` call; None if nothing is sent early."""
        return None if self._overlapped is None else self._overlapped.chunks

    @property
    def sends_gradients(self) -> bool:
        """Whether the next step may send this rank's gradient, which must then be unscaled."""
        strategy = self.strategy
        if isinstance(strategy, PostLocal):
            return self._runner is None or self._is_outdated or averages_gradients(self._runner)
        return strategy.travels is Travels.GRADIENT or strategy.optimizer is not Place.WORKER

    @property
    def is_on_device(self) -> bool:
        """Whether the running strategy takes device tensors instead of NumPy arrays."""
        return self._device_model is not None

    def add_chunk(self, number: int, gradients: Sequence[Flat | None]) -> None:
        """Offer gradients of the next step during backward, in the order of ``chunks``.

        The arrays must not change until that step.
        """
        early = None if self._overlapped is None else self._overlapped.begin(self._samples)
        if early is not None:
            early.add(number, gradients)

    def step(self, model: Model, is_final: bool = False, overflowed: bool = False) -> StepResult:
        """Take one step with the model's current gradient.

        Args:
            is_final: Whether ``add_chunk`` has received the full gradient, unchanged since.
            overflowed: Whether loss scaling has dropped this rank's gradient. The step still
                counts, so that the ranks stay in lockstep.
        """
        runner = self._get_runner(model, trains=True)
        assert runner is not None
        if self._overlapped is not None:
            self._overlapped.is_final = is_final
        self.finish_at_shutdown(model)
        self.finished = False
        has_no_weight = overflowed and averages_gradients(runner)
        current().strategy_steps += 1
        self.last_result = runner.step(0.0 if has_no_weight else self._samples)
        return self.last_result

    def finish_at_shutdown(self, model: Model) -> None:
        """Schedule ``finish`` for shutdown, because other ranks may still be training then."""
        self._unfinished.setdefault(self._key, lambda: self.finish(model))

    def finish_through(self, finish: Callable[[], object]) -> None:
        """Let shutdown call the adapter's ``finish``, which has a loaded state to hand over."""
        # A state from the middle of a round may be loaded after `finish` has run.
        if self._key in self._unfinished or not self.finished:
            self._unfinished[self._key] = finish

    def restart(self, model: Model) -> "StrategySession":
        """End a training period, and return a new session for a different set of parameters.

        Collective: every rank must call it.

        Args:
            model: The model with the parameters of the period that ends.

        Raises:
            OptionError: The optimizer state is on servers, and would be lost.
        """
        if not self.is_started:
            return self
        if self.strategy.optimizer is not Place.WORKER and self._group.comm.size > 1:
            raise OptionError(
                "layers were frozen, unfrozen or converted since the first step, but the servers "
                f"of strategy {self.strategy.name!r} hold optimizer state for the earlier "
                "parameters: call optimizer.finish() before the change, and wrap a new optimizer "
                "after it"
            )
        self.finish(model)
        other = StrategySession(
            self.strategy,
            self._policy,
            self._process_set,
            self._adapter,
            self._saves_global_state,
            self._layout,
        )
        other._samples, other._past = self._samples, self.traffic()
        other._earlier_steps, other.after_finish = self.steps_so_far(), self.after_finish
        return other

    def _get_runner(self, model: Model, trains: bool) -> StrategyRunner | None:
        """Return this rank's runner, which all ranks create together if necessary.

        Args:
            trains: Whether this rank is about to take a step.

        Returns:
            None if no rank trains and there is no state to resume from.
        """
        previous = None
        self._has_new_rank_state = False
        if self._is_outdated:  # The new ranks start a runner, so all ranks must.
            previous = self._runner
            self._loaded_global, self._earlier_steps = self.global_state(), self.steps_so_far()
            self._past, self._runner, self._loaded = self.traffic(), None, {}
            self._generation = self._group.generation
        if self._runner is not None:
            self._apply_global_state(self._runner)
            if self.finished:
                self._begin_period(self._device_model or model)
        if self._runner is None:
            self._unfinished.pop(self._key, None)  # If it fails to start, it cannot finish.
            self._runner = self._start(model, trains, previous)
        return self._runner

    def steps_so_far(self) -> int:
        """Return the steps of a strategy with a global model, including those before restarts."""
        if isinstance(self._runner, GlobalModelRunner):
            return self._runner.earlier_steps + self._runner.steps
        if type(self._runner) is SingleRank:
            return self._earlier_steps + self._runner.traffic().steps
        return self._earlier_steps

    def _apply_global_state(self, runner: StrategyRunner) -> None:
        if self._loaded_global and isinstance(runner, GlobalModelRunner):
            runner.load_global_state(self._loaded_global)
        self._loaded_global = {}

    @property
    def _keeps_weights(self) -> bool:
        """Whether the runner may have a copy of the weights, which a script's changes bypass."""
        return not isinstance(self._runner, AllReduceRunner | SingleRank | None)

    def _begin_period(self, model: Model) -> None:
        """Continue from the weights that the model has now; a script may have loaded others.

        Raises:
            OptionError: The weights have changed, and servers hold the former ones.
        """
        runner = self._runner
        comm = self._group.comm
        if not self._keeps_weights:
            return
        own = flat.checksum(model)
        has_changed = self._final_checksum not in (None, own)
        if self.strategy.optimizer is not Place.WORKER:
            # No collective here: with servers, the workers continue if one of them has failed.
            if has_changed:
                self._unfinished.pop(self._key, None)
                raise OptionError(
                    "the weights have changed since finish(), but the servers of strategy "
                    f"{self.strategy.name!r} hold the former ones and their optimizer state; wrap "
                    "a new optimizer after loading weights"
                )
            return
        row = np.array([own, has_changed], np.int64)
        call = CallSignature("average", f"{self._label}.weights")
        checksums, changed = self._group.run(call, lambda: comm.allgather_into_array(row)).T
        if isinstance(runner, GlobalModelRunner):
            if (checksums != checksums[0]).any():
                model.assign(comm.broadcast(model.weights(), 0))
            runner.adopt_weights()
            if changed.any():
                runner.drop_residuals()
        elif changed.any():
            self._past, self._runner = self.traffic(), None

    @property
    def _is_outdated(self) -> bool:
        """Whether new ranks have been admitted since the strategy started."""
        return self._group.generation != self._generation

    def _start(
        self, model: Model, trains: bool, previous: StrategyRunner | None
    ) -> StrategyRunner | None:
        """Equalize the weights, unless the ranks resume from a state, and create the runner.

        Args:
            previous: This rank's runner from before new ranks were admitted.
        """
        comm = self._group.comm
        setting = Setting(model, self._group, self._policy, self._label)
        if self._group.is_elastic and not self.strategy.elastic:
            raise UnsupportedError(
                f"strategy {self.strategy.name!r} is not supported in an elastic job: it cannot "
                "continue after a rank failure. Use another one, such as gossip:kind=adpsgd, or "
                "remove --elastic"
            )
        if any(len(values) != model.unit.size for values in self._loaded_global.values()):
            warn_once(comm.rank, "the saved global model had other trained layers, and is dropped")
            self._loaded_global = {}
        # An outer optimizer changes the training of a single worker, too.
        if stays_alone(comm) and not isinstance(self.strategy, DiLoCo | SparseLoCo):
            if not self._loaded and GLOBAL_WEIGHTS in self._loaded_global:
                model.assign(self._loaded_global[GLOBAL_WEIGHTS])
            self._loaded_global = {}
            return SingleRank(setting)
        if self._group.is_new and self.strategy.messages:
            return NewRank(setting)
        dtype = np.dtype(model.dtype).name
        check_parameters(
            self._group, [ParameterSpec(s.name, s.shape, dtype) for s in model.unit[0]]
        )
        self._device_model, obstacle = self._find_device_model(model)
        if not self._loaded and GLOBAL_WEIGHTS in self._loaded_global:
            weights = self._loaded_global.pop(GLOBAL_WEIGHTS)
            target = self._device_model or model
            target.assign(flat.copy_to(weights, model.dtype, flat.device_of(target)))
        row = [
            bool(self._loaded),
            self.is_on_device,
            OUTER_MOMENTUM in self._loaded_global,
            self._earlier_steps,
            flat.checksum(model),
        ]
        rows = comm.allgather_into_array(np.array(row, np.int64))
        have_loaded, are_on_device, have_momentum, earlier_steps, checksums = rows.T
        resumes = self._resumes(have_loaded)
        if self.is_on_device and not are_on_device.all():
            self._device_model = None
            obstacle = "some ranks do not have the model on an accelerator"
        if self._device_model is not None:
            model = self._device_model
            setting = setting._replace(model=model)
        # On a slow link, one broadcast of the model may take as long as hundreds of rounds.
        if (checksums != checksums[0]).any() and not resumes:
            self._share_weights(model, previous)
        if isinstance(model, ParameterAccess):
            model.broadcast_frozen(comm)
        trains = trains or previous is not None
        if not (resumes or comm.allgather_into_array(np.array([trains], np.int8)).any()):
            return None
        if isinstance(comm, BaseCommunicator):
            # Start the communication thread now: it may be needed at shutdown, when Python 3.12 can
            # no longer start threads.
            comm.submit(lambda: None).wait()
        runner = self.strategy.begin(setting)
        if obstacle:
            name = self.strategy.name
            warn_once(comm.rank, f"strategy {name!r} copies the model through the host: {obstacle}")
        if self._group.is_elastic:
            runner.take_over(previous)
        if self._loaded:
            runner.load_state_dict(self._loaded)
        if isinstance(runner, GlobalModelRunner):
            runner.saves_global_state = self._saves_global_state
            if resumes:
                self._check_global_state(runner)
            else:
                runner.continue_after(int(earlier_steps.max()))
        self._apply_global_state(runner)
        if isinstance(runner, GlobalModelRunner) and have_momentum.any() and not resumes:
            # New ranks have none, and a script may load the optimizer on one rank only.
            velocity = runner.global_state().get(OUTER_MOMENTUM)
            if velocity is not None:
                velocity[:] = comm.broadcast(velocity, int(have_momentum.argmax()))
        self._loaded = {}
        if resumes and self.finished:
            self._runner = runner
            self._begin_period(model)
            return self._runner or self._start(model, trains, None)
        return runner

    def _check_global_state(self, runner: GlobalModelRunner) -> None:
        """Check that a run that resumes in the middle of a training period has its global model.

        Raises:
            OptionError: The per-rank state was loaded without the optimizer's state.
        """
        is_needed = GLOBAL_WEIGHTS in runner.global_state() and not self.finished
        if is_needed and GLOBAL_WEIGHTS not in {*self._loaded, *self._loaded_global}:
            raise OptionError(
                f"the per-rank state of strategy {self.strategy.name!r} was loaded without its "
                "global model, which optimizer.state_dict() holds; load that of the same step, too"
            )

    def _find_device_model(self, model: Model) -> tuple[Model | None, str]:
        """Return a view of the model on its accelerator, or the reason why there is none.

        The reason is empty for a model on the host.
        """
        if not isinstance(model, AcceleratorModel) or not model.uses_accelerator:
            return None, ""
        if not flat.runs_on_devices(self.strategy):
            return None, (
                "it works on NumPy arrays (allreduce, local_sgd, post_local, diloco, sparseloco, "
                "fedavg and easgd stay on the device)"
            )
        try:
            return model.on_device(self._group.comm, self._policy), ""
        except UnsupportedError as error:
            return None, str(error)

    def _share_weights(self, model: Model, previous: StrategyRunner | None) -> None:
        """Give all ranks the global model: their average if they differ, else rank 0's weights."""
        comm = self._group.comm
        # Runners on a device define no `common_part`, so they restart from rank 0's weights.
        if self._group.is_elastic and not self.is_on_device:
            part = None if previous is None else previous.common_part()
            values, weight = (model.weights(), 0.0) if part is None else (part, 1.0)
            average = mean_of_ranks(self._group, self._label, values * weight, weight)
            if average is not None:
                model.assign(average)
                return
        model.assign(comm.broadcast(model.weights(), 0))

    def _resumes(self, loaded: Array) -> bool:
        """Return whether all ranks have loaded a state, and with it their own weights.

        Args:
            loaded: For each rank, whether it has loaded one.

        Raises:
            MismatchError: Only some ranks have. Raised on every rank.
        """
        if loaded.min() != loaded.max():
            present, missing = (list_ranks(np.flatnonzero(loaded == n).tolist()) for n in (1, 0))
            raise MismatchError(
                f"the state of strategy {self.strategy.name!r} was loaded on {present}, "
                f"and not on {missing}; load it on all ranks or on none"
            )
        return bool(loaded.min())

    def finish(self, model: Model) -> Mapping[int, int]:
        """End a training period. Every rank must call it, after any number of steps.

        A rank that finishes early keeps communicating until all have finished. Afterwards all ranks
        have the same weights, and training may continue.

        Returns:
            The ranks that failed in this period, by their numbers in it, mapped to the steps that
            each had taken. ``ShardedSampler.reshard`` redistributes their remaining samples.
        """
        runner = self._get_runner(model, trains=False)
        announced = None
        if runner is not None:
            announced = self._announce_finish()
            runner.finish()
        if self._keeps_weights:
            self._final_checksum = flat.checksum(model)
        if isinstance(runner, GlobalModelRunner):
            self._equalize(self._device_model or model)
        self._unfinished.pop(self._key, None)
        has_trained, self.finished = not self.finished, True
        if announced is not None and (mismatch := announced.wait()) is not None:
            raise mismatch
        if self.after_finish is not None:
            self.after_finish(partial(self._average_of_trained, float(has_trained)))
        return {} if runner is None else runner.lost

    def _average_of_trained(self, weight: float, values: Array) -> Array | None:
        if isinstance(self._runner, SingleRank | None):
            return None
        name = f"{self._label}.statistics.{len(values)}"  # The ranks compare the name.
        return mean_of_ranks(self._group, name, values * weight, weight)

    def _equalize(self, model: Model) -> None:
        """Give all ranks the weights of rank 0, if the script has set others since the last round.

        A round in which no rank has trained leaves the weights as they are.
        """
        comm, own = self._group.comm, np.array([self._final_checksum], np.int64)
        call = CallSignature("average", f"{self._label}.final_weights")
        checksums = self._group.run(call, lambda: comm.allgather_into_array(own))
        if (checksums != checksums[0]).any():
            model.assign(comm.broadcast(model.weights(), 0))
            self._final_checksum = flat.checksum(model)

    def _announce_finish(self) -> Work | None:
        """Agree on ``finish`` in the background, if the runner waits only for messages in it.

        A rank that takes more steps and makes a collective, as ``Checkpointer.step`` does, then
        raises an error instead of hanging. The result of the work is that error, or None.
        """
        group = self._group
        comm = self._group.comm
        is_fixed = not (group.is_elastic or isinstance(comm, FaultTolerant))
        # Asynchronous ranks always finish at different times, and a waiting thread would spin.
        is_needed = self.strategy.messages and self.strategy.repeatable
        if not (is_needed and is_fixed and getattr(comm, "threaded", False)):
            return None

        def agree() -> Exception | None:
            mismatch = None
            while True:  # After its error, the other rank finishes too, at the latest at shutdown.
                try:
                    group.agree(CallSignature("average", "finish"))
                    return mismatch
                except (MismatchError, UnsupportedError) as error:
                    mismatch = error

        return comm.submit(agree)

    def traffic(self) -> Traffic:
        """Return the steps taken, the bytes sent and the seconds spent waiting so far."""
        if self._runner is None:
            return self._past
        now = self._runner.traffic()
        return sum_traffic([self._past, now])._replace(steps=self._past.steps + now.steps)

    def global_state(self) -> dict[str, Flat]:
        """Return the arrays that are the same on all ranks, without copying them.

        Between two training periods, the global model is left out: it is the model itself.
        """
        runner = self._runner
        arrays = runner.global_state() if isinstance(runner, GlobalModelRunner) else {}
        running = {key: values for key, values in arrays.items() if key in LASTING_KEYS}
        if self.finished:
            running.pop(GLOBAL_WEIGHTS, None)
        return {**running, **self._loaded_global}

    def take_global_state(self) -> dict[str, Flat]:
        """Return ``global_state()``, and forget the part of it that is waiting for a runner."""
        state, self._loaded_global = self.global_state(), {}
        return state

    def stop(self) -> None:
        """Drop the runner and its round, so that the next step starts from a loaded state."""
        if isinstance(self._runner, GlobalModelRunner):
            self._runner.drop_residuals()  # This waits for a fragment in transit.
        elif isinstance(self._runner, AllReduceRunner):
            self._runner.wait()  # Its buffers are about to be freed.
        self._past, self._runner, self._device_model = self.traffic(), None, None
        self._loaded = {}
        self._loaded_global = {}
        self._has_new_rank_state = False
        self.finished = True
        self._earlier_steps = 0

    def is_current(self, state: Mapping[str, Flat], steps: int) -> bool:
        """Return whether a global state is that of the current round. Equal on all ranks.

        Args:
            state: A result of ``global_state``.
            steps: The result of ``steps_so_far`` when the state was saved.
        """
        # Without a global model, only the step count tells the phase of post-local SGD. It may
        # differ between the ranks after `finish`, so they cannot decide by it then.
        has_phase = isinstance(self.strategy, PostLocal) and GLOBAL_WEIGHTS not in state
        is_other_phase = has_phase and (self.finished or steps != self.steps_so_far())
        return not is_other_phase and are_equal(state, self.global_state())

    def stop_unless_current(self, state: Mapping[str, Flat], steps: int) -> None:
        """Stop the strategy if all ranks have loaded the global state of another round."""
        runner = self._runner
        if self._has_new_rank_state or self._is_outdated:
            return
        if not isinstance(runner, GlobalModelRunner) and type(runner) is not SingleRank:
            return
        if not self.is_current(state, steps):
            self.stop()

    def load_global_state(
        self, state: Mapping[str, Flat], is_outdated: bool = False, steps: int = 0
    ) -> None:
        """Load a result of ``global_state`` just before a step or ``finish``.

        Args:
            is_outdated: Whether the script has set the weights since it loaded this state. Unless
                the ranks resume exactly, they then start from those instead of the global model.
            steps: The result of ``steps_so_far`` when the state was saved, if it is known.
        """
        self._loaded_global.update(state)
        if type(self._runner) is not SingleRank:  # That one has counted some of the steps.
            self._earlier_steps = steps or self._earlier_steps
        if is_outdated and not self._loaded and (self._runner is None or self.finished):
            self._loaded_global.pop(GLOBAL_WEIGHTS, None)

    @property
    def has_servers(self) -> bool:
        """Whether parameter servers hold optimizer state."""
        is_running = not isinstance(self._runner, SingleRank | None)
        return is_running and self.strategy.optimizer is not Place.WORKER

    @property
    def is_elastic(self) -> bool:
        """Whether ranks may be added to the job, or removed from it."""
        return self._group.is_elastic

    @property
    def is_started(self) -> bool:
        """Whether the strategy is running, or will resume from a loaded per-rank state."""
        return self._runner is not None or bool(self._loaded)

    def rank_state(self) -> dict[str, Any]:
        """Return the per-rank state for a checkpoint, besides the weights and the optimizer.

        Every rank must call it after the same step.
        """
        state = self._state_in_place()
        return flat.to_host(state) if self.is_on_device else state

    def rank_snapshot(self) -> Callable[[], dict[str, Any]]:
        """Capture ``rank_state`` on the device; the returned function copies it to the host."""
        state = self._state_in_place()
        if self.is_on_device:
            return lambda: flat.to_host(state)
        copied = copy.deepcopy(state)  # Host runners may keep changing the arrays they return.
        return lambda: copied

    def _state_in_place(self) -> dict[str, Any]:
        state = self._loaded
        if self._runner is not None:  # New ranks take no part in an old runner's collectives.
            state = {} if self._is_outdated else self._runner.state_dict()
        return {
            "strategy": self._description,
            "finished": self.finished,
            "checksum": self._final_checksum if self.finished else None,
            "replica": state,
            "started": self._runner is not None or bool(state),
        }

    def resumes_exactly(self, saved: Mapping[str, Any]) -> bool:
        """Return whether a per-rank state was saved with this world size and these options."""
        return not self._is_outdated and saved_strategy(saved) == self._description

    @property
    def has_new_rank_state(self) -> bool:
        """Whether a matching per-rank state was loaded since the last step."""
        return self._has_new_rank_state

    def load_rank_states(self, states: Sequence[Mapping[str, Any]], rank: int, size: int) -> None:
        """Load per-rank state, if the world size and the strategy are unchanged.

        Otherwise the strategy restarts from its global model, or from the weights of rank 0 if it
        has none, and logs a warning.

        Raises:
            OptionError: The strategy would have to restart, but has messages under way or servers.
        """
        self._loaded = {}
        if not states or self._is_outdated:  # An outdated strategy restarts anyway.
            return
        saved = states[rank if len(states) == size else 0]
        if saved_strategy(saved):
            saved = migrate(saved, self.strategy)
        given = saved_strategy(saved) or "all-reduced gradients"
        if self.resumes_exactly(saved):
            # A rollback may return to before the first step.
            if not saved["started"] or type(self._runner) is SingleRank:
                self.stop()
            self.finished, self._final_checksum = bool(saved["finished"]), saved["checksum"]
            self._has_new_rank_state = True
            if self._runner is None:
                self._loaded = saved["replica"]
            elif saved["replica"]:
                self._runner.load_state_dict(saved["replica"])
            return
        mismatch = f"the checkpoint was saved with {given}, and this is {self._description}"
        if not isinstance(self._runner, GlobalModelRunner | AllReduceRunner | SingleRank | None):
            raise OptionError(f"{mismatch}; load it before the first step")
        self.stop()  # A rollback may return to the checkpoint of a run on another world size.
        own = saved["replica"] if saved_strategy(saved) else {}
        # With `saves_global_state`, each rank has saved the global state.
        keys = [OUTER_MOMENTUM] if saved.get("finished") else [GLOBAL_WEIGHTS, OUTER_MOMENTUM]
        if "meetings" in own:
            self._loaded_global.update({key: own[key] for key in keys if key in own})
            self._earlier_steps = int(own["steps"]) + int(own["earlier"])
        if self._group.comm.rank == 0:
            log.warning(
                "%s. The strategy restarts from %s; updates that were not sent yet are lost%s",
                mismatch,
                "the global model" if "meetings" in own else "the weights of rank 0",
                ", as is the optimizer state of the servers" if "shards" in own else "",
            )


class SingleRank(StrategyRunner):
    """The runner of any strategy on a single rank, which only takes plain optimizer steps."""

    def __init__(self, setting: Setting):
        self._model = setting.model
        self._steps = 0

    def step(self, samples: float) -> StepResult:
        """Take a plain optimizer step."""
        self._model.apply()
        self._steps += 1
        return StepResult(True, self._steps, 0, 0, 0.0)

    def finish(self) -> None:
        """Do nothing, because there are no other ranks to synchronize with."""

    def traffic(self) -> Traffic:
        return Traffic(self._steps, 0, 0.0)


class NewRank(SingleRank):
    """The runner with which a new rank warms up until a running job admits it."""

    def __init__(self, setting: Setting):
        super().__init__(setting)
        self._group = setting.group

    def step(self, samples: float) -> StepResult:
        """Take a plain optimizer step.

        Raises:
            UnsupportedError: The rank has taken so many steps that the script is evidently training
                without the state of the other ranks.
        """
        self._group.confirm(True)
        return super().step(samples)


def are_equal(one: Mapping[str, Flat], other: Mapping[str, Flat]) -> bool:
    """Return whether two global states are equal, wherever their arrays are."""
    return one.keys() == other.keys() and all(
        np.array_equal(flat.to_host(one[key]), flat.to_host(other[key])) for key in one
    )


def saved_strategy(state: Mapping[str, Any]) -> str | None:
    """Return the strategy description in a rank's saved state, or None for plain all-reduce."""
    found = state.get("strategy")  # A parameter may also have this name, with a dict state.
    return found if isinstance(found, str) else None


def resumes_from_strategy(states: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether a checkpoint that plain all-reduce loads was saved with a strategy.

    If so, the ranks' weights are equal after ``finish``, but their optimizer states are not.

    Raises:
        OptionError: The checkpoint was saved before ``finish``.
    """
    for state in states:
        if (found := saved_strategy(state)) is not None and not state["finished"]:
            raise OptionError(
                f"the checkpoint was saved with {found}, under which the ranks have different "
                "weights until optimizer.finish(), but this optimizer needs equal ones; resume "
                "with the same strategy, or from a checkpoint that was saved after finish()"
            )
    return any(map(saved_strategy, states))


def refuse_sample_counts(number: float) -> NoReturn:
    """Reject ``count_samples`` for plain all-reduce, which weights all ranks equally.

    Raises:
        OptionError: Always.
    """
    raise OptionError(
        f"count_samples({number:g}): strategy='allreduce' reduces gradients during backward, "
        "and gives all ranks the same weight; use strategy='allreduce:weighted=true'"
    )


def _refuse_harmful(strategy: Strategy, optimizer: Sequence[str]) -> None:
    """Reject the settings that have lost to one rank alone in ``benchmarks/equal_loss.py``.

    Args:
        optimizer: The names of the optimizer's class and its base classes.
    """
    if isinstance(strategy, AsyncLock) and strategy.p <= 0.5 and not strategy.unchecked:
        raise OptionError(
            f"strategy 'async_lock' with p={strategy.p:g} drops at least half of the gradients, "
            "and reaches a worse loss than one rank alone; use 'parameter_server:mode=async' or "
            f"'downpour'. To use it anyway, write 'async_lock:p={strategy.p:g},unchecked=true'"
        )
    if not isinstance(strategy, AllReduce) or not strategy.delayed or strategy.unchecked:
        return
    if family_of(optimizer) == "adaptive":
        raise OptionError(
            f"strategy 'allreduce:delayed=1' applies stale gradients, with which {optimizer[0]} "
            "reaches a worse loss than on one rank alone; use 'allreduce', or 'diloco' on a slow "
            "network. To use it anyway, write 'allreduce:delayed=1,unchecked=true'"
        )


def check_compression(strategy: Strategy, policy: Policy) -> None:
    """Reject compression with which a strategy that averages weight updates cannot converge.

    Raises:
        OptionError: The compression does not suit weight updates.
        UnsupportedError: The strategy's own compression is not available.
    """
    if isinstance(strategy, SparseLoCo):
        if policy.rules or policy.auto is not None:
            raise OptionError(
                "strategy 'sparseloco' compresses its updates itself; remove compression=, and "
                "set its options density and bits instead"
            )
        strategy.policy()
    if strategy.travels is not Travels.DELTA or strategy.messages:
        return
    if flat.runs_on_devices(strategy):
        check_policy(policy)
    check_error_feedback(policy)
    for rule in policy.rules if policy.checked else ():
        if not rule.scheme.compressor.keeps_scale:
            raise OptionError(
                f"compression={rule.scheme.name!r} sends signs without a scale, and strategy "
                f"{strategy.name!r} sends weight updates, so every weight would move by 1 in each "
                "round; use 'onebit', whose signs have a scale"
            )


def check_allreduce_options(strategy: Strategy, options: GradientOptions) -> None:
    """Reject the options of ``DistributedOptimizer`` that only plain all-reduce supports.

    Raises:
        OptionError: Such an option is set.
    """
    given = {
        "op": options.op is not Op.AVERAGE and options.op.value,
        "gradient_predivide_factor": options.predivide != 1 and options.predivide,
        "groups": options.groups,
    }
    for name, value in given.items():
        if value:
            raise OptionError(
                f"{name}={value} is supported only with strategy='allreduce'; remove it to use "
                f"strategy={strategy.name!r}"
            )
