"""The callback that broadcasts a model and its optimizer when training begins."""

import weakref
from collections.abc import Callable, Collection
from typing import Any

import keras

from hpc_dl.checkpoint.parts.on_keras import has_custom_step
from hpc_dl.errors import OptionError, ReplicaDivergenceError, UnsupportedError
from hpc_dl.keras import backend
from hpc_dl.keras.backend import to_numpy
from hpc_dl.keras.callbacks.coordination import ModelCallback
from hpc_dl.keras.callbacks.monitored import combine_monitored_first
from hpc_dl.keras.model_broadcast import broadcast_model
from hpc_dl.keras.optimizer import distributions_of, is_distributed
from hpc_dl.sync.parameters import LocalVariables
from hpc_dl.sync.replica_guard import check_replicas
from hpc_dl.training.keras_api import (
    build_optimizer,
    is_keras2,
    is_optimizer_built,
    keras_of,
    steps_per_execution,
    variable_path,
)
from hpc_dl.world import allgather_object, size
from hpc_dl.world.process_sets import global_process_set


class BroadcastGlobalVariablesCallback(ModelCallback):
    """Broadcast the model and its optimizer from one rank before the first batch.

    This includes state that layers keep outside variables, such as vocabularies. Seeds are not
    broadcast, because each rank draws its own dropout masks and augmentations.

    A model without an ``Input`` is built from the shapes of the data. If only a batch can build it,
    it is broadcast after the first batch, as in Horovod.
    """

    of_all_ranks = True

    def __init__(
        self,
        root_rank: int,
        device: str = "",
        local_variables: keras.Variable | Collection[keras.Variable] | None = None,
    ):
        """Create the callback.

        Args:
            root_rank: The rank that has loaded a checkpoint, or any rank if none has.
            device: Ignored; accepted for compatibility with Horovod.
            local_variables: Variables that are not broadcast.
        """
        super().__init__()
        self.root_rank = root_rank
        self.broadcast_done = False
        self._checks_step = False
        self._has_stepped = False
        """Whether this ``fit`` has taken a step since the broadcast."""
        self._last_optimizer: weakref.ref[Any] | None = None
        """The optimizer of the last ``fit``; another model, or ``compile``, has another one."""
        self._local = LocalVariables(global_process_set, scale=False)
        given = [] if local_variables is None else local_variables
        for variable in given if isinstance(given, list | tuple | set) else [given]:
            self.register_local_var(variable)

    def register_local_var(self, variable: keras.Variable) -> None:
        """Exclude a variable from the broadcast."""
        if not hasattr(variable, "assign"):
            raise OptionError(
                f"local_variables: {variable!r} is not a variable; pass Keras variables"
            )
        if backend.NAME == "jax":
            raise backend.adapter.unsupported("local_variables")
        self._local.add(variable)

    def set_model(self, model: keras.Model) -> None:
        """Attach the callback to a model, which is broadcast unless it has been already."""
        super().set_model(model)
        if self.coordinator is not None and not global_process_set.is_single():
            combine_monitored_first(self.coordinator, model)
            self.coordinator.checks_plain_optimizer = False  # It knows no local variables.
        optimizer = getattr(model, "optimizer", None) or model
        if self._last_optimizer is not None and self._last_optimizer() is not optimizer:
            self.broadcast_done = False
        self._last_optimizer = weakref.ref(optimizer)

    def on_train_begin(self, logs: dict[str, Any] | None = None) -> None:
        """Broadcast now if the model is built on all ranks, and otherwise once data arrives."""
        self.broadcast_done = self.broadcast_done or global_process_set.is_single()
        is_reduced = bool(distributions_of(self.model)) or has_custom_step(self.model)
        self._checks_step = not (is_reduced or self.broadcast_done)
        self._has_stepped = False
        if self.broadcast_done:
            return
        if backend.NAME == "jax":  # A stateless step creates no further variables.
            self._broadcast()
            self.broadcast_done = True
        elif all(allgather_object(is_built(self.model))):
            self._broadcast()
        else:
            call_before_first_batch(self.model, self._build_and_broadcast)

    def on_train_batch_begin(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        """Compare the weights once all callbacks have ended the first step.

        Raises:
            ReplicaDivergenceError: The optimizer is not distributed, and the first step has given
                the ranks different weights. Raised on every rank.
        """
        if self._checks_step and self._has_stepped:
            # The weights are the proof, because the gradients may be reduced in many other ways.
            self._checks_step = False
            self._compare_unreduced("the first step")

    def on_train_batch_end(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        """Broadcast after the first batch if that was impossible before."""
        if self.broadcast_done:
            self._has_stepped = True
        else:
            self._broadcast()
            self.broadcast_done = True

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Synchronize the weights of a strategy, or compare them if there is no reduction.

        Raises:
            ReplicaDivergenceError: The weights differ between ranks. Raised on every rank.
        """
        if is_distributed(self.model.optimizer):
            self.model.optimizer.finish()
        elif size() > 1:
            self._compare_unreduced(f"epoch {epoch + 1}")

    def _compare_unreduced(self, when: str) -> None:
        # `FitCoordinator` checks the variables of distributed optimizers in attributes, some of
        # which may differ.
        others = {id(v) for d in distributions_of(self.model) for v in d.trained}
        variables = self.model.trainable_variables
        shared = [v for v in variables if v not in self._local and id(v) not in others]
        named = [(variable_path(v), to_numpy(v)) for v in shared]
        group = global_process_set.group()
        try:
            with group.operation("fit", "replica guard"):
                check_replicas(group.comm, named, when)
        except ReplicaDivergenceError as error:
            raise ReplicaDivergenceError(
                f"after {when} the replicas differ, because model {self.model.name!r} has weights "
                "that no distributed optimizer trains. Wrap each optimizer in "
                "hvd.DistributedOptimizer, load a saved model with hvd.load_model, or call "
                "hvd.fit(model, ...). If the weights are meant to differ, pass them as "
                "local_variables. If the script averages them itself, replace this callback with "
                "a call of hvd.broadcast_global_variables(0, model)"
            ) from error

    def _build_and_broadcast(self, data: Any) -> None:
        """Build the model if necessary, and broadcast it if that succeeds on all ranks.

        Raises:
            UnsupportedError: The model cannot be built yet, and the ranks would take several steps
                with different weights. Raised on every rank.
        """
        reason = ""
        try:
            build_model(self.model, data)
        except Exception as error:  # A user's call() may raise any error on symbolic inputs.
            reason = f"{type(error).__name__}: {error}"
        reasons = [reason for reason in allgather_object(reason) if reason]
        if not reasons:
            self._broadcast()
        elif (steps := steps_per_execution(self.model)) > 1:
            raise UnsupportedError(
                f"model {self.model.name!r} cannot be built before its first batch "
                f"({reasons[0]}), and with steps_per_execution={steps} the ranks would take "
                "several steps with different weights; call the model on some data before fit()"
            )

    def _broadcast(self) -> None:
        optimizer = self.model.optimizer
        if optimizer is not None and not is_optimizer_built(optimizer):
            build_optimizer(optimizer, self.model.trainable_variables)
        others = [x.optimizer for x in distributions_of(self.model)]
        stays = self._local.__contains__
        self.broadcast_done = broadcast_model(self.model, self.root_rank, stays, others)


def is_built(model: Any) -> bool:
    """Return whether a model has all its variables."""
    # Models that train others, such as GANs, may have no call(), and then are never built.
    calls = type(model).call is not keras_of(model).Model.call
    return all(layer.built for layer in model._flatten_layers(include_self=calls))


def build_model(model: Any, data: Any) -> None:
    """Create the variables of a model, as its first batch would.

    Args:
        data: The argument of the training function. No batch is consumed.
    """
    if is_built(model) or backend.NAME != "tensorflow":
        return  # On torch, Keras has built the model by now.
    import tensorflow as tf
    from keras.src.backend import compute_output_spec

    from hpc_dl.keras.fitting.marks import unmark

    def symbolic(spec: Any) -> Any:
        known = hasattr(spec, "shape") and hasattr(spec, "dtype")
        return keras.KerasTensor(spec.shape, spec.dtype.name) if known else None

    x, _, _ = keras.utils.unpack_x_y_sample_weight(unmark(data.element_spec))

    def trace(training: bool) -> None:
        if is_keras2(model):
            tf.function(lambda inputs: model(inputs, training=training)).get_concrete_function(x)
        else:
            compute_output_spec(model, tf.nest.map_structure(symbolic, x), training=training)

    trace(training=True)
    if not is_built(model):  # Some layers may be called only in inference.
        trace(training=False)


def call_before_first_batch(model: Any, act: Callable[[Any], None]) -> None:
    """Make ``fit`` call ``act`` once with its data, before the first batch.

    Call this from ``on_train_begin``.
    """
    inner = model.train_function
    acted = False

    def run(data: Any) -> Any:
        nonlocal inner, acted
        if not acted:
            acted = True
            outer = model.train_function  # It may wrap this function by now.
            act(data)
            if model.train_function is not outer:  # Adapted layers replace the function.
                inner, model.train_function = model.train_function, outer
        return inner(data)

    model.train_function = run
