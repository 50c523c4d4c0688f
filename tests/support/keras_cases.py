"""Small Keras scripts that must resume exactly: combinations of callbacks, options and data."""

import collections
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import numpy as np

import hpc_dl.keras as hvd
from hpc_dl.keras.backend import NAME, to_numpy
from hpc_dl.training.keras_api import default_keras, learning_rate_variable

keras = default_keras()
KIND = "keras2" if keras.__name__ == "tf_keras" else NAME
KERAS3, TENSORFLOW = ("tensorflow", "torch", "jax"), ("tensorflow", "keras2")
#: JAX reduces the gradients itself, so it has no compression, sharding or strategies.
REDUCING = ("tensorflow", "torch")
stock, ours, layers, optimizers = keras.callbacks, hvd.callbacks, keras.layers, keras.optimizers
BATCH = 2
#: Options of ``compile`` for all cases.
COMPILE_OPTIONS: dict[str, Any] = {}


def rows(count=6, seed=0):
    x = np.random.default_rng([seed, hvd.rank()]).normal(size=(count, 3)).astype("float32")
    return x, (x[:, :1] > 0).astype("float32")


def arrays(count=6, **options):
    x, y = rows(count)
    return {"x": x, "y": y, "batch_size": BATCH, **options}


def validated(**options):
    """The validation loss rises, as when a model overfits."""
    x, y = rows()
    return arrays(validation_data=(x, 1 - y), **options)


def dataset(count=6, seed=1):
    import tensorflow as tf

    return tf.data.Dataset.from_tensor_slices(rows(count)).shuffle(count, seed).batch(BATCH)


def generator():
    while True:
        x = np.random.normal(size=(BATCH, 3)).astype("float32")
        yield x, x[:, :1]


def loader():
    import torch

    data = torch.utils.data.TensorDataset(*map(torch.from_numpy, rows()))
    return torch.utils.data.DataLoader(data, BATCH, shuffle=True)


class Shuffled(keras.utils.Sequence):
    """Shuffles in place after each epoch, with NumPy's global RNG."""

    def __init__(self, noise=0.0):
        super().__init__()
        self.order, self.noise = np.arange(6), noise

    def __len__(self):
        return 3

    def __getitem__(self, i):
        x, y = (values[self.order[BATCH * i : BATCH * (i + 1)]] for values in rows())
        return x + (np.float32(np.random.normal(0, self.noise)) if self.noise else 0), y

    def on_epoch_end(self):
        np.random.shuffle(self.order)


class Batches(keras.utils.Sequence):
    """Has fixed batches, or adds noise from an RNG of its own."""

    def __init__(self, seed=0, noise=0.0, **options):
        super().__init__(**options)
        self.data, self.noise, self.dice = rows(seed=seed), noise, np.random.default_rng(0)

    def __len__(self):
        return 3

    def __getitem__(self, i):
        x, y = (values[BATCH * i : BATCH * (i + 1)] for values in self.data)
        return x + np.float32(self.noise * self.dice.normal()), y


def net(*middle, first=True):
    start = [keras.Input((3,))] if first else []
    return keras.Sequential([*start, layers.Dense(4, "tanh"), *middle, layers.Dense(1, "sigmoid")])


class Subclassed(keras.Model):
    def __init__(self):
        super().__init__()
        self.inner, self.outer = layers.Dense(4, "tanh"), layers.Dense(1)

    def call(self, x):
        return self.outer(self.inner(x))


def half():
    keras.mixed_precision.set_global_policy("mixed_float16")
    try:
        return net()
    finally:
        keras.mixed_precision.set_global_policy("float32")


def scale_rate(model, factor):
    rate = learning_rate_variable(model.optimizer)
    rate.assign(to_numpy(rate) * np.float32(factor))


