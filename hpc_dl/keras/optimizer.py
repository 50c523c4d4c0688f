"""``DistributedOptimizer`` for Keras, and ``load_model``, which applies it.

Keras 3 trains through ``optimizer.apply(gradients, variables)``, whether from ``fit``, a custom
loop or another optimizer. ``OptimizerWrapper`` replaces that method. The optimizer's class and
configuration do not change, so a saved model also loads in plain Keras. Keras 2 has other
entry points, which ``keras2.OptimizerHooks`` connects to the same wrapper.

A gradient takes this path:

1. ``OptimizerWrapper.apply`` accumulates backward passes, and sets local variables aside.
2. ``KerasSynchronizer`` (``synchronizer``) holds the compression state and selects the backend.
3. ``KerasTorchReduction`` (``torch_reduction``) or ``TensorFlowReduction``
   (``hpc_dl.tensorflow.gradients``) copies the gradients into buckets, during backward if possible.
4. ``ReducerCache`` (``hpc_dl.sync.reducer_cache``) holds one ``Reducer`` for each set of gradients,
   which all-reduces its buckets.

On torch, backward ends before ``apply`` is called. ``patches.overlap_with_backward`` therefore
wraps Keras's ``train_step`` in ``OptimizerWrapper.watching``, whose autograd hooks start steps 3
and 4 early.

With ``strategy=``, ``StrategySteps`` replaces steps 2 to 4. With ``shard=``, step 3 returns only
this rank's rows, and ``hpc_dl.keras.zero`` updates them. With ``jit_compile`` on TensorFlow,
``hpc_dl.keras.xla`` moves the call of ``apply`` out of the compiled step.
"""

import os
import warnings
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

import keras

from hpc_dl.checkpoint.parts.on_keras import model_optimizers
from hpc_dl.cluster.launcher_env import runs_as_horovod
from hpc_dl.comm import Op
from hpc_dl.compress import compatibility
from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.keras.accumulation import Accumulation, AccumulationState, ApplyStep, BackwardPasses
from hpc_dl.keras.backend import (
    NAME,
    adapter,
    count_ranks,
    dense,
    is_sparse,
    is_traced,
    outside_graph,
    parse_compression,
    to_numpy,
    without_autograph,
)
from hpc_dl.keras.collectives import broadcast_variables
from hpc_dl.keras.keras2 import OptimizerHooks, keras_for_file
from hpc_dl.keras.omissions import warn_of_late_accumulation, warn_of_repeated_rows
from hpc_dl.keras.onebit import SharedMomentum
from hpc_dl.keras.patches import (
    call_before_running_models,
    check_caller,
    check_single_reduction,
    leave_reduction_to_optimizers,
    overlap_with_backward,
)
from hpc_dl.keras.rank_weights import needs_weights, weigh
from hpc_dl.keras.synchronizer import KerasSynchronizer, variable_names
from hpc_dl.strategies import StepResult, Strategy, Travels, make
from hpc_dl.strategies.allreduce import AllReduce
from hpc_dl.strategies.registry import StrategySpec
from hpc_dl.strategies.session import (
    check_allreduce_options,
    refuse_sample_counts,
    resumes_from_strategy,
)
from hpc_dl.sync import state_of_rank
from hpc_dl.sync.optimizer_compression import warn_of_unused_state
from hpc_dl.sync.options import (
    CompressionSpec,
    Gradient,
    GradientOptions,
    check_shared_momentum,
    compatible_compression,
    compresses,
    gradient_options,
    host_policy,
)
from hpc_dl.sync.parameters import LocalVariables, local_weights
from hpc_dl.sync.rank_state import rename_by_position
from hpc_dl.training.keras_api import (
    build_optimizer,
    inner_optimizer,
    is_keras2,
    is_optimizer,
    learning_rate_variable,
    optimized_variables,
    optimizer_variables,
)
from hpc_dl.world import ProcessSet, current, global_process_set

if TYPE_CHECKING:
    from hpc_dl.keras.zero import JoinedRank, ShardedUpdates


#: Takes an optimizer, its update, and the gradients and variables for that update.
RunUpdate = Callable[[Any, ApplyStep, Sequence[Any], Sequence[Any]], object]

#: The attribute in which an optimizer keeps the wrapper that has moved to a ``LossScaleOptimizer``.
_MOVED_WRAPPER = "_moved_distribution"

#: Under ``--as-horovod``, the learning rate that each optimizer had when it was wrapped.
_wrapped_rates: WeakKeyDictionary[Any, float | None] = WeakKeyDictionary()
#: For each model, the optimizers that update it although they are not its attributes.
_adopted: WeakKeyDictionary[Any, list[Any]] = WeakKeyDictionary()


