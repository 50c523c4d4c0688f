"""The Keras 3 training loop of the jobs, for image classifiers."""

import os
from collections.abc import Iterator
from typing import Any

import keras
import numpy as np
from numpy.typing import NDArray

import hpc_dl.keras as hvd
from hpc_dl.core import resources
from hpc_dl.data import Batch, ShardedSampler
from hpc_dl.jobs.training.plan import Outcome, TrainingPlan
from hpc_dl.jobs.training.rank_state import RankSums, SentBytes, StepStatistics
from hpc_dl.jobs.training.schedule import Schedule
from hpc_dl.jobs.training.session import Session
from hpc_dl.keras.backend import to_numpy
from hpc_dl.keras.callbacks.divergence import BatchLosses, skip_next_batch
from hpc_dl.keras.callbacks.metrics import ReportLoss
from hpc_dl.keras.callbacks.save import PreserveRandomState
from hpc_dl.observe import weights_digest

Logs = dict[str, float]


#: Keras' dtype policy for each value of ``--precision`` that changes it.
_POLICIES = {"bf16": "mixed_bfloat16", "fp16": "mixed_float16"}


def has_accelerator() -> bool:
    """Return whether this rank computes on an accelerator."""
    return "cpu" not in hvd.device().lower()


def precisions() -> tuple[str, ...]:
    """Return the values of ``--precision`` that this rank's device supports."""
    if not has_accelerator():
        return ("fp32", "bf16", "fp16")
    if keras.backend.backend() == "torch":
        from hpc_dl.jobs.training import compute_torch

        return compute_torch.precisions()
    if keras.backend.backend() == "jax":
        import jax

        is_ampere = float(getattr(jax.local_devices()[0], "compute_capability", 0)) >= 8
        return ("fp32", "tf32", "bf16", "fp16") if is_ampere else ("fp32", "fp16")
    import tensorflow as tf

    details = tf.config.experimental.get_device_details(tf.config.get_visible_devices("GPU")[0])
    is_ampere = details.get("compute_capability", (0, 0)) >= (8, 0)
    return ("fp32", "tf32", "bf16", "fp16") if is_ampere else ("fp32", "fp16")


def set_precision(precision: str) -> None:
    """Select one of `precisions` for the models that are built afterwards.

    Weights stay float32. With ``"fp16"``, also pass the optimizer through `with_loss_scaling`.
    """
    if precision in _POLICIES:
        keras.config.set_dtype_policy(_POLICIES[precision])
    elif precision == "tf32" and keras.backend.backend() == "torch":  # the others' default
        import torch

        torch.set_float32_matmul_precision("high")


def with_loss_scaling(optimizer: keras.optimizers.Optimizer) -> keras.optimizers.Optimizer:
    """Add dynamic loss scaling to an optimizer if the dtype policy computes in float16."""
    is_half = keras.config.dtype_policy().compute_dtype == "float16"
    return keras.optimizers.LossScaleOptimizer(optimizer) if is_half else optimizer


def own_device() -> None:
    """Limit this rank to its share of the cores; ``hvd.init()`` has already selected its GPU.

    Call this before Keras computes anything, because TensorFlow cannot change it later.
    """
    if keras.backend.backend() == "torch":
        from hpc_dl.jobs.training import torch_loop

        torch_loop.own_device()
        return
    if keras.backend.backend() == "jax":  # XLA uses the cores to which this rank is bound.
        return
    import tensorflow as tf

    cores = resources.cores() // hvd.local_size()
    wanted = int(os.environ.get("OMP_NUM_THREADS", "0") or 0) or cores
    tf.config.threading.set_intra_op_parallelism_threads(max(1, min(cores, wanted)))


def fit(model: keras.Model, plan: TrainingPlan, session: Session, schedule: Schedule) -> Outcome:
    """Train from the session's latest checkpoint, and evaluate after each epoch.

    Collective: every rank must call it.

    Args:
        model: A model compiled with a distributed optimizer and the metric ``"accuracy"``.
        plan: This rank's batches.
        session: Records metrics and saves checkpoints.
        schedule: A factor on the optimizer's initial learning rate.
    """
    counter, sent = _StepCounter(plan.sampler, plan.balance is not None), SentBytes(model.optimizer)
    rates = _LearningRate(plan, schedule, float(model.optimizer.learning_rate))
    recorder = _EpochRecorder(plan, session, counter, StepStatistics(model.optimizer))
    recorder.set_model(model)
    sums = RankSums(recorder.sums, recorder.resume)
    # A resumed run may call finish() before its first fit().
    model.optimizer.distribution.average_statistics_of(model)
    session.begin(plan, model=model, sums=sums, sent=sent)
    session.train(lambda: _train_epochs(model, plan, session, counter, rates, recorder))
    if not recorder.tested:
        recorder.tested = _test(model, plan)
    weights = ((v.path, keras.ops.convert_to_numpy(v)) for v in model.trainable_variables)
    return Outcome(
        recorder.tested.get("loss"),
        recorder.tested.get("accuracy"),
        sent.bytes_sent,
        sent.bytes_dense,
        weights_digest(weights),
    )


