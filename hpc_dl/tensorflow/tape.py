"""``DistributedGradientTape``: a gradient tape that reduces its gradients over the ranks."""

import itertools
import weakref
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NoReturn

import tensorflow as tf

from hpc_dl.comm import Op
from hpc_dl.comm.base import warn_once
from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.sync import Saved, Traffic
from hpc_dl.sync.optimizer_compression import warn_of_unused_state
from hpc_dl.sync.options import (
    CompressionSpec,
    Gradient,
    GradientOptions,
    compatible_compression,
    compresses,
    gradient_options,
    host_policy,
    is_overwritten_by_gradient,
    unique_names,
)
from hpc_dl.sync.parameters import (
    DeferredReplicaGuard,
    LocalVariables,
    local_weights,
    unwrap_variable,
)
from hpc_dl.sync.rank_state import state_of_rank
from hpc_dl.sync.reducer import DENSE
from hpc_dl.tensorflow import host
from hpc_dl.tensorflow.collectives import allreduce_dense
from hpc_dl.tensorflow.compression import Compression, parse_gradient_compression
from hpc_dl.tensorflow.gradients import TensorFlowReduction
from hpc_dl.tensorflow.tensor_types import (
    Nested,
    SourceAndGradient,
    Variable,
)
from hpc_dl.world import Group, ProcessSet, global_process_set
from hpc_dl.world.collectives import ScaleFactors

if TYPE_CHECKING:
    import keras


