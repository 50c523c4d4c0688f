"""Compressed training goes on from what the parts of a checkpoint hold, on both backends."""

import keras
import numpy as np
import pytest
from keras_training import apply, equal_on_all_ranks, gradients
from same_training import assert_same_training
from saved_state import saved

import hpc_dl.keras as hvd
from hpc_dl.checkpoint.parts import part_of
from hpc_dl.compress import unchecked

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2, backend="tensorflow", suite="slow"),
    pytest.mark.ranks(2, backend="torch"),
    pytest.mark.ranks(1, 3, backend=("tensorflow", "torch"), suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", backend=("tensorflow", "torch"), suite="slow"),
    pytest.mark.ranks(2, backend="torch", device="sim"),
    pytest.mark.ranks(2, backend="torch", device=("mock", "gpu"), suite="slow"),
    pytest.mark.ranks(2, backend="tensorflow", device="gpu"),
    # Keras' own variables on torch, with NumPy 2.
    pytest.mark.filterwarnings("ignore:__array__ implementation:DeprecationWarning"),
]

WIDTH, INNER = 160, 130


class Run:
    """Steps of three backward passes each, so that a save may fall within one."""

    def __init__(self, strategy=None):
        hvd.init()
        # Without names: each model of the process has others.
        self.net = keras.Sequential(
            [
                keras.Input((WIDTH,)),
                keras.layers.Dense(INNER, activation="tanh"),
                keras.layers.Dense(WIDTH),
            ]
        )
        generator = np.random.default_rng(7)
        self.net.set_weights(
            [generator.normal(size=w.shape) * 0.05 for w in self.net.get_weights()]
        )
        self.optimizer = hvd.DistributedOptimizer(
            keras.optimizers.Adam(0.01),
            compression=unchecked("topk:ratio=0.05"),
            backward_passes_per_step=3,
            strategy=strategy,
        )
        self.part = part_of("", {"optimizer": self.optimizer, "model": self.net})

    def go(self, *passes):
        for number in passes:
            x = np.random.default_rng([number, hvd.rank()]).normal(size=(8, WIDTH))
            apply(self.optimizer, gradients(self.net, x, 0.5 * x), self.net.trainable_variables)
        return self

    def load(self, common, states):
        self.part.load(common)
        self.part.load_rank_states(states, hvd.rank(), hvd.size())
        return self


@pytest.mark.parametrize("before", [7, 9])
def test_a_resumed_run_ends_as_the_undisturbed_one(before, device):
    expected = Run().go(*range(15)).net.get_weights()
    first = Run().go(*range(before))
    common, own = saved(first.part.state()), saved(first.part.rank_state())
    states = hvd.allgather_object(own)
    for run in (Run(), first.go(3, 4)):
        run.load(common, states).go(*range(before, 15))
        assert_same_training(run.net.get_weights(), expected)


def test_another_number_of_ranks_goes_on_alike():
    first = Run().go(*range(7))
    common, own = saved(first.part.state()), saved(first.part.rank_state())
    states = hvd.allgather_object(own)
    run = Run().load(common, [*states, *states]).go(*range(7, 12))
    assert equal_on_all_ranks(run.net.get_weights())


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["local_sgd:every=2", "parameter_server"])
def test_a_strategy_goes_on_as_if_it_had_not_stopped(strategy):
    hvd.init()
    straight = Run(strategy).go(*range(10))
    common, own = saved(straight.part.state()), saved(straight.part.rank_state())
    resumed = Run(strategy).load(common, hvd.allgather_object(own))
    for run in (straight, resumed):
        run.go(*range(10, 18)).optimizer.finish()
    assert_same_training(resumed.net.get_weights(), straight.net.get_weights())
    assert equal_on_all_ranks(resumed.net.get_weights())
