"""The sampler under tf.data and under Keras' ``fit``, both of which read ahead on threads."""

import os

os.environ.setdefault("TF_CPP_MIN_LOG_LEVEL", "3")

from typing import Any
from unittest.mock import Mock

import keras
import numpy as np
import pytest
import tensorflow as tf
from sampler_resumed import SAMPLES, Batches, check_resumed

from hpc_dl.data import ShardedSampler
from hpc_dl.data.batches import keep_order
from hpc_dl.keras.callbacks import CheckpointCallback

pytestmark = [
    pytest.mark.system,
    pytest.mark.filterwarnings("ignore:__array__ implementation:DeprecationWarning"),
]


def test_tf_data() -> None:
    def train(sampler: ShardedSampler, steps: int | None) -> Batches:
        batches = tf.data.Dataset.from_generator(
            lambda: sampler.batches, output_signature=tf.TensorSpec([None], tf.int64)
        )
        trained: Batches = []
        while sampler.epoch < 2:
            for batch in sampler.count(batches.prefetch(4)):
                trained.append(batch.numpy().tolist())
                if len(trained) == steps:
                    return trained
        return trained

    check_resumed(train)


def test_tf_data_keeps_the_order_of_batches() -> None:
    sampler = ShardedSampler(SAMPLES, 0, 1, 6)
    options = tf.data.Options()
    options.deterministic = False
    batches = tf.data.Dataset.from_generator(
        lambda: sampler.batches, output_signature=tf.TensorSpec([None], tf.int64)
    )
    loop = keep_order(batches.with_options(options), warn=True)
    assert loop.options().deterministic is True  # type: ignore[attr-defined]
    assert keep_order(batches, warn=True) is batches


class Numbers(keras.utils.PyDataset):
    """Samples that are their own numbers."""

    def __init__(self, sampler: ShardedSampler, **options: Any):
        super().__init__(**options)
        self.sampler = sampler
        self.on_epoch_end()

    def on_epoch_end(self) -> None:
        self.rest = self.sampler.rest()

    def __len__(self) -> int:
        return -(-len(self.rest) // self.sampler.batch_size)

    def __getitem__(self, index: int) -> tuple[np.ndarray, np.ndarray]:
        size = self.sampler.batch_size
        chosen = self.rest[index * size : (index + 1) * size, np.newaxis]
        return chosen.astype(np.float32), chosen


class Counter(keras.callbacks.Callback):
    """Counts steps, and stops after some."""

    def __init__(self, sampler: ShardedSampler, steps: int | None):
        super().__init__()
        self.sampler, self.left = sampler, steps

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        self.sampler.advance()
        if self.left is not None:
            self.left -= 1
            self.model.stop_training = self.left == 0


@pytest.mark.parametrize("workers", [1, 2])
def test_py_dataset(workers: int) -> None:
    def train(sampler: ShardedSampler, steps: int | None) -> Batches:
        trained: Batches = []

        def loss(numbers: Any, output: Any) -> Any:
            trained.append(keras.ops.convert_to_numpy(numbers)[:, 0].tolist())
            return keras.ops.mean(output)

        model = keras.Sequential([keras.layers.Input((1,)), keras.layers.Dense(1)])
        model.compile("sgd", loss, run_eagerly=True)
        model.test_on_batch(*Numbers(sampler)[0])  # builds it, so that fit need not take a batch
        trained.clear()
        for end in [sampler.epoch + 1, 2]:
            model.fit(
                Numbers(sampler, workers=workers),
                initial_epoch=sampler.epoch,
                epochs=end,
                callbacks=[Counter(sampler, steps)],
                shuffle=False,
                verbose=0,
            )
            if model.stop_training:
                break
        return trained

    check_resumed(train)


def test_the_last_step_of_an_epoch_is_saved_after_what_follows_it() -> None:
    """A run that goes on from there begins the next epoch."""
    done = list[str]()
    checkpoint = Mock()
    checkpoint.step.side_effect = lambda step, loss: done.append(f"step {step}")
    callbacks = [
        keras.callbacks.LambdaCallback(on_epoch_end=lambda epoch, logs: done.append("others")),
        CheckpointCallback(checkpoint, 4),
    ]
    model = keras.Sequential([keras.layers.Input((1,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    x = np.zeros((4, 1))
    model.fit(x, x, batch_size=2, initial_epoch=2, epochs=4, callbacks=callbacks, verbose=0)
    assert done == ["step 5", "others", "step 6", "step 7", "others", "step 8"]