def DistributedOptimizer[OptimizerT: keras.optimizers.Optimizer](  # noqa: N802  (Horovod's name)
    optimizer: OptimizerT,
    name: str | None = None,
    device_dense: str = "",
    device_sparse: str = "",
    compression: CompressionSpec = adapter.Compression.none,
    sparse_as_dense: bool = False,
    gradient_predivide_factor: float = 1.0,
    op: Op = Op.AVERAGE,
    backward_passes_per_step: int = 1,
    average_aggregated_gradients: bool = False,
    num_groups: int = 0,
    groups: int | Sequence[Sequence[keras.Variable]] | None = None,
    process_set: ProcessSet = global_process_set,
    scale_local_gradients: bool = True,
    guard: bool = True,
    strategy: StrategySpec | None = None,
    shard: str | None = None,
) -> OptimizerT:
    """Make a Keras optimizer apply gradients that are reduced over all ranks.

    Clipping, weight decay, loss scaling, moving averages and Keras' own gradient accumulation
    operate on the reduced gradients, as they would on one rank with the full batch.

    Outside ``hvd.fit``, everything before the gradients is per rank, as in Horovod. A masked loss
    is a mean over the rank's own tokens, and ``BatchNormalization`` sees the rank's own batch
    unless it has ``synchronized=True``. A custom loop also keeps moving statistics for each rank,
    and draws the same dropout masks everywhere unless it is seeded with ``seed + hvd.rank()``.

    Args:
        optimizer: An optimizer of Keras 3 or Keras 2 (``tf_keras``), including the legacy ones. It
            is modified in place and keeps its state.
        name: The name of the optimizer in error messages.
        device_dense: Ignored; accepted for compatibility with Horovod.
        device_sparse: Ignored; accepted for compatibility with Horovod.
        compression: The gradient compression: a spec such as ``"fp16"`` or ``"topk:ratio=0.01"``
            (see ``hpc-dl compress list``), a mapping, an object from ``hpc_dl.compress``, a list of
            ``(pattern, compression)`` rules, or a Horovod-style class with ``compress`` and
            ``decompress``.
        sparse_as_dense: Convert sparse gradients to dense ones instead of gathering their rows.
            On TensorFlow, Keras 3 squares and clips each occurrence of an embedding's row
            separately, so by default the ranks exchange all occurrences. A lookup that all ranks
            share and that repeats rows, such as a table of relative positions, then counts once
            for each rank. This option sums the occurrences first, as JAX and PyTorch do, on any
            number of ranks. ``shard`` and ``strategy`` sum them only on several ranks.
        gradient_predivide_factor: With ``Average``, divide by this factor before the sum and by the
            remaining factor after it.
        op: ``Average``, ``Sum``, ``Min``, ``Max`` or ``Product``.
        backward_passes_per_step: The number of calls whose gradients are accumulated before they
            are reduced and applied.
        average_aggregated_gradients: Average the accumulated gradients instead of summing them.
        num_groups: Deprecated alias of ``groups``.
        groups: The number of groups, or lists of variables that are reduced together.
        process_set: The ranks to reduce over.
        scale_local_gradients: Divide the gradients of local variables (see
            ``optimizer.register_local_var``) by the number of ranks.
        guard: Check that all ranks have the same variables, in the first steps and periodically
            afterwards.
        strategy: The synchronization strategy: a spec such as ``"local_sgd:every=8"``, a mapping,
            or an object from ``hpc_dl.strategies``. By default gradients are all-reduced.
            ``BroadcastGlobalVariablesCallback`` calls ``optimizer.finish()`` after each epoch; a
            custom loop must call it on every rank before other collectives, and broadcast the
            statistics of batch norm before it evaluates.
        shard: ``"optimizer"`` shards the optimizer state across the ranks (ZeRO-1). ``"gradients"``
            also shards the gradients (ZeRO-2). The former keeps full gradients until they are
            reduced, and all-reduces them with ``global_clipnorm`` or over ``torch`` or Horovod. The
            latter frees each gradient once it is sent. Adafactor, Lamb, Muon, custom updates,
            ``clipnorm`` and weight constraints are sharded by whole variables.

    Returns:
        The same optimizer. Under ``--as-horovod``, wrapping it again returns a new one with its
        configuration, as Horovod does each time.

    Raises:
        OptionError: The optimizer is not a Keras optimizer or is already distributed, or an
            option is invalid.
        UnsupportedError: The state of this optimizer cannot be sharded, or ``shard`` or
            ``strategy`` is used with Keras 2. On JAX: any option that changes the reduction.

    >>> import keras, hpc_dl.keras as hvd
    >>> hvd.init()
    >>> optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.1))
    >>> type(optimizer) is type(keras.optimizers.SGD(0.1))
    True
    >>> hvd.shutdown()
    """
    if is_distributed(optimizer) and optimizer in _wrapped_rates:
        optimizer = _copy_for_horovod(optimizer)
    _check_optimizer(optimizer)
    if backward_passes_per_step < 1:
        raise OptionError(f"backward_passes_per_step={backward_passes_per_step}; valid: 1 or more")
    if num_groups:
        warnings.warn("num_groups is now called groups", DeprecationWarning, stacklevel=2)
        groups = num_groups if groups is None else groups
    options = gradient_options(
        op,
        parse_compression(compression),
        gradient_predivide_factor,
        sparse_as_dense,
        groups,
        process_set,
        guard,
    )
    if NAME == "jax":
        _check_options_on_jax(optimizer, options, backward_passes_per_step, make(strategy), shard)
    if options.op is Op.ADASUM:
        raise OptionError(
            "op=Adasum is not available for Keras optimizers (nor is it in Horovod); valid: "
            "average, sum, min, max, product. DistributedGradientTape supports Adasum"
        )
    if isinstance(optimizer, SharedMomentum):
        check_shared_momentum(
            type(optimizer).__name__, options.compression, options.op, gradient_predivide_factor
        )
        options = options._replace(compression=optimizer.policy())
    chosen = make(strategy)
    if is_keras2(optimizer) and (shard is not None or chosen != AllReduce()):
        option = f"strategy={chosen.name!r}" if shard is None else f"shard={shard!r}"
        raise UnsupportedError(
            f"{option} needs Keras 3, and this optimizer belongs to Keras 2 (tf_keras); remove "
            "the option, or use Keras 3"
        )
    if chosen != AllReduce():
        check_allreduce_options(chosen, options)
    if chosen.travels is Travels.GRADIENT:
        compression = compatible_compression(_describe(optimizer), options.compression)
        options = options._replace(compression=compression)
    process_set.included()  # Fails early if init() has not been called.
    passes = BackwardPasses(backward_passes_per_step, average_aggregated_gradients)
    local = LocalVariables(process_set, scale_local_gradients)
    label = name or f"Distributed{type(optimizer).__name__}"
    leave_reduction_to_optimizers.install()
    overlap_with_backward.install()
    call_before_running_models(check_single_reduction)
    call_before_running_models(distribute_outermost)
    sharded = None
    if shard is not None:
        if chosen != AllReduce():
            raise OptionError(
                f"shard={shard!r} is not supported with strategy {chosen.name!r}, which needs the "
                "full optimizer state on each rank; remove one of the two options"
            )
        from hpc_dl.keras.zero import shard_optimizer

        sharded = shard_optimizer(optimizer, options, local, shard, label)
    OptimizerWrapper(optimizer, options, passes, local, label, chosen, sharded)
    # ZeRO-2 reduces every backward pass with either kind of accumulation.
    if options.combines and chosen.travels is Travels.GRADIENT and shard != "gradients":
        warn_of_late_accumulation(optimizer)
    if runs_as_horovod():
        _wrapped_rates[optimizer] = _read_rate(optimizer)
    return optimizer


