"""What the weights must be, computed in one process without hpc_dl.

``OneModel`` is plain torch on the global batch. ``Replicas`` has a model for each rank, and follows
the rules of ``docs/reference/strategies.md``.
"""

import copy
from dataclasses import dataclass, field, replace
from typing import Any

import torch

from . import training_problem as problem
from .training_problem import Batch, Model, Options

Weights = dict[str, torch.Tensor]


class Learner:
    """A model with its optimizer and scheduler."""

    def __init__(self, model: Model, options: Options):
        self.model, self.optimizer = model, problem.make_optimizer(model, options)
        self.scheduler = problem.make_scheduler(self.optimizer, options)

    def step(self) -> None:
        self.optimizer.step()
        if self.scheduler is not None:
            self.scheduler.step()

    def state(self) -> list[Any]:
        return copy.deepcopy([part.state_dict() for part in self._parts()])

    def load(self, state: list[Any]) -> None:
        for part, own in zip(self._parts(), copy.deepcopy(state), strict=True):
            part.load_state_dict(own)

    def _parts(self) -> list[Any]:
        return [x for x in (self.model, self.optimizer, self.scheduler) if x is not None]


class OneModel:
    """A stage in which the ranks average their gradients, and so act as one model."""

    def __init__(self, models: list[Model], options: Options):
        self.models, self.options = models, options
        self.learners = [Learner(models[0], options)]
        self._zeroed: list[torch.Tensor] = []

    def weights(self, rank: int) -> Weights:
        return self.models[0].state_dict()

    def zero_grad(self, owner: str, set_to_none: bool) -> None:
        self.models[0].zero_grad(set_to_none)
        if owner == "optimizer":
            self._zeroed = [p for p in self.models[0].parameters() if p.grad is not None]
        elif self.options.shard is not None and len(self.models) > 1:
            # As documented, only a sharded optimizer's own zero_grad() takes its zeros back.
            for p in self._zeroed:
                p.grad = torch.zeros_like(p)

    def backward(self, batch: Batch) -> None:
        rows = [batch.rows(rank, self.options) for rank in range(len(self.models))]
        for rank, own in enumerate(rows):
            self.models[0].backward(batch, rank, self.options, scale=own / sum(rows))

    def clip(self, synchronize: bool) -> None:
        torch.nn.utils.clip_grad_norm_(self.models[0].parameters(), problem.MAX_NORM)

    def step(self) -> None:
        self.learners[0].step()
        self._zeroed = []

    def finish(self) -> None:
        """Give all models the weights, for a later stage that may have replicas."""
        for model in self.models[1:]:
            model.load_state_dict(self.weights(0))

    def state_dicts(self) -> Any:
        return self.learners[0].state()

    def load_state_dicts(self, saved: Any) -> None:
        self.learners[0].load(saved)

    checkpoint, restore = state_dicts, load_state_dicts


@dataclass
class Rounds:
    """The state of a strategy, besides the ranks' models and optimizers."""

    #: The parameters that the current training period trains; None after ``finish``.
    trained: set[str] | None = None
    #: The trained parameters after the last round; empty unless the ranks take local steps.
    global_weights: Weights = field(default_factory=dict)
    outer_momentum: Weights = field(default_factory=dict)
    #: For each local step of this round, the number of samples on each rank.
    samples: list[list[int]] = field(default_factory=list)
    all_steps: int = 0
    #: The weights that were loaded with a global model, from which the next step restarts.
    loaded_weights: Weights | None = None