class DistributedGradientTape(tf.GradientTape):
    """A ``tf.GradientTape`` whose ``gradient`` method reduces the gradients over all ranks.

    >>> import hpc_dl.tensorflow as hvd
    >>> hvd.init()
    >>> w = tf.Variable([1.0, 2.0])
    >>> with tf.GradientTape() as tape:
    ...     loss = tf.reduce_sum(w * w)
    >>> tape = hvd.DistributedGradientTape(tape)
    >>> tape.gradient(loss, [w])[0].numpy().tolist()
    [2.0, 4.0]
    >>> hvd.shutdown()
    """

    # Kept outside the state shared with the wrapped tape, which may be wrapped twice.
    __slots__ = ("_hpc_dl_local", "_hpc_dl_options")
    #: Lets a large job average the residuals while it reads a checkpoint.
    averages_residuals = True

    def __init__(
        self,
        gradtape: tf.GradientTape,
        device_dense: str = "",
        device_sparse: str = "",
        compression: CompressionSpec = Compression.none,
        sparse_as_dense: bool = False,
        op: Op = Op.AVERAGE,
        gradient_predivide_factor: float = 1.0,
        num_groups: int = 0,
        groups: int | Sequence[Sequence[Variable]] | None = None,
        process_set: ProcessSet = global_process_set,
        scale_local_gradients: bool = True,
        guard: bool = True,
    ):
        """Wrap a tape.

        Args:
            gradtape: The tape to wrap, before or after it has recorded. Both tapes share the
                recording.
            device_dense: Ignored; accepted for compatibility with Horovod.
            device_sparse: Ignored; accepted for compatibility with Horovod.
            compression: The gradient compression: a spec such as ``"fp16"`` or
                ``"fp8"`` (see ``hpc-dl compress list``), a mapping, an object from
                ``hpc_dl.compress``, a list of ``(pattern, compression)`` rules, or a Horovod-style
                class with ``compress`` and ``decompress``.
            sparse_as_dense: Convert ``tf.IndexedSlices`` to dense tensors before reducing them.
            op: ``Average``, ``Sum``, ``Min``, ``Max``, ``Product`` or ``Adasum``.
            gradient_predivide_factor: With ``Average``, divide by this factor before the sum and by
                the remaining factor after it.
            num_groups: Deprecated alias of ``groups``.
            groups: The number of groups, or lists of variables that are reduced together.
            process_set: The ranks to reduce over.
            scale_local_gradients: Divide the gradients of local sources by the number of ranks.
            guard: Check that all ranks have the same variables, in the first steps and periodically
                afterwards.

        Raises:
            OptionError: An option is invalid, or two options are incompatible.
        """
        if not isinstance(gradtape, tf.GradientTape):
            raise OptionError(f"gradtape={gradtape!r}; pass a tf.GradientTape")
        # Both tapes share one state, so that either may be entered and exited afterwards.
        object.__setattr__(self, "__dict__", gradtape.__dict__)
        compression = parse_gradient_compression(compression)
        if compresses(compression):
            from hpc_dl.compress.compatibility import UNKNOWN

            compression = compatible_compression(UNKNOWN, compression)  # A tape has no optimizer.
        self._hpc_dl_options = gradient_options(
            op,
            compression,
            gradient_predivide_factor,
            sparse_as_dense,
            num_groups if groups is None else groups,
            process_set,
            guard,
        )
        self._hpc_dl_local = LocalVariables(process_set, scale_local_gradients)

    def register_local_source(self, source: Variable) -> None:
        """Exclude the gradient of a variable from the reduction."""
        self._hpc_dl_local.add(source)

    @host.without_autograph
    def gradient(
        self,
        target: Nested,
        sources: Nested,
        output_gradients: Nested | None = None,
        unconnected_gradients: tf.UnconnectedGradients | str = tf.UnconnectedGradients.NONE,
        use_generic_names: bool = False,
    ) -> Any:
        """Compute the gradients of ``target`` and reduce them over all ranks.

        The result is differentiable, as that of ``allreduce`` is. With an op other than ``Average``
        and ``Sum``, or a compressor other than a cast, differentiating it raises an error.

        Args:
            target: The tensors to differentiate.
            sources: Tensors and variables in any nested structure, the same on all ranks.
            output_gradients: See ``tf.GradientTape.gradient``.
            unconnected_gradients: See ``tf.GradientTape.gradient``.
            use_generic_names: Identify gradients by position instead of by variable name.

        Raises:
            MismatchError: The ranks reduce different gradients. Raised on every rank.
        """
        gradients = super().gradient(target, sources, output_gradients, unconnected_gradients)
        # Flattening keeps tf.IndexedSlices intact.
        reduced = reduce_gradients(
            tf.nest.flatten(gradients),
            tf.nest.flatten(sources),
            self._hpc_dl_options,
            self._hpc_dl_local,
            use_generic_names,
        )
        return tf.nest.pack_sequence_as(sources, reduced)

    def compression_state(self) -> Saved:
        """Return this rank's compression state, such as residuals, by variable.

        Tapes with equal options share this state, since scripts create a new tape in each step. To
        resume with another world size, convert the states of all ranks with
        ``hpc_dl.reduce.reshard``.
        """
        reduction = self._reduction()
        return {} if reduction is None else reduction.reducers.compression.state_dict()

    def load_compression_state(self, saved: Saved) -> None:
        """Load a state from ``compression_state``. Collective: every rank must call it."""
        options = self._hpc_dl_options
        if not options.combines:
            warn_of_unused_state(saved)
            return
        group = options.process_set.group()
        _TapeState.of(group).reduction(group, options).reducers.compression.load_state_dict(saved)
        _state_names(options).release()

    def rank_state(self) -> Saved:
        """Return ``compression_state``, for a ``Checkpointer`` that tracks this tape."""
        return self.compression_state()

    def load_rank_states(self, states: Sequence[Saved], rank: int, size: int) -> None:
        """Load the states of a checkpoint, which may come from another number of ranks."""
        options = self._hpc_dl_options
        saved = state_of_rank(states, rank, size, options.op)
        if not options.combines:
            warn_of_unused_state(saved)
            return
        group = options.process_set.group()
        compression = _TapeState.of(group).reduction(group, options).reducers.compression
        compression.load_state_dict(_state_names(options).renamed(saved))

    def state_names(self, variables: Mapping[str, Any]) -> dict[str, str]:
        """Return the names in ``compression_state`` of those ``variables`` that have one."""
        if not self._hpc_dl_options.combines:
            return {}
        names = _state_names(self._hpc_dl_options)
        return {key: name for key, v in variables.items() if (name := names.find(v)) is not None}

    def adopt_state_names(self, variables: Mapping[str, Any], saved: Mapping[str, str]) -> None:
        """Make ``load_rank_states`` give ``variables`` the states that ``state_names`` named."""
        if self._hpc_dl_options.combines:
            owners = {name: variables[key] for key, name in saved.items() if key in variables}
            _state_names(self._hpc_dl_options).adopt(owners)

    def report_loss(self, loss: float) -> None:
        """Report this rank's loss to the guard that suspends compression after a loss spike."""
        options = self._hpc_dl_options
        if options.combines:
            _TapeState.of(options.process_set.group()).report_loss(options, float(loss))

    def traffic(self) -> Traffic:
        """Return the steps, bytes sent and seconds waited by all tapes with these options."""
        reduction = self._reduction()
        return Traffic(0, 0, 0.0) if reduction is None else reduction.traffic()

    def _reduction(self) -> TensorFlowReduction | None:
        """Return the reduction for this tape's options, if it exists.

        This never creates one, because that is collective and the caller may be a single rank.
        """
        options = self._hpc_dl_options
        if not options.combines:
            return None
        return _TapeState.of(options.process_set.group()).reductions.get(_options_key(options))

    def get_local_and_global_gradients(
        self,
        target: Nested,
        sources: Sequence[Variable | tf.Tensor],
        output_gradients: Nested | None = None,
        use_generic_names: bool = False,
    ) -> tuple[list[SourceAndGradient], list[SourceAndGradient]]:
        """Return the ``(source, gradient)`` pairs of the local sources and of the reduced ones."""
        gradients = self.gradient(
            target, sources, output_gradients, use_generic_names=use_generic_names
        )
        pairs = list(zip(sources, gradients, strict=True))
        return (
            [(s, g) for s, g in pairs if s in self._hpc_dl_local],
            [(s, g) for s, g in pairs if s not in self._hpc_dl_local],
        )