def PartialDistributedOptimizer[OptimizerT: keras.optimizers.Optimizer](  # noqa: N802  (Horovod's name)
    optimizer: OptimizerT,
    *args: Any,
    local_layers: keras.Layer | Collection[keras.Layer] | None = None,
    **options: Any,
) -> OptimizerT:
    """Create a ``DistributedOptimizer`` that does not reduce the gradients of some layers.

    Args:
        optimizer: A Keras optimizer.
        *args: Passed to ``DistributedOptimizer``.
        local_layers: One or more built Keras layers that each rank trains independently.
        **options: Passed to ``DistributedOptimizer``.

    Raises:
        OptionError: An entry of ``local_layers`` is not a layer or has not been built.
    """
    layers = [] if local_layers is None else local_layers
    layers = list(layers) if isinstance(layers, list | tuple | set) else [layers]
    weights = [weight for layer in layers for weight in local_weights(layer)]
    wrapped = DistributedOptimizer(optimizer, *args, **options)
    for weight in weights:
        wrapped.register_local_var(weight)
    return wrapped


def load_model(
    filepath: str | os.PathLike[str],
    custom_optimizers: Sequence[type] | None = None,
    custom_objects: Mapping[str, Any] | None = None,
    compression: CompressionSpec = adapter.Compression.none,
    legacy_opts: bool = False,
    strategy: StrategySpec | None = None,
    shard: str | None = None,
    **options: Any,
) -> keras.Model:
    """Load a saved Keras model and distribute its optimizer, keeping the optimizer's state.

    A file has none of the options of ``DistributedOptimizer``, so pass them again. The model
    belongs to Keras 2 if ``TF_USE_LEGACY_KERAS=1``, or if that is not set, ``tf_keras`` is imported
    and the file was not written by Keras 3.

    Args:
        filepath: A ``.keras`` or ``.h5`` file, which may have been saved by plain Keras. Keras 2
            also loads a SavedModel directory.
        custom_optimizers: Custom optimizer classes.
        custom_objects: Other custom classes and functions, by name.
        compression: See ``DistributedOptimizer``.
        legacy_opts: Ignored; Keras 2 loads the kind of optimizer that was saved.
        strategy: See ``DistributedOptimizer``.
        shard: See ``DistributedOptimizer``.
        **options: Passed to ``DistributedOptimizer``, such as ``backward_passes_per_step``.
    """
    known = {kind.__name__: kind for kind in custom_optimizers or ()}
    model = keras_for_file(filepath).models.load_model(filepath, known | dict(custom_objects or {}))
    optimizer = getattr(model, "optimizer", None)
    # A Horovod script may pass a custom object that creates a distributed optimizer.
    if optimizer is not None and not is_distributed(inner_optimizer(optimizer)):
        options |= {"compression": compression, "strategy": strategy, "shard": shard}
        DistributedOptimizer(optimizer, **options)
    return model


