"""The strategy of one optimizer, from its first step to its finish and through checkpoints.

The adapters of all frameworks share this.
"""

import copy
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NoReturn

import numpy as np

from hpc_dl.comm import Op
from hpc_dl.comm.base import BaseCommunicator, warn_once
from hpc_dl.comm.elastic.communicator import stays_alone
from hpc_dl.comm.protocol import Array, FaultTolerant
from hpc_dl.compress import Policy
from hpc_dl.errors import MismatchError, OptionError, UnsupportedError
from hpc_dl.strategies import flat
from hpc_dl.strategies.allreduce import AllReduceRunner, OverlappedAverage
from hpc_dl.strategies.average import mean_of_ranks
from hpc_dl.strategies.base import Model, Place, Setting, StepResult, Strategy, StrategyRunner
from hpc_dl.strategies.flat import AcceleratorModel, Flat
from hpc_dl.sync import Traffic
from hpc_dl.sync.chunks import Chunks
from hpc_dl.sync.options import GradientOptions
from hpc_dl.sync.parameters import ParameterSpec, check_parameters
from hpc_dl.sync.traffic import sum_traffic
from hpc_dl.world import Group, ProcessSet, current

log = logging.getLogger("hpc_dl.strategies")


class StrategySession:
    """Begins a strategy with the first step, and finishes it at shutdown if the script does not."""

    def __init__(self, strategy: Strategy, policy: Policy, process_set: ProcessSet, label: str):
        """Prepare; all ranks of ``process_set`` call this alike.

        Args:
            policy: how messages are compressed.
            label: names the adapter, in error messages.

        Raises:
            OptionError: a number of ranks that the strategy does not go with.
        """
        if not process_set.included():
            raise OptionError(
                f"strategy={strategy.name!r} on a rank outside of {process_set}; wrap the "
                "optimizer on the ranks of the set only"
            )
        self.strategy = strategy
        self.last_result = StepResult(True, 0, 0, 0, 0.0)
        self._process_set, self._adapter = process_set, label
        self._group: Group = process_set.group()
        strategy.check(self._group.comm.size)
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
        """The traffic of the sessions before ``restart``."""
        self._loaded: dict[str, Any] = {}
        """The loaded state from which the first step continues; empty: there is none."""

    @property
    def _description(self) -> str:
        """What the description in a checkpoint must be equal to, to continue from its state."""
        comm, compression = self._group.comm, self._policy.describe() or "none"
        on_servers = self.strategy.optimizer is not Place.WORKER
        servers = ", servers of its own" if on_servers and isinstance(comm, FaultTolerant) else ""
        return f"{self.strategy} on {comm.size} rank(s), compression {compression}{servers}"

    def count_samples(self, number: float) -> None:
        """Set the number of samples behind the gradient, for this and later steps."""
        if not number > 0:
            raise OptionError(f"count_samples({number}); give a number above 0")
        self._samples = float(number)

    @property
    def _overlapped(self) -> OverlappedAverage | None:
        return self._runner.overlapped if isinstance(self._runner, AllReduceRunner) else None

    @property
    def chunks(self) -> Chunks | None:
        """The parameters of each call of ``add_chunk``; None: only steps take gradients."""
        return None if self._overlapped is None else self._overlapped.chunks

    @property
    def is_on_device(self) -> bool:
        """Whether the running strategy takes device tensors instead of NumPy arrays."""
        return self._device_model is not None

    def add_chunk(self, number: int, gradients: Sequence[Flat | None]) -> None:
        """Offer gradients of the next step during backward, in the order of ``chunks``.

        The arrays must stay as they are until that step.
        """
        early = None if self._overlapped is None else self._overlapped.begin(self._samples)
        if early is not None:
            early.add(number, gradients)

    def step(self, model: Model, is_final: bool = False, overflowed: bool = False) -> StepResult:
        """Take one step with the gradient that ``model`` has.

        Args:
            is_final: ``add_chunk`` has got all of it, as it is now.
            overflowed: loss scaling has dropped this rank's gradient. The step counts all the
                same, so that the ranks stay in lockstep.
        """
        runner = self._get_runner(model, trains=True)
        assert runner is not None
        if self._overlapped is not None:
            self._overlapped.is_final = is_final
        self.finish_at_shutdown(model)
        self.finished = False
        has_no_weight = overflowed and isinstance(runner, AllReduceRunner)
        self.last_result = runner.step(0.0 if has_no_weight else self._samples)
        return self.last_result

    def finish_at_shutdown(self, model: Model) -> None:
        """Finish also if the script ends without ``finish``: other ranks may still train."""
        self._unfinished.setdefault(self._key, lambda: self.finish(model))

    def restart(self, model: Model) -> "StrategySession":
        """End a training period, and return the session of the next one, with other parameters.

        All ranks call this alike.

        Args:
            model: has the parameters of the period that ends.

        Raises:
            OptionError: servers have the optimizer's state, which would be lost.
        """
        if self._runner is None:
            return self
        if self.strategy.optimizer is not Place.WORKER and self._group.comm.size > 1:
            raise OptionError(
                "layers were frozen, thawed or converted since the first step, and the servers of "
                f"strategy {self.strategy.name!r} have the optimizer's state of those before: call "
                "optimizer.finish() before that, and wrap a new optimizer after it"
            )
        self.finish(model)
        other = StrategySession(self.strategy, self._policy, self._process_set, self._adapter)
        other._samples, other._past = self._samples, self.traffic()
        return other

    def _get_runner(self, model: Model, trains: bool) -> StrategyRunner | None:
        """Return this rank's part in the strategy, which all ranks begin together.

        Args:
            trains: this rank is about to take a step.

        Returns:
            None: no rank trains, and there is no state to continue from.
        """
        previous = None
        if self._is_outdated:  # Those that have joined begin, and so do all.
            previous = self._runner
            self._past, self._runner, self._loaded = self.traffic(), None, {}
            self._generation = self._group.generation
        if self._runner is None:
            self._unfinished.pop(self._key, None)  # If it cannot begin, it cannot finish.
            self._runner = self._start(model, trains, previous)
        return self._runner

    @property
    def _is_outdated(self) -> bool:
        """Whether ranks have joined since the strategy has begun."""
        return self._group.generation != self._generation

    def _start(
        self, model: Model, trains: bool, previous: StrategyRunner | None
    ) -> StrategyRunner | None:
        """Give all ranks the same weights, unless they continue from a state, and begin.

        Args:
            previous: this rank's part until others have joined.
        """
        comm = self._group.comm
        setting = Setting(model, self._group, self._policy, self._label)
        if self._group.is_elastic and not self.strategy.elastic:
            raise UnsupportedError(
                f"strategy {self.strategy.name!r} in an elastic job: it cannot go on without lost "
                "ranks. Use another one, such as gossip:kind=adpsgd, or leave out --elastic"
            )
        if stays_alone(comm):
            return SingleRank(setting)
        if self._group.is_new and self.strategy.messages:
            return NewRank(setting)
        dtype = np.dtype(model.dtype).name
        check_parameters(
            self._group, [ParameterSpec(s.name, s.shape, dtype) for s in model.unit[0]]
        )
        self._device_model, obstacle = self._find_device_model(model)
        flags = np.array([bool(self._loaded), self.is_on_device], np.int8)
        have_loaded, are_on_device = comm.allgather_into_array(flags).T
        resumes = self._resumes(have_loaded)
        if self.is_on_device and not are_on_device.all():
            self._device_model, obstacle = (
                None,
                "some ranks do not have the model on an accelerator",
            )
        if self._device_model is not None:
            model = self._device_model
            setting = setting._replace(model=model)
        if not resumes:
            self._share_weights(model, previous)
        trains = trains or previous is not None
        if not (resumes or comm.allgather_into_array(np.array([trains], np.int8)).any()):
            return None
        if isinstance(comm, BaseCommunicator):
            # Starts its thread, which may be needed at shutdown, when Python 3.12 cannot start any.
            comm.submit(lambda: None).wait()
        runner = self.strategy.begin(setting)
        if obstacle:
            name = self.strategy.name
            warn_once(comm.rank, f"strategy {name!r} copies the model through the host: {obstacle}")
        if self._group.is_elastic:
            runner.take_over(previous)
        if self._loaded:
            runner.load_state_dict(self._loaded)
            self._loaded = {}
        return runner

    def _find_device_model(self, model: Model) -> tuple[Model | None, str]:
        """Return a view of the model on its accelerator, or the reason why there is none.

        The reason is empty for a model on the host.
        """
        if not isinstance(model, AcceleratorModel) or not model.uses_accelerator:
            return None, ""
        if not flat.runs_on_devices(self.strategy):
            return None, (
                "it works on NumPy arrays (allreduce, local_sgd, post_local, diloco, fedavg and "
                "easgd stay on the device)"
            )
        try:
            return model.on_device(self._group.comm, self._policy), ""
        except UnsupportedError as error:
            return None, str(error)

    def _share_weights(self, model: Model, previous: StrategyRunner | None) -> None:
        """Give all ranks the common model: the weights of rank 0, or the average if they differ."""
        comm = self._group.comm
        # Runners on a device have no common part: they begin with the weights of rank 0.
        if self._group.is_elastic and not self.is_on_device:
            part = None if previous is None else previous.common_part()
            values, weight = (model.weights(), 0.0) if part is None else (part, 1.0)
            average = mean_of_ranks(self._group, self._label, values * weight, weight)
            if average is not None:
                model.assign(average)
                return
        model.assign(comm.broadcast(model.weights(), 0))

    def _resumes(self, loaded: Array) -> bool:
        """Return whether all ranks have loaded a state, and with it weights of their own.

        Args:
            loaded: for each rank, whether it has.

        Raises:
            MismatchError: only some have; raised on all ranks.
        """
        if loaded.min() != loaded.max():
            present, missing = (
                ", ".join(map(str, np.flatnonzero(loaded == n).tolist())) for n in (1, 0)
            )
            raise MismatchError(
                f"the state of strategy {self.strategy.name!r} was loaded on rank(s) {present}, "
                f"and not on {missing}; load each rank's own on all ranks, or none"
            )
        return bool(loaded.min())

    def finish(self, model: Model) -> Mapping[int, int]:
        """End a training period: all ranks call it, after any number of steps each, or none.

        A rank that calls it early goes on communicating until all have. Afterwards all ranks have
        the same weights, and may go on to train.

        Returns:
            The ranks lost in this period, by their numbers in it, and the steps that each had
            taken: ``ShardedSampler.reshard`` deals out the rest of their samples.
        """
        runner = self._get_runner(model, trains=False)
        if runner is not None:
            runner.finish()
        self._unfinished.pop(self._key, None)
        self.finished = True
        return {} if runner is None else runner.lost

    def traffic(self) -> Traffic:
        """Return steps, bytes sent and seconds waited so far."""
        if self._runner is None:
            return self._past
        now = self._runner.traffic()
        return sum_traffic([self._past, now])._replace(steps=self._past.steps + now.steps)

    def rank_state(self) -> dict[str, Any]:
        """Return what a checkpoint saves of this rank beside its weights and optimizer.

        All ranks call this after the same step.
        """
        state = self._state_in_place()
        return flat.to_host(state) if self.is_on_device else state

    def rank_snapshot(self) -> Callable[[], dict[str, Any]]:
        """Capture ``rank_state`` on the device; the returned function copies it to the host."""
        state = self._state_in_place()
        if self.is_on_device:
            return lambda: flat.to_host(state)
        copied = copy.deepcopy(state)  # Other runners may return arrays that they go on changing.
        return lambda: copied

    def _state_in_place(self) -> dict[str, Any]:
        state = self._loaded
        if self._runner is not None:  # Those that have just joined have no part in its collectives.
            state = {} if self._is_outdated else self._runner.state_dict()
        return {"strategy": self._description, "finished": self.finished, "replica": state}

    def load_rank_states(self, states: Sequence[Mapping[str, Any]], rank: int, size: int) -> None:
        """Continue from the states of all ranks, if they were as many, with the same strategy.

        Otherwise the strategy begins anew with the weights of rank 0, and logs a warning.

        Raises:
            OptionError: it would have to begin anew, and has begun already.
        """
        self._loaded = {}
        if not states or self._is_outdated:  # An outdated one begins anew in any case.
            return
        saved = states[rank if len(states) == size else 0]
        given = saved_strategy(saved) or "all-reduced gradients"
        if given == self._description:
            self.finished = bool(saved["finished"])
            if self._runner is None:
                self._loaded = saved["replica"]
            elif saved["replica"]:
                self._runner.load_state_dict(saved["replica"])
            return
        mismatch = f"the checkpoint is of {given}, and this is {self._description}"
        if self._runner is not None:
            raise OptionError(f"{mismatch}; load it before the first step")
        if self._group.comm.rank == 0:
            log.warning(
                "%s. It begins anew with the weights of rank 0; what the others had not sent yet "
                "is lost",
                mismatch,
            )