def PartialDistributedGradientTape(  # noqa: N802  (Horovod's name)
    gradtape: tf.GradientTape,
    *args: Any,
    local_layers: "keras.Layer | Collection[keras.Layer] | None" = None,
    **options: Any,
) -> DistributedGradientTape:
    """Create a ``DistributedGradientTape`` that does not reduce the gradients of some layers.

    ``local_layers`` is one or more built Keras layers that each rank trains independently. All
    other arguments are passed to ``DistributedGradientTape``.

    Raises:
        OptionError: An entry of ``local_layers`` is not a layer or has not been built.
    """
    tape = DistributedGradientTape(gradtape, *args, **options)
    layers = [] if local_layers is None else local_layers
    for layer in layers if isinstance(layers, list | tuple | set) else [layers]:
        for weight in local_weights(layer):
            tape.register_local_source(weight)
    return tape


def reduce_gradients(
    values: Sequence[Any],
    sources: Sequence[Any],
    options: GradientOptions,
    local: LocalVariables,
    use_generic_names: bool = False,
) -> list[Any]:
    """Return the gradients of ``sources``, reduced over the ranks except for the ``local`` ones."""
    names = [_name(i, s, use_generic_names) for i, s in enumerate(sources)]
    if options.combines and host_policy(options.compression) is not DENSE:
        names = _state_names(options).of(sources, names, local)
        if not tf.executing_eagerly() and _has_arguments(sources):
            warn_once(
                options.process_set.rank(),
                "variables that are arguments of a tf.function share their compression state with "
                "all others passed in their place. If it trains several models, pass the model or "
                "tf.Module instead of its variables",
            )
    names = unique_names(names)
    gradients = [Gradient(*parts) for parts in zip(names, values, sources, strict=True)]
    results = {
        g.name: local.scaled(g.value, host.count_ranks) if g.source in local else g.value
        for g in gradients
        if g.value is not None
    }
    common = [g for g in gradients if g.source not in local]
    shared = [g for g in common if not is_overwritten_by_gradient(g.source)]
    if shared and options.combines:
        process_set = options.process_set
        group = process_set.group()
        state = _TapeState.of(group)
        guard = state.guard(group, [g.source for g in shared], options.guard)
        reduced = state.reduction(group, options)(shared, guard)
        reduced = _differentiable([g.value for g in shared], reduced, options)
        results.update(zip([g.name for g in shared], reduced, strict=True))
        given = {
            g.name: g.value
            for g in common
            if is_overwritten_by_gradient(g.source) and g.value is not None
        }
        maxima = allreduce_dense(list(given.values()), Op.MAX, ScaleFactors(), None, process_set)
        results.update(zip(given, maxima, strict=True))
    return [results.get(name) for name in names]


