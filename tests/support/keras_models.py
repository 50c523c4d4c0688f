"""Models of Keras that hold more than variables and one optimizer: shared by tests."""

import sys
from typing import Any

import keras
import numpy as np

ON_TORCH = keras.backend.backend() == "torch"


class Pair(keras.Model):
    """Two networks with an optimizer each, as a GAN has them."""

    def __init__(self):
        super().__init__()
        self.one, self.other = (
            keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)]) for _ in range(2)
        )
        self.for_one, self.for_other = keras.optimizers.Adam(0.1), keras.optimizers.Adam(0.1)

    def step(self) -> None:
        for net, optimizer in ((self.one, self.for_one), (self.other, self.for_other)):
            ones = [keras.ops.ones(v.shape) for v in net.trainable_variables]
            optimizer.apply(ones, net.trainable_variables)


class Counts(keras.layers.Layer):
    """A layer with its own methods to save and load; it computes with a copy of its weight."""

    seen, copy = np.zeros(2), np.zeros(2)

    def build(self, shape: Any) -> None:
        """Make the weight."""
        self.count = self.add_weight(shape=(2,), initializer="zeros", trainable=False)

    def learn(self, number: float) -> None:
        """Set the weight, the copy, and state outside variables."""
        self.count.assign(np.full(2, number))
        self.copy, self.seen = np.full(2, number), np.full(2, 10 * number)

    def call(self, x: Any) -> Any:
        """Add all that was learned."""
        return x + keras.ops.convert_to_tensor(self.copy + self.seen, x.dtype)

    def save_own_variables(self, store: Any) -> None:
        """Save an array, too."""
        super().save_own_variables(store)
        store["seen"] = self.seen

    def load_own_variables(self, store: Any) -> None:
        """Load it, and copy the weight."""
        self.count.assign(store["0"])
        self.copy = np.array(keras.ops.convert_to_numpy(self.count.value))
        self.seen = np.array(store["seen"])


class Learner(keras.Model):
    """A model with layers that adapt outside of training, and keep their state outside variables.

    Vocabularies are for TensorFlow, which would have to be imported beside torch.
    """

    def __init__(self, mean: float = 0.0):
        super().__init__()
        layers = keras.layers
        self.scale = layers.Normalization()
        self.given = layers.Normalization(mean=mean, variance=1.0)
        self.bins = layers.Discretization(num_bins=4)
        self.counts = Counts()
        if ON_TORCH:
            self.norm = sys.modules["torch"].nn.BatchNorm1d(3)
        else:
            self.words = layers.TextVectorization(output_mode="tf_idf")
            self.numbers = layers.IntegerLookup()
        self.scale.build((None, 3))
        self.given.build((None, 3))
        self.counts.build((2,))
        self.built = True

    def learn(self, seed: int) -> "Learner":
        """Adapt to data; other seeds have other values and words."""
        x = np.random.default_rng(seed).normal(100, 20, (99, 3)).astype("float32")
        self.scale.adapt(x)
        self.bins.update_state(x[:, 0])
        self.bins.finalize_state()
        self.counts.learn(seed + 1)
        if ON_TORCH:
            self.norm(keras.ops.convert_to_tensor(x), training=True)
        else:
            self.words.adapt(["a b", "b c", "\x0b d", "c c", *["a b d"] * seed, f"s{seed}"])
            self.numbers.adapt(np.arange(90, 120) // (seed + 1))
        return self

    def outputs(self) -> list[Any]:
        """Return the output of each layer for the same data."""
        x = np.array([[60.0, 100.0, 120.0]], "float32")
        found = [self.scale(x), self.given(x), self.bins(x), self.counts(np.zeros(2))]
        if ON_TORCH:
            found.append(self.norm(keras.ops.convert_to_tensor(x), training=False))
        else:
            found += [self.words(["a c d x s0 s1"]), self.numbers(x.astype(int))]
        return [keras.ops.convert_to_numpy(y) for y in found]