class Attributes(stock.Callback):
    """Steers the learning rate with state in many kinds of attributes."""

    def __init__(self):
        super().__init__()
        self.recent, self.seen = collections.deque(maxlen=2), collections.defaultdict(int)
        self.dice, self.total = np.random.default_rng(0), np.zeros(2)
        self.mean = keras.metrics.Mean()

    def on_train_begin(self, logs=None):
        self.count = 0
        scale_rate(self.model, 0.5)

    def on_epoch_begin(self, epoch, logs=None):
        self.in_epoch = []
        bias = self.model.weights[-1]
        bias.assign(to_numpy(bias) + np.float32(0.1))

    def on_train_batch_end(self, batch, logs=None):
        self.count += 1
        self.seen[batch] += 1
        self.total += self.dice.random(2)
        self.recent.append(self.count)
        self.in_epoch.append(batch)
        self.mean.update_state(self.count)
        values = [*self.recent, *self.seen.values(), *self.total, *self.in_epoch]
        scale_rate(self.model, 1 - (sum(values) + float(self.mean.result())) / 1000)


class Decay(stock.Callback):
    """Reads the model only when the training begins."""

    def on_train_begin(self, logs=None):
        self.rate = float(to_numpy(learning_rate_variable(self.model.optimizer)))
        self.bias = np.array(to_numpy(self.model.weights[-1]))

    def on_train_batch_end(self, batch, logs=None):
        learning_rate_variable(self.model.optimizer).assign(self.rate / (batch + 2))
        bias = self.model.weights[-1]
        bias.assign((to_numpy(bias) + self.bias) / 2)


class WithStateDict(stock.Callback):
    def __init__(self):
        super().__init__()
        self.factors = iter(np.linspace(0.9, 0.5, 20).tolist())

    def on_train_batch_end(self, batch, logs=None):
        scale_rate(self.model, next(self.factors))

    def state_dict(self):
        rest = list(self.factors)
        self.factors = iter(rest)
        return {"rest": rest}

    def load_state_dict(self, state):
        self.factors = iter(state["rest"])


class Wrapper(stock.Callback):
    """Drives other callbacks, as those do that delay or combine them."""

    def __init__(self, *inner):
        super().__init__()
        self.inner = inner

    def on_train_begin(self, logs=None):
        for callback in self.inner:
            callback.set_model(self.model)
            callback.on_train_begin(logs)

    def on_epoch_end(self, epoch, logs=None):
        for callback in self.inner:
            callback.on_epoch_end(epoch, logs)


class Curriculum(stock.Callback):
    """Changes in place an array that the script also reads, and replaces another one."""

    def __init__(self, shared):
        super().__init__()
        self.shared = shared
        self.first = self.latest = np.ones(1)

    def on_train_batch_end(self, batch, logs=None):
        self.latest = self.latest * 0.9
        self.shared *= self.latest / self.first


def curriculum(folder):
    shared = np.full(1, 0.2)
    return [Curriculum(shared), stock.LearningRateScheduler(lambda epoch, rate: float(shared[0]))]


class WithModule(stock.Callback):
    def __init__(self):
        import tensorflow as tf

        super().__init__()
        self.module = tf.Module()
        self.module.factor = tf.Variable(1.0)

    def on_train_batch_end(self, batch, logs=None):
        scale_rate(self.model, self.module.factor.assign_sub(0.1).numpy())


class StopInEpoch(stock.Callback):
    def on_epoch_begin(self, epoch, logs=None):
        self.epoch = epoch

    def on_train_batch_end(self, batch, logs=None):
        self.model.stop_training = (self.epoch, batch) == (1, 1)