def _differentiable(own: Sequence[Any], reduced: list[Any], options: GradientOptions) -> list[Any]:
    """Return the ``reduced`` gradients as differentiable functions of this rank's ``own``."""
    from tensorflow.python.eager import record

    present = [n for n, gradient in enumerate(own) if gradient is not None]
    if not present or (tf.executing_eagerly() and not record.could_possibly_record()):
        return reduced

    def backward(*upstream: Any) -> list[Any]:
        dense = [tf.convert_to_tensor(gradient) for gradient in upstream]
        totals = _reduce_upstream(dense, options)
        rows = [_own_rows(t, own[n], reduced[n]) for n, t in zip(present, totals, strict=True)]
        return [*rows, *[None] * len(present)]

    # The results are arguments too, so that TensorFlow does not search them for variables.
    @host.with_gradient
    def connect(*tensors: Any) -> Any:
        return tensors[len(present) :], backward

    with tf.name_scope("HpcDlGradients"):
        connected = connect(*(_values(each[n]) for each in (own, reduced) for n in present))
    results = list(reduced)
    for n, values in zip(present, connected, strict=True):
        if isinstance(reduced[n], tf.IndexedSlices):
            results[n] = tf.IndexedSlices(values, reduced[n].indices, reduced[n].dense_shape)
        else:
            results[n] = values
    return results


def _values(gradient: Any) -> Any:
    return gradient.values if isinstance(gradient, tf.IndexedSlices) else gradient


def _reduce_upstream(upstream: Sequence[Any], options: GradientOptions) -> list[Any]:
    """Reduce the gradients with respect to reduced gradients. Casts count as the identity."""
    is_linear = options.op in (Op.AVERAGE, Op.SUM)
    if is_linear and host_policy(options.compression) is DENSE:
        return allreduce_dense(upstream, options.op, ScaleFactors(), None, options.process_set)
    cause = "this compression" if is_linear else f"op={options.op.value}"

    def refuse(*_: Any) -> NoReturn:
        raise UnsupportedError(
            f"gradients that were reduced with {cause} cannot be differentiated. Give the inner "
            "tape op=Average or Sum, and compression='none', 'fp16' or 'bf16'; to treat its "
            "gradients as constants, apply tf.stop_gradient to them"
        )

    # Not while tracing: TensorFlow also traces gradients that never run, as for a SavedModel.
    return host.call(
        refuse, upstream, [g.dtype for g in upstream], [g.shape for g in upstream], None
    )


def _own_rows(upstream: Any, own: Any, reduced: Any) -> Any:
    """Select the rows that belong to this rank's sparse gradient; a dense one has all rows."""
    if not isinstance(own, tf.IndexedSlices):
        return upstream
    if not isinstance(reduced, tf.IndexedSlices):
        return tf.gather(upstream, own.indices)
    # The reduced rows are sorted and have no duplicates.
    return tf.gather(upstream, tf.searchsorted(reduced.indices, own.indices))


def _has_arguments(sources: Sequence[Any]) -> bool:
    """Return whether a tf.function takes a source as an argument: its trace serves any variable."""
    from tensorflow.python.ops.resource_variable_ops import VariableSpec

    graph = tf.compat.v1.get_default_graph()
    while graph.building_function:
        for spec in tf.nest.flatten(graph.structured_input_signature):
            if isinstance(spec, VariableSpec) and any(spec.shape == s.shape for s in sources):
                return True
        graph = graph.outer_graph
    return False


def _name(number: int, source: Any, generic: bool) -> str:
    if generic or not hasattr(source, "assign"):
        return f"gradient_{number}"
    return str(getattr(source, "path", source.name))


