"""Wrap the method ``apply`` of a Keras optimizer, so that the ranks train one model.

Keras 3 trains by ``optimizer.apply(gradients, variables)``, from ``fit``, from custom loops and
from other optimizers. The optimizer's class and configuration do not change, so a saved model
loads in plain Keras, too. What an optimizer cannot do on several ranks is an error.
"""

import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import keras

from hpc_dl.errors import OptionError
from hpc_dl.keras.accumulation import Accumulation, AccumulationState, BackwardPasses
from hpc_dl.keras.backend import count_ranks, is_traced, outside_graph, without_autograph
from hpc_dl.keras.checks import check_caller, check_dense, check_layouts, check_momentum
from hpc_dl.keras.collectives import broadcast_variables
from hpc_dl.keras.gradients import GradientCombiner, variable_names
from hpc_dl.keras.onebit import SharedMomentum
from hpc_dl.keras.strategies import StrategySteps
from hpc_dl.keras.zero import JoinedRank, RowAccumulation, ShardedUpdates
from hpc_dl.strategies import StepResult, Strategy
from hpc_dl.strategies.allreduce import AllReduce
from hpc_dl.strategies.session import refuse_sample_counts, resumes_from_strategy
from hpc_dl.sync import state_of_rank
from hpc_dl.sync.bucket_compression import rename_by_position
from hpc_dl.sync.options import Gradient, GradientOptions
from hpc_dl.sync.parameters import LocalVariables
from hpc_dl.sync.residuals import warn_of_unused_state
from hpc_dl.world import ProcessSet, current


