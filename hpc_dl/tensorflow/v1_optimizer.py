"""``DistributedOptimizer`` for the optimizers of ``tf.compat.v1.train``."""

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import tensorflow as tf

from hpc_dl.compress.compatibility import OptimizerTraits, family_of
from hpc_dl.errors import OptionError
from hpc_dl.sync.options import GradientOptions, compatible_compression
from hpc_dl.sync.parameters import LocalVariables
from hpc_dl.tensorflow import host
from hpc_dl.tensorflow.tape import reduce_gradients

v1 = tf.compat.v1


class _Accumulator(NamedTuple):
    """The local sum of a variable's gradients, and the number of backward passes in it."""

    total: Any
    passes: Any


def _momentum_of(optimizer: Any) -> float:
    """Return an optimizer's momentum; 0 if it has none, or if only a session can evaluate it."""
    momentum = getattr(optimizer, "_momentum", 0.0)
    return float(momentum) if isinstance(momentum, int | float) else 0.0


class DistributedV1Optimizer(tf.compat.v1.train.Optimizer):
    """Wraps a TensorFlow 1 optimizer, so that ``compute_gradients`` reduces over the ranks."""

    def __init__(
        self,
        optimizer: Any,
        name: str | None,
        use_locking: bool,
        options: GradientOptions,
        backward_passes_per_step: int,
        average_aggregated_gradients: bool,
        scale_local_gradients: bool,
    ):
        if isinstance(optimizer, DistributedV1Optimizer):
            raise OptionError("the optimizer is already distributed; wrap it only once")
        if not isinstance(backward_passes_per_step, int) or backward_passes_per_step < 1:
            raise OptionError(
                f"backward_passes_per_step={backward_passes_per_step!r}; give an integer >= 1"
            )
        traits = OptimizerTraits(
            type(optimizer).__name__,
            family_of(kind.__name__ for kind in type(optimizer).__mro__),
            _momentum_of(optimizer),
        )
        options = options._replace(compression=compatible_compression(traits, options.compression))
        super().__init__(use_locking, name or f"Distributed{type(optimizer).__name__}")
        self._optimizer = self._track_trackable(optimizer, "optimizer")
        self._options = options
        self._local = LocalVariables(options.process_set, scale_local_gradients)
        self._passes_per_step = backward_passes_per_step
        self._divisor = backward_passes_per_step if average_aggregated_gradients else 1
        self._accumulators: dict[Any, _Accumulator] = {}

    def register_local_var(self, var: Any) -> None:
        """Exclude the gradient of a variable from the reduction."""
        self._local.add(var)

    @host.without_autograph
    def compute_gradients(self, *args: Any, **kwargs: Any) -> list[tuple[Any, Any]]:
        """Return the wrapped optimizer's ``(gradient, variable)`` pairs, reduced over the ranks."""
        pairs = list(self._optimizer.compute_gradients(*args, **kwargs))
        gradients, variables = [g for g, _ in pairs], [v for _, v in pairs]
        present = [i for i, g in enumerate(gradients) if g is not None]
        if self._passes_per_step == 1 or not present:
            gradients = reduce_gradients(gradients, variables, self._options, self._local)
        else:
            sums = self._accumulate(
                [gradients[i] for i in present], [variables[i] for i in present]
            )
            for i, gradient in zip(present, sums, strict=True):
                gradients[i] = gradient
        return list(zip(gradients, variables, strict=True))

    def _accumulate(self, gradients: Sequence[Any], variables: Sequence[Any]) -> list[Any]:
        """Add gradients to their sums; in the last pass of a step, reduce and clear the sums."""
        accumulators = self._find_accumulators(variables)
        dense = [tf.convert_to_tensor(g) for g in gradients]
        added = [a.total.assign_add(g) for a, g in zip(accumulators, dense, strict=True)]
        passes = accumulators[0].passes
        with tf.control_dependencies(added):
            count = tf.convert_to_tensor(passes.assign_add(1))

        def reduce() -> list[Any]:
            sums = [a.total.read_value() / self._divisor for a in accumulators]
            reduced = reduce_gradients(sums, variables, self._options, self._local)
            with tf.control_dependencies(reduced):
                cleared = [a.total.assign(tf.zeros_like(a.total)) for a in accumulators]
                cleared.append(passes.assign(0))
            with tf.control_dependencies(cleared):
                return [tf.identity(g) for g in reduced]

        is_last = tf.equal(count, self._passes_per_step)
        return list(v1.cond(is_last, reduce, lambda: dense, strict=True))

    def _find_accumulators(self, variables: Sequence[Any]) -> list[_Accumulator]:
        def zeros(shape: Any, dtype: Any) -> Any:
            # Local variables are neither broadcast nor saved, as in Horovod.
            return v1.Variable(
                lambda: tf.zeros(shape, dtype),
                trainable=False,
                collections=[v1.GraphKeys.LOCAL_VARIABLES],
                name="accumulator",
                use_resource=True,
            )

        known = [self._accumulators.get(v.ref()) for v in variables]
        if not any(known):
            with tf.init_scope():
                passes = zeros((), tf.int32)
                for v in variables:
                    total = zeros(v.shape, v.dtype.base_dtype)
                    self._accumulators[v.ref()] = _Accumulator(total, passes)
        elif not all(a is not None and a.passes is known[0].passes for a in known):  # type: ignore[union-attr]
            raise OptionError(
                "with backward_passes_per_step, one optimizer cannot train overlapping sets of "
                "variables; create a DistributedOptimizer for each set"
            )
        return [self._accumulators[v.ref()] for v in variables]

    @host.without_autograph
    def apply_gradients(
        self,
        grads_and_vars: Iterable[tuple[Any, Any]],
        global_step: Any = None,
        name: str | None = None,
        **kwargs: Any,
    ) -> Any:
        """Apply gradients with the wrapped optimizer, unless they are still being accumulated.

        As in Horovod, ``global_step`` counts every backward pass.
        """
        pairs = list(grads_and_vars)

        def apply() -> Any:
            return self._optimizer.apply_gradients(pairs, global_step, name, **kwargs)

        def skip() -> Any:
            return tf.no_op() if global_step is None else global_step.assign_add(1)

        found = [self._accumulators[v.ref()] for _, v in pairs if v.ref() in self._accumulators]
        if not found:
            return apply()
        with tf.control_dependencies([g for g, _ in pairs if g is not None]):
            is_complete = tf.equal(found[0].passes.read_value(), 0)
        if tf.executing_eagerly():
            return apply() if is_complete else skip()
        return v1.cond(is_complete, lambda: tf.group(apply()), lambda: tf.group(skip()))

    def get_slot(self, *args: Any, **kwargs: Any) -> Any:
        """Return a slot of the wrapped optimizer."""
        return self._optimizer.get_slot(*args, **kwargs)

    def get_slot_names(self) -> Any:
        """Return the names of the wrapped optimizer's slots."""
        return self._optimizer.get_slot_names()

    def variables(self) -> Any:
        """Return the variables of the wrapped optimizer."""
        return self._optimizer.variables()