class SingleRank(StrategyRunner):
    """Takes the optimizer's own steps, where a strategy has one rank only."""

    def __init__(self, setting: Setting):
        self._model, self._steps = setting.model, 0

    def step(self, samples: float) -> StepResult:
        """Take the optimizer's own step."""
        self._model.apply()
        self._steps += 1
        return StepResult(True, self._steps, 0, 0, 0.0)

    def finish(self) -> None:
        """Do nothing: there are no other ranks."""

    def traffic(self) -> Traffic:
        return Traffic(self._steps, 0, 0.0)


class NewRank(SingleRank):
    """Lets a rank prepare its training until a running job takes it in."""

    def __init__(self, setting: Setting):
        super().__init__(setting)
        self._group = setting.group

    def step(self, samples: float) -> StepResult:
        """Take the optimizer's own step.

        Raises:
            UnsupportedError: so many that the script trains without the state of the others.
        """
        self._group.confirm(True)
        return super().step(samples)


def saved_strategy(state: Mapping[str, Any]) -> str | None:
    """Return the description of the strategy in a rank's state; None: plain all-reduce."""
    found = state.get("strategy")  # A parameter may have this name, too, and a dict as its state.
    return found if isinstance(found, str) else None


def resumes_from_strategy(states: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether a checkpoint for all-reduced gradients was saved with another strategy.

    Then the ranks' weights are equal after ``finish``, but the states of their optimizers are not.

    Raises:
        OptionError: the strategy was not finished.
    """
    for state in states:
        if (found := saved_strategy(state)) is not None and not state["finished"]:
            raise OptionError(
                f"the checkpoint is of {found}, with which each rank has weights of its own until "
                "optimizer.finish(), and this optimizer needs equal ones; go on with the same "
                "strategy, or from a checkpoint that was saved after finish()"
            )
    return any(map(saved_strategy, states))


def refuse_sample_counts(number: float) -> NoReturn:
    """Refuse ``count_samples`` where gradients are reduced during backward.

    Raises:
        OptionError: names the strategy that weights gradients by samples.
    """
    raise OptionError(
        f"count_samples({number:g}): strategy='allreduce' reduces gradients during backward, "
        "and gives all ranks the same weight; use strategy='allreduce:weighted=true'"
    )


def check_allreduce_options(strategy: Strategy, options: GradientOptions) -> None:
    """Refuse options of ``DistributedOptimizer`` that only an all-reduce of gradients has.

    Raises:
        OptionError: names the option.
    """
    given = {
        "op": options.op is not Op.AVERAGE and options.op.value,
        "gradient_predivide_factor": options.predivide != 1 and options.predivide,
        "groups": options.groups,
    }
    for name, value in given.items():
        if value:
            raise OptionError(
                f"{name}={value} goes with strategy='allreduce'; leave it out with "
                f"strategy={strategy.name!r}"
            )