@dataclass
class Case:
    """A script with one call of ``fit``; ``callbacks`` receives a directory for their files."""

    callbacks: Callable[[Any], list[Any]] = lambda folder: []
    data: Callable[[], dict[str, Any]] = arrays
    model: Callable[[], Any] = net
    optimizer: Callable[[], Any] = lambda: optimizers.SGD(0.2, momentum=0.9)
    distributed: dict[str, Any] = field(default_factory=dict)
    compiled: Callable[[], dict[str, Any]] = dict
    options: dict[str, Any] = field(default_factory=dict)
    epochs: int = 2
    kinds: tuple[str, ...] = (*KERAS3, "keras2")

    def compile(self, model):
        optimizer = hvd.DistributedOptimizer(self.optimizer(), **self.distributed)
        model.compile(optimizer, "mse", **COMPILE_OPTIONS | self.compiled())
        return model

    def script(self, fit, folder):
        """Train by calling ``fit(model, callbacks, **arguments)``."""
        fit(self.compile(self.model()), self.callbacks(folder), epochs=self.epochs, **self.data())


class FineTuning(Case):
    def script(self, fit, folder):
        model, callbacks = net(layers.BatchNormalization()), self.callbacks(folder)
        for trainable in (False, True):
            model.layers[0].trainable = trainable
            first = 2 * trainable
            fit(
                self.compile(model), callbacks, initial_epoch=first, epochs=first + 2, **self.data()
            )


class CrossValidation(Case):
    def script(self, fit, folder):
        callbacks = self.callbacks(folder)
        for count in (4, 6):
            fit(self.compile(net()), callbacks, epochs=1, **arrays(count))


class FitInLoop(Case):
    def script(self, fit, folder):
        model, data = self.compile(net()), self.data()
        for _ in range(3):
            fit(model, [], epochs=1, **data)


def best(folder):
    return [ours.BestModelCheckpoint(save_weights_only=True, filepath=f"{folder}/best.weights.h5")]


def on_first_rank(folder):
    path = f"{folder}/{{epoch}}.weights.h5"
    saves = stock.ModelCheckpoint(path, save_best_only=True, save_weights_only=True)
    return [] if hvd.rank() else [saves, stock.CSVLogger(f"{folder}/log.csv")]


def every_other_batch(folder):
    path = f"{folder}/{{epoch}}-{{batch}}.weights.h5"
    return [] if hvd.rank() else [stock.ModelCheckpoint(path, save_weights_only=True, save_freq=2)]


def averaged():
    return optimizers.SGD(0.2, use_ema=True, ema_momentum=0.5)


def metrics():
    m = keras.metrics
    return {"metrics": ["mae", m.AUC(name="auc"), m.R2Score(name="r2")]}


def plateau(folder):
    return [stock.ReduceLROnPlateau(factor=0.5, patience=2, cooldown=1)]


def early(folder):
    return [stock.EarlyStopping(patience=2, min_delta=1e-3, restore_best_weights=True)]