def _train_epochs(
    model: keras.Model,
    plan: TrainingPlan,
    session: Session,
    counter: "_StepCounter",
    rates: "_LearningRate",
    recorder: "_EpochRecorder",
) -> None:
    """Train from the restored state to the end."""
    model.optimizer.learning_rate = rates.next()
    # Later on, ranks may legitimately differ, as in their batch-norm statistics.
    if not session.resumed and not plan.done:
        if not model.optimizer.built:
            model.optimizer.build(model.trainable_variables)
        hvd.broadcast_global_variables(0, model)
    every = [
        counter,  # First, so that the other callbacks see the position after the step.
        rates,
        ReportLoss(),
        recorder,
    ]
    if session.run.epoch < plan.sampler.epoch:  # The last epoch has ended, but is not recorded yet.
        session.complete_epoch(plan, model.optimizer.finish)
        recorder.record()
    while plan.sampler.epoch < plan.epochs:
        # All epochs of one fit() have the same length, so a partial epoch needs its own call.
        end = plan.sampler.epoch + 1 if plan.sampler.step else plan.epochs
        model.fit(
            _in_backend_layout(plan.all_training_batches()),
            initial_epoch=plan.sampler.epoch,
            epochs=end,
            steps_per_epoch=plan.steps - plan.sampler.step,
            shuffle=False,
            verbose=0,
            callbacks=[PreserveRandomState(), *every],
        )
        rates.base *= session.reshard(plan)
        model.optimizer.learning_rate = rates.next()
        if session.run.epoch < plan.sampler.epoch:  # The failed ranks had no samples left.
            recorder.record()
    session.end(plan)


class _StepCounter(keras.callbacks.Callback):
    """Counts consumed samples and completed steps, because Keras prefetches batches."""

    def __init__(self, sampler: ShardedSampler, weighted: bool):
        super().__init__()
        self.images = 0
        """The number of images in the last step, over all ranks."""
        self.own_images = 0.0
        """This rank's share of them."""
        self._sampler, self._weighted = sampler, weighted

    def on_train_batch_begin(self, batch: int, logs: Logs | None = None) -> None:
        if self._weighted:
            self.model.optimizer.count_samples(self._sampler.next_batch_size)

    def on_train_batch_end(self, batch: int, logs: Logs | None = None) -> None:
        self.images = self._sampler.advance()
        self.own_images = self.images * self._sampler.weight / self._sampler.size


class _EpochRecorder(keras.callbacks.Callback):
    """Reports each step to the session, and evaluates and records each epoch."""

    def __init__(
        self,
        plan: TrainingPlan,
        session: Session,
        counter: _StepCounter,
        statistics: StepStatistics,
    ):
        super().__init__()
        self._statistics = statistics
        self.tested: Logs = {}
        self._plan, self._session, self._run = plan, session, session.run
        self._counter = counter
        self._losses = BatchLosses()
        #: This rank's [sum of losses, correct predictions, images], before and since resuming
        #: mid-epoch.
        self._before, self._since = np.zeros(3), np.zeros(3)

    def sums(self) -> NDArray[np.float64]:
        """Return this rank's metric sums for the current epoch."""
        return self._before + self._since

    def resume(self, sums: NDArray[np.float64]) -> None:
        """Resume mid-epoch from saved metric sums."""
        self._before, self._since = sums, np.zeros(3)

    def on_epoch_begin(self, epoch: int, logs: Logs | None = None) -> None:
        self._run.resume()
        self._losses = BatchLosses()

    def on_train_batch_begin(self, batch: int, logs: Logs | None = None) -> None:
        if self._session.skips(self._plan):
            skip_next_batch(self.model, {"loss": 0.0, "accuracy": 0.0, **self._losses.skip()})

    def on_train_batch_end(self, batch: int, logs: Logs | None = None) -> None:
        values = logs or {}
        loss = self._losses.add(values)
        self._statistics.step()
        self._run.step(
            self._counter.images,
            lambda: {name: values[name] for name in ("loss", "accuracy")},
            self._statistics.current,
        )
        # Keras reports means since its epoch began.
        images = self._since[2] + (0 if loss is None else self._counter.own_images)
        self._since[:] = values["loss"] * images, values["accuracy"] * images, images
        if self._session.step(self._plan, self.model.optimizer.finish, loss):
            # `fit` continues with the samples of the new membership.
            self.model.stop_training = True

    def on_epoch_end(self, epoch: int, logs: Logs | None = None) -> None:
        self._run.pause()
        if self._session.lost:  # The epoch may continue with the failed ranks' remaining samples.
            self.model.stop_training = True
        if self.model.stop_training:
            self.resume(self.sums())
        else:
            self.record()

    def record(self) -> None:
        """Evaluate the model, and record the epoch that has just ended."""
        self._session.check_parameters(self._plan)
        loss, right, images = hvd.allreduce(self.sums(), op=hvd.Sum, name="training")
        self._before, self._since = np.zeros(3), np.zeros(3)
        self.tested = _test(self.model, self._plan)
        self._run.record(
            {
                "loss": float(loss / images),
                "accuracy": float(right / images),
                **{f"test_{name}": value for name, value in self.tested.items()},
                "lr": float(self.model.optimizer.learning_rate),
            },
            self._statistics.end_epoch(),
        )