class OptimizerWrapper:
    """Makes one Keras optimizer distributed. It is stored as ``optimizer.distribution``."""

    def __init__(
        self,
        optimizer: Any,
        options: GradientOptions,
        passes: BackwardPasses,
        local: LocalVariables,
        label: str,
        strategy: Strategy,
        sharded: "ShardedUpdates | None" = None,
        hooks: OptimizerHooks | None = None,
    ):
        """Replace ``optimizer.apply``, and add the methods of a distributed optimizer.

        Args:
            sharded: Performs the updates if the optimizer state is sharded.
            hooks: The hooks that an earlier wrapper has installed on a Keras 2 optimizer.
        """
        check_momentum(optimizer)
        check_loss_scale(optimizer, options, strategy)
        check_layouts()
        self._optimizer = optimizer
        self._options = options
        self._passes = passes
        self._local = local
        self._label = label
        self._own_apply: Any = None if is_keras2(optimizer) else optimizer.apply
        self._accumulation = Accumulation(passes, options.op)
        self._joined: JoinedRank | None = None
        find_rows = shard = None
        if sharded is not None:
            from hpc_dl.keras import zero

            find_rows, shard = sharded.choose_reduction(optimizer, options), sharded.shard
            group, inner = options.process_set.group(), inner_optimizer(optimizer)
            self._joined = zero.JoinedRank(
                inner, group, label, self.is_local, self._reduce_and_update
            )
            if shard == "gradients":
                self._accumulation = zero.RowAccumulation(
                    passes, options.op, sharded, group.comm.size
                )
        self._reduces_each_pass = passes.number == 1 or shard == "gradients"
        self._synchronizer = synchronizer = KerasSynchronizer(
            optimizer, options, label, find_rows, shard
        )
        self._caller_is_known = self.gathers_during_forward = False
        self._update_runner: RunUpdate | None = None
        self._strategy = strategy
        self._states_differ = False
        """Whether the ranks have loaded different optimizer states."""
        self._sharded = sharded
        steps = None
        if strategy != AllReduce():
            from hpc_dl.keras.strategies import StrategySteps

            steps = StrategySteps(optimizer, strategy, options, optimizer.apply)
        self.strategy_steps = steps
        """Takes the steps of a strategy; None if gradients are all-reduced."""
        # With a strategy, the compression state is part of rank_state.
        load = synchronizer.load_compression_state if steps is None else warn_of_unused_state
        if hooks is not None:
            hooks.wrapper = self
        elif is_keras2(optimizer):
            hooks = OptimizerHooks(inner_optimizer(optimizer), self, passes.number)
        self._hooks = hooks
        attributes = {
            **({"apply": self.apply} if hooks is None else {}),
            "finish": self.finish,
            "count_samples": self.count_samples,
            "receipt": self.receipt,
            "traffic": synchronizer.traffic if steps is None else steps.session.traffic,
            "report_loss": synchronizer.report_loss,
            "register_local_var": self._register_local if steps is None else steps.refuse_local,
            "compression_state": synchronizer.compression_state,
            "load_compression_state": load,
            "rank_state": self.rank_state,
            "load_rank_states": self.load_rank_states,
            # After a resize, a Checkpointer need not read the residuals of every former rank.
            "averages_residuals": True,
            "distribution": self,
            "consolidate_state": self.consolidate_state,
            "gather_during_forward": self.gather_during_forward,
            "wait": self.wait,
            **({} if sharded is None else sharded.state_methods(optimizer)),
        }
        if NAME == "jax":  # XLA reduces the gradients; see `hpc_dl.keras.jax.step`.
            for name in ("apply", "stateless_apply"):
                attributes[name] = adapter.only_in_global_step(getattr(optimizer, name))
        for name, value in attributes.items():
            setattr(optimizer, name, value)
        self._added = tuple(attributes)
        current().optimizers.add(self)

    def apply(self, grads: Sequence[Any], trainable_variables: Iterable[Any] | None = None) -> None:
        """Reduce gradients over the ranks, and then let the optimizer apply them.

        Args:
            grads: A tensor or None for each variable.
            trainable_variables: Defaults to the variables that the optimizer was built with.

        Raises:
            MismatchError: The ranks have different variables. Raised on every rank.
            ReplicaDivergenceError: The values of the variables differ between ranks. Raised on
                every rank.
            OptionError: The variables changed between calls with ``backward_passes_per_step``.
            UnsupportedError: The caller is a ``LossScaleOptimizer`` around this optimizer.
        """
        is_new_caller = not self._caller_is_known or is_traced()
        if is_new_caller:
            check_caller(self._optimizer)
            self._caller_is_known = True
        optimizer = self._optimizer
        gradients = without_autograph(weigh)(list(grads))
        if not gradients:
            return
        if trainable_variables is None:
            self._check_gradients(gradients)
            variables = list(optimizer._trainable_variables)
        else:
            variables = list(trainable_variables)
        if self._options.sparse_as_dense:
            if not self._options.combines:  # One rank must take the same step as several.
                gradients = [dense(g) if is_sparse(g) else g for g in gradients]
        elif is_new_caller and self._options.combines and self._sums_rows:
            shared = [x for x in zip(gradients, variables, strict=False) if x[1] not in self._local]
            warn_of_repeated_rows(optimizer, shared)
        if self._passes.number > 1 or self._sharded is not None:
            build_optimizer(optimizer, variables)
        if self._reduces_each_pass:
            self._step(gradients, variables)
        else:
            self.accumulate(gradients, variables, lambda sums: self._step(sums, variables))

    @property
    def _sums_rows(self) -> bool:
        """Whether an option needs sparse gradients as dense ones, which sums repeated rows."""
        return self.strategy_steps is not None or self._sharded is not None

    def accumulate(
        self,
        gradients: Sequence[Any],
        variables: Sequence[Any],
        step: ApplyStep,
        otherwise: Callable[[], object] = lambda: None,
    ) -> Any:
        """Add the gradients of a backward pass; see ``Accumulator.add``."""
        return self._accumulation.add(gradients, variables, step, otherwise)

    def watching(self, variables: Sequence[Any]) -> AbstractContextManager[None]:
        """Return a context for a torch backward pass and its ``apply``, which overlaps the two."""
        is_reduced = self._reduces_each_pass and self._options.combines
        # A script's wrapper may change the gradients, and so does the weight of an unequal share.
        is_wrapped = self._optimizer.apply != self.apply or needs_weights()
        if not (is_reduced and self._optimizer.built) or is_wrapped or self._states_differ:
            return nullcontext()
        if self.strategy_steps is not None:
            return self.strategy_steps.watching(variables)
        if self._sharded is not None:
            self._sharded.prepare(variables)
        named = zip(variable_names(variables), variables, strict=True)
        return self._synchronizer.watching(
            [Gradient(n, None, v) for n, v in named if v not in self._local]
        )

    @contextmanager
    def _updating_with(self, run: RunUpdate) -> Iterator[None]:
        """Let ``run`` perform the updates that need no other rank, so that it can compile them."""
        self._update_runner = run if self._sharded is None else None
        try:
            yield
        finally:
            self._update_runner = None

    def _run_update(
        self, update: ApplyStep, gradients: Sequence[Any], variables: Sequence[Any]
    ) -> Any:
        """Call the optimizer's own update with reduced gradients."""
        if self._update_runner is None:
            return update(list(gradients))
        return self._update_runner(self._optimizer, update, gradients, variables)

    def _reducing_when_applied(self) -> AbstractContextManager[None]:
        """Return a context in which Keras 2 computes gradients without reducing them yet."""
        return nullcontext() if self._hooks is None else self._hooks.reducing_when_applied()

    def gather_during_forward(self, model: Any) -> None:
        """Overlap the all-gather of updated weights with the next forward pass of ``model``.

        Each layer waits only for its own weights. This has no effect without ``shard``. Call
        ``wait()`` before anything else reads or changes weights after a step.

        Raises:
            OptionError: The optimizer's variables are not known yet, or another optimizer also
                trains them.
        """
        if self._sharded is not None:
            is_compiled = inner_optimizer(getattr(model, "optimizer", None)) is inner_optimizer(
                self._optimizer
            )
            if not (self._optimizer.built or (is_compiled and model.trainable_variables)):
                raise OptionError(
                    "gather_during_forward(): the optimizer has no variables yet; build the model, "
                    "and compile it with this optimizer or call optimizer.build(variables)"
                )
            build_optimizer(self._optimizer, model.trainable_variables)
            self._sharded.gather_during_forward(model)
            self.gathers_during_forward = True

    def wait(self) -> None:
        """Wait until the variables hold the weights of the last step. Also works in a graph."""
        if self._sharded is not None:
            without_autograph(self._sharded.wait)()

    def discard_step(self) -> None:
        """Discard the gradients accumulated since the last step."""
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

    def average_statistics_of(self, model: Any) -> None:
        """Make `finish` average a model's batch norm statistics too. Every rank must call it."""
        if self.strategy_steps is not None:
            self.strategy_steps.average_statistics_of(model)

    def consolidate_state(self, to: int = 0) -> None:
        """Gather the full optimizer state on one rank. Collective: every rank must call it.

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

    def move_to(self, optimizer: Any) -> "OptimizerWrapper":
        """Stop wrapping this optimizer, and wrap another one with the same options."""
        for name in self._added:
            delattr(self._optimizer, name)
        if self._sharded is not None:
            self._sharded.attach()
        moved = OptimizerWrapper(
            optimizer,
            self._options,
            self._passes,
            self._local,
            self._label,
            self._strategy,
            self._sharded,
            self._hooks,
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
            "compression": self._synchronizer.compression_state(),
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
                    "the checkpoint has a separate optimizer state for each rank (strategy=...), "
                    "which cannot be sharded (shard='optimizer'); resume without shard, and save "
                    "again after a step"
                )
            compression = state_of_rank([state["compression"] for state in states], rank, size, op)
            if states:
                names = variable_names(self.trained)
                compression = rename_by_position(compression, states[0]["variables"], names)
            self._synchronizer.load_compression_state(compression)
        else:
            self.strategy_steps.load_rank_states(states, rank, size)
        self._accumulation.load([AccumulationState(**x["passes"]) for x in states], rank, size)

    # --- replicated state -----------------------------------------------------------

    @property
    def passes(self) -> BackwardPasses:
        """The number of backward passes per step, and whether their gradients are averaged."""
        return self._passes

    @property
    def process_set(self) -> ProcessSet:
        """The ranks that train one model."""
        return self._options.process_set

    @property
    def learning_rate(self) -> Any:
        """The learning rate variable; None for a schedule, or if the ranks may differ."""
        return learning_rate_variable(self._optimizer) if self._options.guard else None

    @property
    def trained(self) -> list[Any]:
        """The variables that the optimizer trains; empty until it is built."""
        return optimized_variables(self._optimizer)

    @property
    def replicated_state(self) -> list[Any]:
        """The optimizer's variables, except for the sharded ones."""
        variables = optimizer_variables(self._optimizer)
        if self._sharded is None:
            return variables
        return [v for v in variables if self._sharded.slots.of(v).is_everywhere]

    @property
    def optimizer(self) -> Any:
        """The optimizer that is wrapped."""
        return self._optimizer

    def _register_local(self, variable: Any) -> None:
        """Exclude a variable from the reduction, so that each rank trains it independently."""
        if NAME == "jax":
            raise adapter.unsupported(
                f"the local variable {variable.path!r}", "train it on all ranks"
            )
        if self._sharded is not None and self._optimizer.built:
            raise OptionError(
                f"register_local_var({variable.name}): the optimizer state of this variable is "
                "already sharded (shard='optimizer'); register local variables before the "
                "optimizer is built"
            )
        self._local.add(variable)

    def is_local(self, variable: Any) -> bool:
        """Return whether each rank trains this variable independently."""
        return variable in self._local

    def replicated(self) -> list[tuple[str, Any]]:
        """Return the named variables that must be equal after each step; empty without a guard."""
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
        combined = self.reduce(gradients, variables)
        if self._sharded is not None and self._reduces_each_pass and self._passes.number > 1:
            rows = self._sharded.own_rows(combined, variables)
            self._accumulation.add(rows, variables, lambda sums: self._update(sums, variables))
        else:
            self._update(combined, variables)

    def reduce(self, gradients: Sequence[Any], variables: Sequence[Any]) -> list[Any]:
        """Return the reduced gradients. Gradients of local variables pass through unchanged."""
        names = variable_names(variables)
        flat = [Gradient(*entry) for entry in zip(names, gradients, variables, strict=True)]
        results = {g.name: g.value for g in flat}
        shared = [g for g in flat if g.source not in self._local]
        if isinstance(self._optimizer, SharedMomentum) and not self._options.sparse_as_dense:
            check_dense(self._optimizer, shared)
        if shared and self._options.combines:
            reduced = without_autograph(self._synchronizer.combine)(shared)
            results.update(zip([g.name for g in shared], reduced, strict=True))
        elif isinstance(self._optimizer, SharedMomentum):
            self._optimizer.receive_momentum([])  # An earlier world may have had several ranks.
        return [results[name] for name in names]

    def _update(self, combined: Sequence[Any], variables: Sequence[Any]) -> None:
        scaled = self.scale_local(combined, variables)
        before = self._scale_of_residuals(variables)
        self._run_update(lambda values: self._own_apply(values, variables), scaled, variables)
        if before is not None:  # Rescale now, so that a checkpoint's residuals match its scale.
            factor = keras.ops.divide_no_nan(self._optimizer.dynamic_scale.value, before)
            without_autograph(self._synchronizer.rescale)(factor)

    @without_autograph
    def _scale_of_residuals(self, variables: Sequence[Any]) -> Any:
        """Return a copy of the loss scale, or None if no compression state depends on one."""
        optimizer = self._optimizer
        options = self._options
        has_state = options.combines and compresses(host_policy(options.compression))
        if not (has_state and isinstance(optimizer, keras.optimizers.LossScaleOptimizer)):
            return None
        build_optimizer(optimizer, variables)
        return keras.ops.copy(optimizer.dynamic_scale.value)

    def scale_local(self, combined: Sequence[Any], variables: Sequence[Any]) -> list[Any]:
        """Return the gradients to apply; see ``scale_local_gradients``."""
        local = self._local
        return [
            local.scaled(g, count_ranks) if g is not None and v in local else g
            for g, v in zip(combined, variables, strict=True)
        ]

    # --- checks ---------------------------------------------------------------------

    def _check_gradients(self, gradients: Sequence[Any]) -> None:
        optimizer = self._optimizer
        if not optimizer.built or len(gradients) != len(optimizer._trainable_variables):
            self._own_apply(gradients)  # Keras explains what is missing.