CASES = {
    "plain": Case(),
    "async saves": Case(options={"async_save": True}),
    "metrics": Case(data=validated, compiled=metrics),
    "validation split": Case(data=lambda: arrays(8, validation_split=0.25, validation_freq=2)),
    "early stopping": Case(early, validated, epochs=5),
    "stop within an epoch": Case(lambda _: [StopInEpoch()] * (hvd.size() == 1), epochs=3),
    "plateau": Case(plateau, validated, epochs=4),
    "best model": Case(best, validated, epochs=3),
    "files of rank 0": Case(on_first_rank, validated, epochs=3),
    "save_freq": Case(every_other_batch),
    "scheduler": Case(lambda _: [stock.LearningRateScheduler(lambda epoch, rate: rate / 2)]),
    "warm-up": Case(lambda _: [ours.LearningRateWarmupCallback(0.2, 1.5)]),
    "staircase": Case(lambda _: [ours.LearningRateScheduleCallback(0.2, 0.5)]),
    "ramp": Case(
        lambda _: [ours.LearningRateScheduleCallback(0.2, lambda e: 1 - e / 2, staircase=False)]
    ),
    "cosine": Case(optimizer=lambda: optimizers.Adam(optimizers.schedules.CosineDecay(0.1, 6))),
    "legacy optimizer": Case(
        plateau,
        validated,
        optimizer=lambda: optimizers.legacy.Adam(0.1),
        epochs=4,
        kinds=("keras2",),
    ),
    "moving average": Case(optimizer=averaged),
    "swapped average": Case(
        lambda _: [stock.SwapEMAWeights(swap_on_epoch=True)],
        validated,
        optimizer=averaged,
        kinds=KERAS3,
    ),
    "attributes": Case(lambda _: [Attributes()]),
    "initial values": Case(lambda _: [Decay()]),
    "nested callbacks": Case(
        lambda f: [Wrapper(Wrapper(*plateau(f)), *on_first_rank(f))],
        lambda: validated(batch_size=3),
        epochs=4,
    ),
    "shared array": Case(curriculum),
    "tf.Module": Case(lambda _: [WithModule()], kinds=TENSORFLOW),
    "state_dict": Case(lambda _: [WithStateDict()]),
    "dropout and batch norm": Case(
        model=lambda: net(layers.Dropout(0.5), layers.BatchNormalization())
    ),
    "synchronized batch norm": Case(
        model=lambda: net(layers.BatchNormalization(synchronized=True))
    ),
    "no Input": Case(model=lambda: net(first=False)),
    "subclassed": Case(model=Subclassed),
    "float16": Case(
        model=half, distributed={"compression": "onebit:unchecked=true"} if KIND in REDUCING else {}
    ),
    "XLA": Case(compiled=lambda: {"jit_compile": True}, kinds=TENSORFLOW),
    "dropout in one epoch": Case(model=lambda: net(layers.Dropout(0.5)), epochs=1),
    "steps_per_execution": Case(
        data=lambda: arrays(10), compiled=lambda: {"steps_per_execution": 2}
    ),
    "backward passes": Case(
        distributed={"backward_passes_per_step": 2}, kinds=(*REDUCING, "keras2")
    ),
    "accumulation": Case(
        optimizer=lambda: optimizers.Adam(0.1, gradient_accumulation_steps=2), kinds=KERAS3
    ),
    "top-k": Case(distributed={"compression": "topk:ratio=0.3"}, kinds=(*REDUCING, "keras2")),
    "sharded": Case(
        optimizer=lambda: optimizers.Adam(0.1), distributed={"shard": "optimizer"}, kinds=REDUCING
    ),
    "local SGD": Case(distributed={"strategy": "local_sgd:every=2"}, kinds=REDUCING),
    "initial_epoch": Case(data=lambda: arrays(initial_epoch=3), epochs=5),
    "reshuffled dataset": Case(data=lambda: {"x": dataset()}, epochs=3, kinds=TENSORFLOW),
    "repeated dataset": Case(
        data=lambda: {"x": dataset().repeat(), "steps_per_epoch": 2}, epochs=3, kinds=TENSORFLOW
    ),
    "unknown length": Case(
        data=lambda: {"x": dataset().filter(lambda x, y: True)}, epochs=3, kinds=TENSORFLOW
    ),
    "generator": Case(data=lambda: {"x": generator(), "steps_per_epoch": 2}, epochs=3),
    "Sequence": Case(data=lambda: {"x": Shuffled()}, epochs=3),
    "workers": Case(data=lambda: {"x": Batches(workers=2)}, epochs=3, kinds=KERAS3),
    "augmentation": Case(data=lambda: {"x": Shuffled(0.1)}, epochs=1),
    "DataLoader": Case(data=lambda: {"x": loader()}, epochs=3, kinds=("torch",)),
    "rollback armed": Case(options={"on_divergence": "rollback", "spike_factor": None}),
    "fine-tuning": FineTuning(lambda f: [*best(f), *early(f)], lambda: validated(batch_size=3)),
    "cross-validation": CrossValidation(lambda _: [ours.LearningRateWarmupCallback(0.2, 1)]),
    # On JAX, Keras itself fails in a second `fit` with a moving average of the weights.
    "fit in a loop": FitInLoop(
        data=lambda: arrays(4), **({} if KIND == "jax" else {"optimizer": averaged})
    ),
}
