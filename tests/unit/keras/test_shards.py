"""A Keras optimizer on servers treats each variable as it does on a worker."""

import json
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from keras_training import keras

from hpc_dl.keras.server_optimizer import optimizers
from hpc_dl.keras.strategies import KerasModel
from hpc_dl.strategies.server.placement import split_parameters

pytestmark = [
    pytest.mark.system,
    pytest.mark.filterwarnings("ignore:__array__ implementation:DeprecationWarning"),
]

OPTIMIZERS: dict[str, Callable[[], Any]] = {
    "muon": lambda: keras.optimizers.Muon(0.1, exclude_layers=["output"]),
    "adamw": lambda: keras.optimizers.AdamW(0.1, weight_decay=0.1),
}


def network() -> Any:
    largest = keras.constraints.MaxNorm(0.5)
    return keras.Sequential(
        [
            keras.Input((4,)),
            keras.layers.Dense(3, name="hidden", kernel_constraint=largest),
            keras.layers.Dense(3, name="output"),
        ]
    )


def model_of(optimizer: Any, on_server: bool) -> KerasModel:
    variables = network().trainable_variables
    optimizer.build(variables)
    return KerasModel(optimizer, variables, optimizer.apply, on_server)


@pytest.mark.slow
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_servers_know_the_paths_and_constraints_of_variables(name: str) -> None:
    optimizer = OPTIMIZERS[name]()
    optimizer.exclude_from_weight_decay(var_names=["bias"])
    model = model_of(optimizer, on_server=True)
    pieces, weights = split_parameters(model.unit, model.whole, largest=3), model.weights()
    recipe = json.loads(json.dumps(model.recipe()))
    servers = [model.server(pieces, weights), optimizers(recipe)(pieces, weights)]
    for step in range(3):
        gradient = np.random.default_rng(step).normal(size=weights.shape).astype(np.float32)
        for server in servers:
            server.step(gradient.copy(), model.rates(), 1.0)
        model.apply(gradient)
    for server in servers:
        np.testing.assert_allclose(server.weights(), model.weights(), rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize(
    "make",
    [
        lambda: keras.optimizers.SGD(0.1, gradient_accumulation_steps=2),
        lambda: keras.optimizers.LossScaleOptimizer(
            keras.optimizers.SGD(0.1, gradient_accumulation_steps=2)
        ),
    ],
    ids=["accumulated", "loss-scaled"],
)
def test_steps_that_a_strategy_leaves_out_count_for_schedules(make: Callable[[], Any]) -> None:
    """As with ``fedavg:fraction=0.5``."""
    optimizer = make()
    model = model_of(optimizer, on_server=False)
    for _ in range(4):
        model.skip()
    assert int(optimizer.iterations) == 2