class _LearningRate(keras.callbacks.Callback):
    """Sets the learning rate of the next step."""

    def __init__(self, plan: TrainingPlan, schedule: Schedule, base: float):
        super().__init__()
        self.base = base
        self._plan, self._schedule = plan, schedule

    def next(self) -> float:
        return self.base * self._schedule(self._plan.scheduled) * self._plan.rate_factor

    def on_train_batch_end(self, batch: int, logs: Logs | None = None) -> None:
        self.model.optimizer.learning_rate = self.next()


class SgdWithL2(keras.optimizers.SGD):
    """SGD whose weight decay is part of the gradient, as PyTorch's is.

    Keras' own ``weight_decay`` bypasses the momentum, which makes it ten times weaker at a momentum
    of 0.9.
    """

    def __init__(self, *args: Any, l2: float = 0.0, **options: Any):
        """Add ``l2`` times the weight to the gradient of every variable that is not a vector."""
        super().__init__(*args, **options)
        self.l2 = l2

    def update_step(self, gradient: Any, variable: Any, learning_rate: Any) -> None:
        """Apply one SGD update to a variable."""
        if self.l2 and len(variable.shape) > 1:
            gradient = gradient + self.l2 * keras.ops.convert_to_tensor(variable)
        super().update_step(gradient, variable, learning_rate)

    def get_config(self) -> dict[str, Any]:
        return {**super().get_config(), "l2": self.l2}


class SmoothedCrossentropy(keras.losses.Loss):
    """Cross-entropy of integer labels with label smoothing.

    Keras smooths one-hot labels only.
    """

    def __init__(self, smoothing: float = 0.0):
        """Spread the probability mass ``smoothing``, in [0, 1), evenly over all classes."""
        super().__init__(name="cross_entropy")
        self.smoothing = smoothing

    def call(self, y_true: Any, y_pred: Any) -> Any:
        """Return the loss of each image from labels (n,) and logits (n, classes)."""
        logs = keras.ops.log_softmax(y_pred)
        labels = keras.ops.cast(keras.ops.reshape(y_true, (-1, 1)), "int32")
        right = keras.ops.squeeze(keras.ops.take_along_axis(logs, labels, axis=-1), -1)
        everywhere = keras.ops.mean(logs, axis=-1)
        return -(1 - self.smoothing) * right - self.smoothing * everywhere


def _test(model: keras.Model, plan: TrainingPlan) -> Logs:
    if plan.test is None:
        return {}
    # Batch-norm statistics differ between ranks, and rank 0's model is the one that is saved.
    moving = [v for v in model.non_trainable_variables if v.name.startswith("moving_")]
    if moving:
        hvd.broadcast_variables(moving, root_rank=0)

    def test(batches: Iterator[Batch]) -> Any:
        sums = np.zeros(3)
        for images, labels in _in_backend_layout(batches):
            values: Any = model.test_on_batch(images, labels, return_dict=True)
            model.reset_metrics()
            sums += np.array([values["loss"], values["accuracy"], 1.0]) * len(labels)
        return to_numpy(hvd.allreduce(sums, op=hvd.Sum, name="test"))

    loss, right, count = plan.test_all(test)
    return {"loss": float(loss / count), "accuracy": float(right / count)}


def _in_backend_layout(batches: Iterator[Batch]) -> Iterator[tuple[Any, Any]]:
    """Yield batches in Keras' configured image data format."""
    last = keras.config.image_data_format() == "channels_last"
    for images, labels in batches:
        yield images.transpose(0, 2, 3, 1) if last else images, labels