class Distribution:
    """Makes one Keras optimizer distributed. It is stored as ``optimizer.distribution``."""

    def __init__(
        self,
        optimizer: Any,
        options: GradientOptions,
        passes: BackwardPasses,
        local: LocalVariables,
        label: str,
        strategy: Strategy,
        sharded: ShardedUpdates | None = None,
    ):
        """Replace ``optimizer.apply``, and add the methods of a distributed optimizer.

        Args:
            sharded: the updates of the optimizer, if the ranks have divided its state.
        """
        check_momentum(optimizer)
        check_layouts()
        self._optimizer, self._options, self._passes = optimizer, options, passes
        self._local, self._label = local, label
        self._own_apply = optimizer.apply
        self._accumulation = Accumulation(passes, options.op)
        self._joined: JoinedRank | None = None
        find_rows = shard = None
        if sharded is not None:
            find_rows, shard = sharded.choose_reduction(optimizer, options), sharded.shard
            group, inner = options.process_set.group(), _inner(optimizer)
            self._joined = JoinedRank(inner, group, label, self.is_local, self._reduce_and_update)
            if shard == "gradients":
                self._accumulation = RowAccumulation(passes, options.op, sharded, group.comm.size)
        self._reduces_each_pass = passes.number == 1 or shard == "gradients"
        self._combiner = combiner = GradientCombiner(optimizer, options, label, find_rows, shard)
        self._caller_is_known = False
        self._strategy = strategy
        self._states_differ = False
        """Whether ranks have loaded optimizer states of their own."""
        self._sharded = sharded
        steps = None
        if strategy != AllReduce():
            steps = StrategySteps(optimizer, strategy, options, self._own_apply)
        self.strategy_steps = steps
        """Takes the steps, unless gradients are all-reduced."""
        # With a strategy, the state of compression is part of rank_state.
        load = combiner.load_compression_state if steps is None else warn_of_unused_state
        attributes = {
            "apply": self.apply,
            "finish": self.finish,
            "count_samples": self.count_samples,
            "receipt": self.receipt,
            "traffic": combiner.traffic if steps is None else steps.session.traffic,
            "report_loss": combiner.report_loss,
            "register_local_var": self._register_local if steps is None else steps.refuse_local,
            "compression_state": combiner.compression_state,
            "load_compression_state": load,
            "rank_state": self.rank_state,
            "load_rank_states": self.load_rank_states,
            "distribution": self,
            "consolidate_state": self.consolidate_state,
            "gather_during_forward": self.gather_during_forward,
            "wait": self.wait,
            **({} if sharded is None else sharded.state_methods(optimizer)),
        }
        for name, value in attributes.items():
            setattr(optimizer, name, value)
        self._added = tuple(attributes)
        current().optimizers.add(self)

    def apply(self, grads: Sequence[Any], trainable_variables: Iterable[Any] | None = None) -> None:
        """Combine gradients over the ranks, then let the optimizer apply them.

        Args:
            grads: tensors or None, one for each variable.
            trainable_variables: by default those the optimizer was built with.

        Raises:
            MismatchError: on all ranks, if they have different variables.
            ReplicaDivergenceError: on all ranks, if the values of their variables differ.
            OptionError: with backward_passes_per_step, other variables than before.
            UnsupportedError: called by a LossScaleOptimizer around this optimizer.
        """
        if not self._caller_is_known or is_traced():
            check_caller(self._optimizer, sys._getframe(1))
            self._caller_is_known = True
        optimizer, gradients = self._optimizer, list(grads)
        if not gradients:
            return
        if trainable_variables is None:
            self._check_gradients(gradients)
            variables = list(optimizer._trainable_variables)
        else:
            variables = list(trainable_variables)
        if self._passes.number > 1 or self._sharded is not None:
            self._build(variables)
        if self._reduces_each_pass:
            self._step(gradients, variables)
        else:
            self._accumulation.add(gradients, variables, lambda sums: self._step(sums, variables))

    def _build(self, variables: Sequence[Any]) -> None:
        if not self._optimizer.built:
            with keras.name_scope(self._optimizer.name):
                self._optimizer.build(variables)

    def watching(self, variables: Sequence[Any]) -> AbstractContextManager[None]:
        """Return a context for a backward pass of torch and its ``apply``, which then overlap."""
        is_reduced = self._reduces_each_pass and self._options.combines
        is_wrapped = self._optimizer.apply != self.apply  # by a script, which may change gradients
        if not (is_reduced and self._optimizer.built) or is_wrapped or self._states_differ:
            return nullcontext()
        if self.strategy_steps is not None:
            return self.strategy_steps.watching(variables)
        if self._sharded is not None:
            self._sharded.prepare(variables)
        named = zip(variable_names(variables), variables, strict=True)
        return self._combiner.watching(
            [Gradient(n, None, v) for n, v in named if v not in self._local]
        )

    def gather_during_forward(self, model: Any) -> None:
        """Overlap the all-gather of updated weights with the next forward pass of ``model``.

        Each layer waits only for its own weights. This has no effect without ``shard``.

        Raises:
            OptionError: The optimizer's variables are not known yet, or another optimizer also
                trains them.
        """
        if self._sharded is not None:
            is_compiled = _inner(getattr(model, "optimizer", None)) is _inner(self._optimizer)
            if not (self._optimizer.built or (is_compiled and model.trainable_variables)):
                raise OptionError(
                    "gather_during_forward(): the optimizer has no variables yet; build the model, "
                    "and compile it with this optimizer or call optimizer.build(variables)"
                )
            self._build(model.trainable_variables)
            self._sharded.gather_during_forward(model)

    def wait(self) -> None:
        """Wait until the variables hold the weights of the last step. Also works in a graph."""
        if self._sharded is not None:
            without_autograph(self._sharded.wait)()

    def discard_step(self) -> None:
        """Forget the gradients of passes since the last step."""
        self._accumulation.load([], 0, 1)

    def finish(self) -> Mapping[int, int]:
        """End a training period. Every rank must call it, after any number of steps.

        Afterwards all ranks have the same weights and may continue training. This has no effect
        with ``strategy="allreduce"``.

        Returns:
            The ranks that failed during the period, with the number of steps that each had taken.

        Raises:
            OptionError: The optimizer has no variables yet.
        """
        return {} if self.strategy_steps is None else self.strategy_steps.finish()

    def consolidate_state(self, to: int = 0) -> None:
        """Gather the whole optimizer state on one rank. Collective: every rank must call it.

        That rank can then save the model, until the next step. This has no effect without
        ``shard``.
        """
        if self._sharded is not None:
            self._sharded.follow_ranks()
            self._sharded.slots.consolidate(to)

    def count_samples(self, number: float) -> None:
        """Set the number of samples behind the next gradients, which is their weight in averages.

        Raises:
            OptionError: ``strategy="allreduce"`` gives all ranks the same weight.
        """
        if self.strategy_steps is None:
            refuse_sample_counts(number)
        self.strategy_steps.session.count_samples(number)

    def receipt(self) -> StepResult | None:
        """Return the strategy's result for the last step, or None with plain all-reduce."""
        return None if self.strategy_steps is None else self.strategy_steps.session.last_result

    def move_to(self, optimizer: Any) -> "Distribution":
        """Stop wrapping this optimizer, and wrap another one with the same options."""
        for name in self._added:
            delattr(self._optimizer, name)
        if self._sharded is not None:
            self._sharded.attach()
        moved = Distribution(
            optimizer,
            self._options,
            self._passes,
            self._local,
            self._label,
            self._strategy,
            self._sharded,
        )
        moved.load_rank_states([self.rank_state()], 0, 1)
        moved._accumulation = self._accumulation
        return moved

    def rank_state(self) -> dict[str, Any]:
        """Return the per-rank state for a checkpoint; the rest is in the optimizer's variables.

        Every rank must call it after the same step.
        """
        steps = self.strategy_steps
        return {
            "variables": variable_names(self.trained),
            "compression": self._combiner.compression_state(),
            "passes": self._accumulation.state()._asdict(),
            **({} if steps is None else steps.session.rank_state()),
        }

    def load_rank_states(self, states: Sequence[dict[str, Any]], rank: int, size: int) -> None:
        """Load per-rank state. If the world size or strategy has changed, the strategy restarts.

        Raises:
            OptionError: The state belongs to other variables (possibly detected in the first step),
                or it was saved before ``finish`` by a strategy that this optimizer does not use, so
                that the ranks had different weights.
        """
        op = self._options.op
        if self.strategy_steps is None:
            self._states_differ = resumes_from_strategy(states)
            if self._states_differ and self._sharded is not None:
                raise OptionError(
                    "the checkpoint is of ranks that had optimizers of their own (strategy=...), "
                    "which cannot be divided (shard='optimizer'); resume without shard, and save "
                    "again after a step"
                )
            compression = state_of_rank([state["compression"] for state in states], rank, size, op)
            if states:
                names = variable_names(self.trained)
                compression = rename_by_position(compression, states[0]["variables"], names)
            self._combiner.load_compression_state(compression)
        else:
            self.strategy_steps.session.load_rank_states(states, rank, size)
        self._accumulation.load([AccumulationState(**x["passes"]) for x in states], rank, size)

    # --- what is the same on all ranks ----------------------------------------------

    @property
    def process_set(self) -> ProcessSet:
        """The ranks that train one model."""
        return self._options.process_set

    @property
    def learning_rate(self) -> Any:
        """The variable with the learning rate; None for a schedule, or where ranks may differ."""
        if not self._options.guard:
            return None
        rate = _inner(self._optimizer)._learning_rate
        return rate if isinstance(rate, keras.Variable) else None

    @property
    def trained(self) -> list[Any]:
        """The variables that the optimizer trains; none before it is built."""
        return list(self._optimizer._trainable_variables) if self._optimizer.built else []

    @property
    def replicated_state(self) -> list[Any]:
        """The optimizer's variables that all ranks have; without those that they have divided."""
        variables = list(self._optimizer.variables)
        if self._sharded is None:
            return variables
        return [v for v in variables if self._sharded.slots.of(v).is_everywhere]

    def _register_local(self, variable: Any) -> None:
        """Let each rank train a variable by itself."""
        if self._sharded is not None and self._optimizer.built:
            raise OptionError(
                f"register_local_var({variable.name}): the ranks have divided the state of this "
                "variable already (shard='optimizer'); name local variables before the optimizer "
                "is built"
            )
        self._local.add(variable)

    def is_local(self, variable: Any) -> bool:
        """Return whether each rank trains this variable by itself."""
        return variable in self._local

    def replicated(self) -> list[tuple[str, Any]]:
        """Return the variables that must be equal after each step; none without a guard."""
        if self.strategy_steps is not None or not self._options.guard:
            return []
        named = zip(variable_names(self.trained), self.trained, strict=True)
        return [(name, v) for name, v in named if not self.is_local(v)]

    # --- one step -------------------------------------------------------------------

    def _step(self, gradients: Sequence[Any], variables: Sequence[Any]) -> None:
        if self.strategy_steps is not None:
            without_autograph(self.strategy_steps.take)(gradients, variables)
            return
        if self._sharded is not None and self._joined is not None:
            without_autograph(self._sharded.begin_step)(variables)
            without_autograph(self._joined.announce)(gradients, variables)
        self._reduce_and_update(gradients, variables)

    def _reduce_and_update(self, gradients: Sequence[Any], variables: Sequence[Any]) -> None:
        if self._states_differ:
            with outside_graph():
                broadcast_variables(self.replicated_state, 0, self._options.process_set)
            self._states_differ = False
        combined = self._combined(gradients, variables)
        if self._sharded is not None and self._reduces_each_pass and self._passes.number > 1:
            rows = self._sharded.own_rows(combined, variables)
            self._accumulation.add(rows, variables, lambda sums: self._update(sums, variables))
        else:
            self._update(combined, variables)

    def _combined(self, gradients: Sequence[Any], variables: Sequence[Any]) -> list[Any]:
        """Return the gradients combined over the ranks; those of local variables as they are."""
        names = variable_names(variables)
        flat = [Gradient(*entry) for entry in zip(names, gradients, variables, strict=True)]
        results = {g.name: g.value for g in flat}
        shared = [g for g in flat if g.source not in self._local]
        if isinstance(self._optimizer, SharedMomentum) and not self._options.sparse_as_dense:
            check_dense(self._optimizer, shared)
        if shared and self._options.combines:
            reduced = without_autograph(self._combiner.combine)(shared)
            results.update(zip([g.name for g in shared], reduced, strict=True))
        elif isinstance(self._optimizer, SharedMomentum):
            self._optimizer.receive_momentum([])  # An earlier world may have had several ranks.
        return [results[name] for name in names]

    def _update(self, combined: Sequence[Any], variables: Sequence[Any]) -> None:
        local = self._local
        gradients = [
            local.scaled(g, count_ranks) if g is not None and v in local else g
            for g, v in zip(combined, variables, strict=True)
        ]
        self._own_apply(gradients, variables)

    # --- checks ---------------------------------------------------------------------

    def _check_gradients(self, gradients: Sequence[Any]) -> None:
        optimizer = self._optimizer
        if not optimizer.built or len(gradients) != len(optimizer._trainable_variables):
            self._own_apply(gradients)  # Keras explains what is missing.


def is_distributed(optimizer: Any) -> bool:
    """Return whether an optimizer is distributed."""
    return isinstance(getattr(optimizer, "distribution", None), Distribution)


def _inner(optimizer: Any) -> Any:
    """Return the optimizer inside a ``LossScaleOptimizer``, or any other itself."""
    return getattr(optimizer, "inner_optimizer", optimizer)