def is_distributed(optimizer: Any) -> bool:
    """Return whether an optimizer is distributed."""
    return isinstance(getattr(optimizer, "distribution", None), OptimizerWrapper)


def distributions_of(model: Any) -> list[OptimizerWrapper]:
    """Return the wrappers of a model's optimizers: compiled, in attributes, or adopted."""
    optimizers: list[Any] = [getattr(model, "optimizer", None), *model_optimizers(model).values()]
    optimizers += _adopted.get(model, ())
    # An optimizer may be in several attributes.
    return list(dict.fromkeys(x.distribution for x in optimizers if is_distributed(x)))


def adopt_optimizer(model: Any, optimizer: Any) -> None:
    """Count an optimizer among those of a model, although it is not one of its attributes."""
    adopted = _adopted.setdefault(model, [])
    if not any(optimizer is other for other in adopted):
        adopted.append(optimizer)


def distribute_outermost(model: Any, is_training: bool = True) -> None:
    """Move the wrapper of a distributed optimizer to the one that a model was compiled with.

    Under the policy ``mixed_float16``, each ``compile`` puts the optimizer into a new
    ``LossScaleOptimizer``, which must see the reduced gradients.
    """
    optimizer = getattr(model, "optimizer", None)
    if not is_training or optimizer is None or is_distributed(optimizer):
        return
    inner = inner_optimizer(optimizer)
    wrapper = inner.distribution if is_distributed(inner) else vars(inner).get(_MOVED_WRAPPER)
    if wrapper is not None:
        vars(inner)[_MOVED_WRAPPER] = wrapper.move_to(optimizer)