class _StateNames:
    """Gives each variable a name of its own, under which its compression state is kept.

    Clones of a Keras model and unnamed variables share their names, so later ones get a number. The
    name of a freed variable is not reused, because ranks free variables at different times.
    """

    def __init__(self) -> None:
        self._owners: dict[str, weakref.ref[Any]] = {}
        self._names: dict[int, str] = {}
        self._released: set[str] = set()
        """Names that a new variable may take, because their owners were not used since a load."""
        self._renames: dict[str, str] = {}

    def of(self, sources: Sequence[Any], names: Sequence[str], local: LocalVariables) -> list[str]:
        """Return the sources' names for a reduction. Only shared variables have a state."""
        variables = {i: s for i, s in enumerate(sources) if hasattr(s, "assign") and s not in local}
        self._released.difference_update(map(self.find, variables.values()))
        return [self._claim(variables[i], n) if i in variables else n for i, n in enumerate(names)]

    def find(self, variable: Any) -> str | None:
        """Return the name of a variable, if it has one."""
        variable = unwrap_variable(variable)
        name = self._names.get(id(variable))
        return name if name is not None and self._owners[name]() is variable else None

    def _claim(self, variable: Any, wanted: str) -> str:
        name = self.find(variable)
        if name is None:
            numbered = itertools.chain([wanted], (f"{wanted}#{n}" for n in itertools.count(2)))
            name = next(n for n in numbered if n not in self._owners or n in self._released)
            variable = unwrap_variable(variable)
            self._owners[name], self._names[id(variable)] = weakref.ref(variable), name
        self._released.discard(name)
        return name

    def release(self) -> None:
        """Let a model that was created for a loaded state take the names of an earlier one."""
        self._released = set(self._owners)

    def adopt(self, owners: Mapping[str, Any]) -> None:
        """Give variables their saved names. One that has a name keeps it, as its graphs do."""
        self.release()
        self._released.difference_update(map(self.find, owners.values()))
        self._renames = {name: self._claim(variable, name) for name, variable in owners.items()}

    def renamed(self, saved: Saved) -> Saved:
        """Return a saved state under the names that its variables have had since ``adopt``."""
        others = {name: state for name, state in saved.items() if name not in self._renames}
        return others | {new: saved[old] for old, new in self._renames.items() if old in saved}


def _state_names(options: GradientOptions) -> _StateNames:
    names = _TapeState.of(options.process_set.group()).names
    return names.setdefault(_options_key(options), _StateNames())


class _TapeState:
    """The state shared by all tapes of a process group; scripts create a tape in each step."""

    def __init__(self) -> None:
        self.reductions: dict[Any, TensorFlowReduction] = {}
        self.names: dict[Any, _StateNames] = {}
        self._guards: dict[tuple[int, bool], tuple[weakref.ref[Any], DeferredReplicaGuard]] = {}
        self._no_guard: DeferredReplicaGuard | None = None
        self._losses: dict[Any, float] = {}

    @classmethod
    def of(cls, group: Group) -> "_TapeState":
        """Return the state that is cached with a group."""
        state: _TapeState = group.cache.setdefault(cls, cls())
        return state

    def reduction(self, group: Group, options: GradientOptions) -> TensorFlowReduction:
        """Return the reduction for these options. Collective: every rank must call it."""
        key = _options_key(options)
        if key not in self.reductions:
            self.reductions[key] = TensorFlowReduction(group, options, "DistributedGradientTape")
            if key in self._losses:
                self.reductions[key].reducers.compression.report_loss(self._losses.pop(key))
        return self.reductions[key]

    def report_loss(self, options: GradientOptions, loss: float) -> None:
        """Report a loss to the reduction with these options, now or once it is created."""
        key = _options_key(options)
        if key in self.reductions:
            self.reductions[key].reducers.compression.report_loss(loss)
        else:
            self._losses[key] = loss

    def guard(self, group: Group, sources: Sequence[Any], enabled: bool) -> DeferredReplicaGuard:
        """Return the replica guard of these sources, which their first variable identifies.

        Sources that are plain tensors are new in each step, and are not compared.
        """
        variable = next((source for source in sources if hasattr(source, "assign")), None)
        if variable is None:
            self._no_guard = self._no_guard or DeferredReplicaGuard(group, enabled=False)
            return self._no_guard
        key = id(variable), enabled
        known = self._guards.get(key)
        if known is None or known[0]() is not variable:
            for freed in [k for k, (reference, _) in self._guards.items() if reference() is None]:
                del self._guards[freed]
            known = (
                weakref.ref(variable),
                DeferredReplicaGuard(group, enabled, awaits_broadcast=True),
            )
            self._guards[key] = known
        return known[1]


def _options_key(options: GradientOptions) -> Any:
    """Return a key that is the same for equal options."""
    # Variables cannot be compared, so lists of them are compared by identity.
    groups = options.groups
    if not isinstance(groups, int):
        groups = tuple(tuple(map(id, members)) for members in groups)
    key = options._replace(groups=groups)
    try:
        hash(key)
    except TypeError as error:
        raise OptionError(
            f"tapes find their state by their compression ({error}); declare the compressor with "
            "@dataclass(frozen=True), and give it hashable fields"
        ) from None
    return key
