"""Resume small runs of Keras in this process; fail unless they end like uninterrupted ones.

KERAS_BACKEND=torch python tests/support/keras_resume.py
"""

import random
from typing import Any

import keras
import numpy as np
from keras_models import Learner, Pair
from saved_state import saved

from hpc_dl.checkpoint.parts import generators, part_of

OPTIMIZERS = {
    "sgd": lambda: keras.optimizers.SGD(0.05, momentum=0.9, nesterov=True),
    "adam": lambda: keras.optimizers.Adam(
        keras.optimizers.schedules.CosineDecay(0.01, 12), amsgrad=True
    ),
    "accumulated": lambda: keras.optimizers.AdamW(0.01, gradient_accumulation_steps=4),
    "averaged": lambda: keras.optimizers.Nadam(0.01, use_ema=True, ema_overwrite_frequency=2),
    "scaled": lambda: keras.optimizers.LossScaleOptimizer(
        keras.optimizers.RMSprop(0.01), initial_scale=8.0, dynamic_growth_steps=3
    ),
}


class Run:
    """A small compiled model, whose every step uses all generators."""

    def __init__(self, optimizer: str, *, built: bool = True):
        keras.utils.set_random_seed(3)
        first = [keras.Input((6,))] if built else []
        self.model = keras.Sequential(
            [
                *first,
                keras.layers.Dense(8, activation="tanh"),
                keras.layers.BatchNormalization(),
                keras.layers.Dropout(0.3),
                keras.layers.Dense(3),
            ]
        )
        self.model.compile(OPTIMIZERS[optimizer](), "mse", jit_compile=False)
        self.part = part_of("", {"generators": generators(), "model": self.model})

    def go(self, steps: int) -> "Run":
        for _ in range(steps):
            noise = keras.ops.convert_to_numpy(keras.random.normal((4, 6)))
            x = np.random.normal(size=(4, 6)) * random.random() + noise
            self.model.train_on_batch(x, np.random.normal(size=(4, 3)))
        return self

    def save(self) -> tuple[Any, Any]:
        return saved(self.part.state()), saved(self.part.rank_state())

    def load(self, state: tuple[Any, Any]) -> "Run":
        self.part.load(state[0])
        self.part.load_rank_states([state[1]], rank=0, size=1)
        return self

    def ends_as(self, other: "Run") -> None:
        pairs = zip(self.model.get_weights(), other.model.get_weights(), strict=True)
        assert all(np.array_equal(a, b) for a, b in pairs), "other weights"


def resumes(optimizer: str) -> None:
    """Resume in fresh objects, in one that is not built yet, and in the running one."""
    straight = Run(optimizer).go(11)
    first = Run(optimizer).go(6)
    state = first.save()
    first.go(5).ends_as(straight)
    Run(optimizer).load(state).go(5).ends_as(straight)
    Run(optimizer, built=False).load(state).go(5).ends_as(straight)
    first.load(state).go(5).ends_as(straight)
    begun = Run(optimizer)
    state = begun.save()
    begun.go(11).load(state).go(11).ends_as(straight)


def optimizers_in_attributes_resume() -> None:
    """A model that trains with optimizers of its own restores their moments, built or not."""
    first = Pair()
    for _ in range(3):
        first.step()
    state = saved(part_of("", {"pair": first}).state())
    second = Pair()
    part_of("", {"pair": second}).load(state)
    for pair in (first, second):
        pair.step()
    assert int(second.for_other.iterations) == 4
    assert all(map(np.array_equal, first.get_weights(), second.get_weights()))


def layers_keep_what_they_have_learned() -> None:
    """State that layers keep outside variables is saved, too."""
    first, second = Learner(2.0).learn(0), Learner()
    part_of("", {"model": second}).load(saved(part_of("", {"model": first}).state()))
    pairs = list(zip(first.outputs(), second.outputs(), strict=True))
    assert all(np.array_equal(a, b) for a, b in pairs), pairs


if __name__ == "__main__":
    for name in OPTIMIZERS:
        resumes(name)
    optimizers_in_attributes_resume()
    layers_keep_what_they_have_learned()
