"""Small models, datasets and comparisons for the tests of ``hvd.fit``, in Keras 3 and Keras 2."""

import functools
import importlib

import keras
import numpy as np
import pytest
from keras_training import BACKEND, equal_on_all_ranks

import hpc_dl.keras as hvd
from hpc_dl.training import omissions


def package_or_skip(name):
    if name == "tf_keras" and BACKEND != "tensorflow":
        pytest.skip("Keras 2 needs TensorFlow")
    return pytest.importorskip(name)


def samples(count, dtype="float64"):
    x = np.random.default_rng(count).normal(size=(count, 3)).astype(dtype)
    return x, (x.sum(axis=1, keepdims=True) > 0).astype(dtype)


def network(package=keras, seed=0, dropout=0.0, optimizer=None, named=False):
    """Return a compiled classifier, whose metrics include a count and a ratio of counts."""
    package.utils.set_random_seed(seed)
    inputs = package.Input((3,), name="features")
    hidden = package.layers.Dense(4, "tanh")(inputs)
    if dropout:
        hidden = package.layers.Dropout(dropout)(hidden)
    outputs = package.layers.Dense(1, "sigmoid")(hidden)
    model = package.Model({"features": inputs} if named else inputs, outputs)
    metrics = [package.metrics.TruePositives(name="hits"), package.metrics.Recall(name="recall")]
    optimizer = optimizer or package.optimizers.SGD(0.5, momentum=0.5)
    model.compile(optimizer, "binary_crossentropy", metrics=metrics, jit_compile=False)
    return model


def assert_same_training(found, expected):
    """Compare two histories, and the weights of their models."""
    assert equal_on_all_ranks(found.model.get_weights())
    for a, b in zip(found.model.get_weights(), expected.model.get_weights(), strict=True):
        np.testing.assert_allclose(a, b, atol=1e-5)
    assert found.history.keys() == expected.history.keys()
    for name, values in expected.history.items():
        if name == "hits" and BACKEND == "torch":
            continue  # In one process, the validation overwrites this count.
        assert found.history[name] == pytest.approx(values, abs=1e-5), name


def warned():
    """Return the warnings of rank 0 since the last call, on every rank."""
    text = hvd.broadcast_object("\n".join(omissions.reported))
    omissions.reported.clear()
    return text


class _OfKeras:
    @classmethod
    @functools.cache
    def of(cls, package):
        """Return a subclass for ``keras`` or ``tf_keras``."""
        return type(cls.__name__, (cls, cls.base(package)), {})


class Batches(_OfKeras):
    """A dataset that notes its reads, and may augment and shuffle with NumPy's global generator."""

    def __init__(self, x, y, batch_size, is_random=False, **options):
        super().__init__(**options)
        self.x = x.astype("float32")
        self.y = y.astype("float32")
        self.reads = []
        self._order = np.arange(len(x))
        self._batch_size = batch_size
        self._is_random = is_random

    @staticmethod
    def base(package):
        return package.utils.Sequence

    def __reduce__(self):
        # Worker processes cannot look up the class that `of` has made.
        package = "keras" if isinstance(self, keras.utils.PyDataset) else "tf_keras"
        return _empty_batches, (package,), vars(self)

    def __len__(self):
        return -(-len(self.x) // self._batch_size)

    def __getitem__(self, index):
        self.reads.append(index)
        rows = self._order[index * self._batch_size :][: self._batch_size]
        scale = np.random.uniform(0.8, 1.2) if self._is_random else 1.0
        return self.x[rows] * np.float32(scale), self.y[rows]

    def on_epoch_end(self):
        if self._is_random:
            np.random.shuffle(self._order)


def _empty_batches(package):
    return object.__new__(Batches.of(importlib.import_module(package)))


class CrashError(Exception):
    pass


class Crash(_OfKeras):
    """A callback that fails before a batch of an epoch, unless that pair is None."""

    def __init__(self, when, logger):
        super().__init__()
        self._logger = logger
        self._when = when

    @staticmethod
    def base(package):
        return package.callbacks.Callback

    def on_epoch_begin(self, epoch, logs=None):
        self._epoch = epoch

    def on_train_batch_begin(self, batch, logs=None):
        if (self._epoch, batch) == self._when:
            if file := getattr(self._logger, "csv_file", None):  # It would stay open.
                file.close()
            raise CrashError