def _describe(optimizer: Any) -> compatibility.OptimizerTraits:
    """Return the properties of an optimizer that a compression must be compatible with."""
    inner = inner_optimizer(optimizer)
    kinds = type(inner).__mro__
    shares = isinstance(inner, SharedMomentum)
    # A legacy optimizer would create a variable if it were asked for the attribute.
    momentum = getattr(inner, "_hyper", vars(inner)).get("momentum")
    if hasattr(momentum, "assign"):
        momentum = to_numpy(momentum)
    elif callable(momentum):
        momentum = momentum()
    return compatibility.OptimizerTraits(
        type(inner).__name__,
        compatibility.family_of(kind.__name__ for kind in kinds),
        float(momentum or 0),
        inner.beta_1 if shares else 0.0,
    )


def _read_rate(optimizer: Any) -> float | None:
    with outside_graph():
        rate = learning_rate_variable(optimizer)
        return None if rate is None else float(to_numpy(rate))


def _copy_for_horovod(optimizer: Any) -> Any:
    """Return a new optimizer, for a Horovod script that uses one as the template of several.

    Raises:
        OptionError: The learning rate has changed. Horovod would keep a change by the script, but
            not one by a callback.
    """
    before, now = _wrapped_rates[optimizer], _read_rate(optimizer)
    if before != now:
        raise OptionError(
            f"this optimizer is already distributed, and its learning rate has since changed from "
            f"{before} to {now}; create a new optimizer for each DistributedOptimizer()"
        )
    return type(optimizer).from_config(optimizer.get_config())


