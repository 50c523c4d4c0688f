"""Compare metrics, layers and reused callbacks on several ranks with one process.

Run it on any number of ranks, with KERAS_BACKEND or TF_USE_LEGACY_KERAS set as needed.
"""

import tempfile
from pathlib import Path

import numpy as np

import hpc_dl.keras as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.keras.backend import to_numpy
from hpc_dl.keras.sync_batch_norm import sync_batch_norm_for
from hpc_dl.training.keras_api import default_keras, optimizer_variables

keras = default_keras()
IS_KERAS2 = keras.__name__ == "tf_keras"


def linear(*first):
    dense = keras.layers.Dense(1, "sigmoid", kernel_initializer="ones")
    return keras.Sequential([keras.Input((2,)), *first, dense])


def own(*arrays):
    """Return this rank's rows; later ranks get more."""
    ends = np.arange(hvd.size() + 1) ** 2 * len(arrays[0]) // hvd.size() ** 2
    return tuple(x[ends[hvd.rank()] : ends[hvd.rank() + 1]] for x in arrays)


def assert_same_on_all_ranks(value):
    for other in hvd.allgather_object(value):
        np.testing.assert_equal(other, value)


class Latest(keras.metrics.Metric):
    """A metric whose state is not a sum."""

    def __init__(self):
        super().__init__(name="latest")
        if IS_KERAS2:
            import tensorflow as tf

            mean = tf.VariableAggregation.MEAN
            self.value = self.add_weight("value", initializer="zeros", aggregation=mean)
        else:
            self.value = self.add_variable((), "zeros", aggregation="mean", name="value")

    def update_state(self, y_true, y_pred, sample_weight=None):
        self.value.assign(3.0)

    def result(self):
        return self.value * 1


def metrics_equal_those_of_one_process(folder):
    """The shards are uneven, and the first has no positives."""
    x = np.random.default_rng(0).normal(size=(36, 2)).astype("float32")
    y = ((x[:, :1] > 0) & (np.arange(36)[:, None] > 17)).astype("float32")

    def fit(optimizer, train, test, callbacks):
        m, model = keras.metrics, linear()
        metrics = [m.Recall(name="recall"), m.AUC(name="auc"), m.R2Score(name="r2"), Latest()]
        model.compile(optimizer, "mse", metrics=[*metrics, m.TruePositives(name="hits")])
        options = {"validation_data": test, "validation_batch_size": 5, "validation_freq": 2}
        return model.fit(*train, 36, 2, 0, callbacks, **options).history

    expected = fit(keras.optimizers.SGD(0.0), (x, 1 - y), (x, y), [])
    path = str(folder / "best.keras")
    best = hvd.callbacks.BestModelCheckpoint("recall", mode="max", filepath=path)
    callbacks = [best, hvd.callbacks.MetricAverageCallback()]
    optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.0))
    found = fit(optimizer, own(x, 1 - y), own(x, y), callbacks)
    assert found.keys() == expected.keys()
    for name, values in expected.items():
        np.testing.assert_allclose(found[name], values, 1e-5, 1e-6, err_msg=name)
    np.testing.assert_allclose(best.best, expected["recall"][0], 1e-5)
    assert Path(path).exists()
    assert_same_on_all_ranks(found)


def batch_normalization_is_synchronized(folder):
    x = np.random.default_rng(0).normal(5, 3, size=(4 * hvd.size(), 2)).astype("float32")

    def train(layer, optimizer, x):
        model = linear(keras.layers.Dense(2, kernel_initializer="identity"), layer)
        model.compile(optimizer, "mse")
        model.fit(x, x[:, :1], len(x), 2, 0)
        return model.get_weights()

    expected = train(keras.layers.BatchNormalization(), keras.optimizers.SGD(0.1), x)
    for layer in (keras.layers.BatchNormalization(synchronized=True), sync_batch_norm_for(keras)()):
        optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.1))
        found = train(layer, optimizer, x[hvd.rank() :: hvd.size()])
        for a, b in zip(found, expected, strict=True):
            np.testing.assert_allclose(a, b, 1e-4, 1e-5)


def callbacks_serve_another_model(folder):
    """The second model differs between ranks, has no ``Input``, and has longer epochs."""
    rates = []
    callbacks = [
        hvd.callbacks.BroadcastGlobalVariablesCallback(0),
        hvd.callbacks.MetricAverageCallback(),
        hvd.callbacks.LearningRateScheduleCallback(0.1, lambda e: 1 - e / 2, staircase=False),
        keras.callbacks.LambdaCallback(
            on_batch_end=lambda batch, logs: rates.append(to_numpy(model.optimizer.learning_rate))
        ),
    ]
    optimizers = keras.optimizers.legacy if IS_KERAS2 else keras.optimizers
    for steps, first in ((1, [keras.Input((2,))]), (4, [])):
        keras.utils.set_random_seed(hvd.rank())
        model = keras.Sequential([*first, keras.layers.Dense(1)])
        model.compile(hvd.DistributedOptimizer(optimizers.SGD(0.1, momentum=0.9)), "mse")
        x = np.random.normal(size=(steps, 2))
        rates.clear()
        model.fit(x, x[:, 0], 1, 2, 0, callbacks)
        np.testing.assert_allclose(rates, 0.1 * (1 - np.arange(2 * steps) / steps / 2), 1e-6)
        assert_same_on_all_ranks(model.get_weights())


def a_checkpointer_restores_the_optimizer(folder):
    x = np.random.default_rng(hvd.rank()).normal(size=(4, 2))
    for number, kinds in enumerate([keras.optimizers, keras.optimizers.legacy][: 1 + IS_KERAS2]):
        states = []
        for _ in range(2):
            model = linear()
            model.compile(hvd.DistributedOptimizer(kinds.Adam(0.1)), "mse")
            checkpoint = Checkpointer(folder / str(number), may_change=["model"])
            with checkpoint.track(model=model):
                if checkpoint.restore() is None:
                    saves = hvd.callbacks.CheckpointCallback(checkpoint)
                    model.fit(x, x[:, 0], 2, verbose=0, callbacks=[saves])
            variables = [*model.weights, *optimizer_variables(model.optimizer)]
            states.append([to_numpy(v) for v in variables])
        np.testing.assert_equal(*states)


CHECKS = (
    metrics_equal_those_of_one_process,
    batch_normalization_is_synchronized,
    callbacks_serve_another_model,
    a_checkpointer_restores_the_optimizer,
)


def main():
    hvd.init()
    for check in CHECKS:
        with tempfile.TemporaryDirectory() as folder:
            check(Path(hvd.broadcast_object(folder)))
            hvd.allgather_object(None)
        print("passed", check.__name__, flush=True)


if __name__ == "__main__":
    main()