class Replicas:
    """A stage with a strategy, in which each rank has its own gradients, weights and optimizer."""

    def __init__(self, models: list[Model], options: Options):
        self.models, self.options = models, options
        self.learners = [Learner(model, options) for model in models]
        self.rounds = Rounds()
        self._counts = [1] * len(models)
        """The latest argument of ``count_samples`` on each rank."""

    def weights(self, rank: int) -> Weights:
        return self.models[rank].state_dict()

    def zero_grad(self, owner: str, set_to_none: bool) -> None:
        for model in self.models:
            model.zero_grad(set_to_none)

    def backward(self, batch: Batch) -> None:
        for rank, model in enumerate(self.models):
            if self.options.uneven:
                self._counts[rank] = batch.rows(rank, self.options)
            model.backward(batch, rank, self.options)

    def clip(self, synchronize: bool) -> None:
        for model in self.models:
            torch.nn.utils.clip_grad_norm_(model.parameters(), problem.MAX_NORM)

    def step(self) -> None:
        rounds = self.rounds
        self._begin_period()
        for model in self.models:
            for p in model.parameters():
                if not p.requires_grad and len(self.models) > 1:
                    p.grad = None
        if not self._is_local():
            self._average_gradients()
        for learner in self.learners:
            learner.step()
        if self._is_local():
            rounds.samples.append(list(self._counts))
            if len(rounds.samples) == self.options.every:
                self._run_round()
        rounds.all_steps += 1
        if not rounds.global_weights:
            self._adopt_weights()  # Post-local SGD may have become local.

    def finish(self) -> None:
        self._begin_period()
        self._end_period()

    # --- periods and rounds -------------------------------------------------------------

    def _is_local(self) -> bool:
        """Return whether the ranks average their weights now, rather than their gradients."""
        strategy = self.options.strategy
        if len(self.models) == 1:
            return strategy == "diloco"
        if strategy == "post_local":
            return self.rounds.all_steps >= problem.POST_LOCAL_START
        return strategy != "weighted"

    def _begin_period(self) -> None:
        """Begin a period if none is running, or if layers have been frozen or unfrozen."""
        rounds = self.rounds
        trained = {name for name, p in self.models[0].named_parameters() if p.requires_grad}
        if rounds.loaded_weights is not None and _are_equal(rounds.loaded_weights, self.weights(0)):
            self._assign({n: x for n, x in rounds.global_weights.items() if n in trained})
        rounds.loaded_weights = None
        if rounds.trained == trained:
            return
        if rounds.trained is not None:
            self._end_period()
        rounds.trained = trained
        rounds.outer_momentum = {n: x for n, x in rounds.outer_momentum.items() if n in trained}
        self._adopt_weights()

    def _end_period(self) -> None:
        self._run_round()
        self.rounds.trained, self.rounds.global_weights = None, {}

    def _adopt_weights(self) -> None:
        names = self.rounds.trained if self._is_local() else ()
        self.rounds.global_weights = {name: self.weights(0)[name].clone() for name in names}

    def _average_gradients(self) -> None:
        for name in self.rounds.trained:
            parameters = [model.get_parameter(name) for model in self.models]
            if any(p.grad is not None for p in parameters):
                gradients = [torch.zeros_like(p) if p.grad is None else p.grad for p in parameters]
                average = _average(gradients, self._counts)
                for p in parameters:
                    p.grad = average.clone()

    def _run_round(self) -> None:
        rounds = self.rounds
        if rounds.samples:
            samples = [sum(of_rank) for of_rank in zip(*rounds.samples, strict=True)]
            for name, start in rounds.global_weights.items():
                weights = [self.weights(rank)[name] for rank in range(len(self.models))]
                start += self._outer_step(name, _average(weights, samples) - start)
        else:
            self._adopt_weights_of(rounds.global_weights)
        self._assign(rounds.global_weights)
        rounds.samples = []

    def _adopt_weights_of(self, global_weights: Weights) -> None:
        """Keep weights that the script has loaded since the last round."""
        for name, values in global_weights.items():
            values.copy_(self.weights(0)[name])

    def _outer_step(self, name: str, update: torch.Tensor) -> torch.Tensor:
        """Return DiLoCo's Nesterov step, in which a short round has its share of the momentum."""
        if self.options.strategy != "diloco":
            return update
        share, momenta = len(self.rounds.samples) / self.options.every, self.rounds.outer_momentum
        decay = 1 - share + share * problem.OUTER_MOMENTUM
        momenta[name] = decay * momenta.get(name, 0.0) + update
        return problem.OUTER_LR * (update + share * problem.OUTER_MOMENTUM * momenta[name])

    def _assign(self, weights: Weights) -> None:
        for model in self.models:
            model.load_state_dict(weights, strict=False)

    # --- saving and loading -------------------------------------------------------------

    def state_dicts(self) -> Any:
        return self.learners[0].state(), copy.deepcopy(self.rounds)

    def load_state_dicts(self, saved: Any) -> None:
        """Restart from the global state, unless it is that of the current round."""
        state, rounds = copy.deepcopy(saved)
        for learner in self.learners:
            learner.load(state)
        if not self._is_this_round(rounds):
            self._restart(rounds)
            self.rounds.loaded_weights = copy.deepcopy(self.weights(0))

    def _is_this_round(self, saved: Rounds) -> bool:
        own = self.rounds
        return (
            own.trained is not None
            and _are_equal(own.global_weights, saved.global_weights)
            and _are_equal(own.outer_momentum, saved.outer_momentum)
            and (bool(own.global_weights) or own.all_steps == saved.all_steps)
        )

    def _restart(self, saved: Rounds) -> None:
        self.rounds = replace(saved, trained=None, samples=[])

    def checkpoint(self) -> Any:
        return [learner.state() for learner in self.learners], copy.deepcopy(self.rounds)

    def restore(self, saved: Any) -> None:
        """Continue exactly, or on another number of ranks from the global model."""
        states, rounds = copy.deepcopy(saved)
        is_exact = len(states) == len(self.learners)
        if not is_exact:  # Each parameter gets the optimizer state of the lowest rank that has one.
            first, *others = (optimizer["state"] for _, optimizer, *_ in states)
            for other in others:
                first.update({number: x for number, x in other.items() if number not in first})
        for rank, learner in enumerate(self.learners):
            learner.load(states[rank if is_exact else 0])
        self.rounds = rounds
        if not is_exact:
            loaded = rounds.loaded_weights
            if loaded is None or _are_equal(loaded, self.weights(0)):
                self._assign(rounds.global_weights)
            self._restart(replace(rounds, global_weights={}, loaded_weights=None))


def make_stage(models: list[Model], options: Options) -> OneModel | Replicas:
    return (Replicas if options.strategy else OneModel)(models, options)


def _average(tensors: list[torch.Tensor], weights: list[int]) -> torch.Tensor:
    return sum(x * weight for x, weight in zip(tensors, weights, strict=True)) / sum(weights)


def _are_equal(one: Weights, other: Weights) -> bool:
    return one.keys() == other.keys() and all(torch.equal(one[name], other[name]) for name in one)