def _check_optimizer(optimizer: Any) -> None:
    if not is_optimizer(optimizer):
        raise OptionError(
            f"got {type(optimizer).__module__}.{type(optimizer).__name__}; pass a Keras "
            "optimizer such as keras.optimizers.SGD(0.1). For an optimizer of TensorFlow 1, use "
            "hpc_dl.tensorflow.DistributedOptimizer"
        )
    # The inner optimizer of a distributed LossScaleOptimizer has only the hooks.
    hooks = getattr(getattr(optimizer, "apply_gradients", None), "__self__", None)
    if is_distributed(optimizer) or isinstance(hooks, OptimizerHooks):
        raise OptionError(
            "this optimizer is already distributed; wrap it only once, and create another "
            "optimizer for another model"
        )
    inner = getattr(optimizer, "inner_optimizer", None)
    if is_distributed(inner):
        raise OptionError(
            "the inner optimizer is already distributed; wrap only the outer one: "
            "DistributedOptimizer(keras.optimizers.LossScaleOptimizer(optimizer))"
        )


def _check_options_on_jax(
    optimizer: Any, options: GradientOptions, passes: int, strategy: Strategy, shard: str | None
) -> None:
    """Reject every option that would change the reduction, which on JAX is XLA's.

    Raises:
        UnsupportedError: Such an option is set.
    """
    if is_keras2(optimizer):
        raise UnsupportedError(
            "Keras 2 runs on TensorFlow, but Keras 3 has selected the backend jax for this "
            "process; set KERAS_BACKEND=tensorflow"
        )
    inner = inner_optimizer(optimizer)
    if isinstance(inner, SharedMomentum):
        raise adapter.unsupported(type(inner).__name__, "use one of Keras' optimizers")
    if passes > 1:
        raise adapter.unsupported(
            f"backward_passes_per_step={passes}",
            f"create the optimizer with gradient_accumulation_steps={passes}, which averages",
        )
    is_set = {
        "compression=": options.compression != parse_compression(adapter.Compression.none),
        f"strategy={strategy.name!r}": strategy != AllReduce(),
        f"shard={shard!r}": shard is not None,
        f"op={options.op.value!r}": options.op is not Op.AVERAGE,
        "gradient_predivide_factor=": options.predivide != 1,
        "process_set=": options.process_set is not global_process_set,
    }
    if refused := [option for option, given in is_set.items() if given]:
        raise adapter.unsupported(refused[0])


def check_momentum(optimizer: Any) -> None:
    """Reject loss scaling and Keras' gradient accumulation for 1-bit optimizers.

    Raises:
        OptionError: Keras would scale or accumulate the shared momentum after the reduction.
    """
    inner = getattr(optimizer, "inner_optimizer", None)
    if isinstance(inner, SharedMomentum):
        raise OptionError(
            f"{type(inner).__name__} in a LossScaleOptimizer: the momentum that the ranks share "
            "would change with the scale; use the policy mixed_bfloat16, which needs no loss "
            "scaling"
        )
    if isinstance(optimizer, SharedMomentum) and optimizer.gradient_accumulation_steps:
        raise OptionError(
            f"{type(optimizer).__name__} with "
            f"gradient_accumulation_steps={optimizer.gradient_accumulation_steps} would "
            "accumulate momentum; pass backward_passes_per_step to DistributedOptimizer instead"
        )


def check_loss_scale(optimizer: Any, options: GradientOptions, strategy: Strategy) -> None:
    """Reject a compression with a state, if that state cannot follow a changing loss scale.

    Raises:
        UnsupportedError: Residuals would be fed back at the wrong scale.
    """
    if inner_optimizer(optimizer) is optimizer or strategy.travels is not Travels.GRADIENT:
        return
    if is_keras2(optimizer) and optimizer.dynamic:
        cause, remedy = "Keras 2", "use Keras 3"
    elif strategy != AllReduce():
        cause, remedy = f"strategy={strategy.name!r}", "remove the strategy"
    else:
        return
    for rule in host_policy(options.compression).rules:
        if rule.scheme.residual != "off" or rule.scheme.momentum:
            raise UnsupportedError(
                f"compression {rule.scheme.name!r} carries gradients over to the next step, and "
                f"with {cause} they cannot follow the scale of a LossScaleOptimizer. Use the "
                f"policy mixed_bfloat16 or compression='fp16', or {remedy}"
            )


def check_layouts() -> None:
    """Reject models whose gradients Keras already reduces.

    Raises:
        UnsupportedError: ``keras.distribution.ModelParallel`` is active.
    """
    if isinstance(keras.distribution.distribution(), keras.distribution.ModelParallel):
        raise UnsupportedError(
            "keras.distribution.ModelParallel shards this model across the ranks and reduces its "
            "gradients; pass the plain optimizer to compile(), without DistributedOptimizer"
        )


def check_dense(optimizer: SharedMomentum, gradients: Sequence[Gradient]) -> None:
    """Reject sparse gradients for 1-bit optimizers.

    Raises:
        UnsupportedError: A gradient is sparse.
    """
    sparse = next((g.name for g in gradients if is_sparse(g.value)), None)
    if sparse is not None:
        raise UnsupportedError(
            f"{type(optimizer).__name__} got a sparse gradient ({sparse!r}), but its momentum is "
            "dense; pass sparse_as_dense=True to DistributedOptimizer"
        )
