"""torch, tf.data and Keras get each sample of a packed data set once, also when they resume."""

import os

os.environ.setdefault("TF_CPP_MIN_LOG_LEVEL", "3")

from collections.abc import Callable
from pathlib import Path
from typing import Any

import keras
import numpy as np
import pytest
from torch.utils.data import DataLoader

from hpc_dl.data import PackedDataset, ShardedSampler, keras_dataset, tf_dataset
from hpc_dl.errors import OptionError
from unit.data.test_packed_reader import numbered, pixels, sampler_of
from unit.data.test_sampler_keras import Counter

pytestmark = [
    pytest.mark.system,
    pytest.mark.filterwarnings("ignore:__array__ implementation:DeprecationWarning"),
    pytest.mark.filterwarnings("ignore:This DataLoader will create"),
]
SAMPLES = 36


def check(data: PackedDataset, train: Callable[[ShardedSampler, int | None], list[int]]) -> None:
    """Train for three steps on one rank, and until the end of the second epoch on three."""
    first = sampler_of(data)
    epochs = [train(first, 3), []]
    for rank in range(3):
        sampler = sampler_of(data, rank, 3)
        sampler.load_state_dict(first.state_dict())
        expected = [*sampler.rest(), *sampler.rest(1)]
        assert train(sampler, None) == expected
        epochs[0] += expected[:8]
        epochs[1] += expected[8:]
    assert [sorted(epoch) for epoch in epochs] == [[*range(SAMPLES)]] * 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "loader_of",
    [lambda data, s: DataLoader(data, batch_sampler=s.batches, num_workers=1), tf_dataset],
    ids=["torch", "tf.data"],
)
def test_a_loop(tmp_path: Path, loader_of: Any) -> None:
    data = PackedDataset(numbered(tmp_path, SAMPLES), columns=["image", "n", "__key__"])

    def train(sampler: ShardedSampler, steps: int | None) -> list[int]:
        loader, used = loader_of(data, sampler), list[int]()
        while sampler.epoch < 2:
            for batch in sampler.count(loader):
                used += batch["n"].numpy().tolist()
                np.testing.assert_array_equal(batch["image"][-1].numpy(), pixels(used[-1]))
                assert len(batch["__key__"]) == 4
                if sampler.step == steps:
                    return used
        return used

    check(data, train)


def recording_model(used: list[int]) -> keras.Model:
    def loss(numbers: Any, output: Any) -> Any:
        if recording:
            used.extend(keras.ops.convert_to_numpy(numbers).ravel().astype(int).tolist())
        return keras.ops.mean(output)

    model = keras.Sequential([keras.layers.Input((1,)), keras.layers.Dense(1)])
    model.compile("sgd", loss, run_eagerly=True)
    recording = False
    model.test_on_batch(np.zeros((1, 1)), np.zeros(1))  # on torch, fit would call it to build it
    recording = True
    return model


@pytest.mark.slow
def test_fit(tmp_path: Path) -> None:
    data = PackedDataset(numbered(tmp_path, SAMPLES), transform=lambda s: (np.ones(1), s["n"]))
    used = list[int]()
    model = recording_model(used)

    def train(sampler: ShardedSampler, steps: int | None) -> list[int]:
        used.clear()
        while sampler.epoch < 2 and sampler.step != steps:
            model.fit(
                keras_dataset(data, sampler),
                initial_epoch=sampler.epoch,
                epochs=sampler.epoch + 1 if sampler.step else 2,
                callbacks=[Counter(sampler, steps)],
                shuffle=False,
                verbose=0,
            )
        return used.copy()

    check(data, train)
    assert sorted(train(sampler_of(data), None)) == sorted([*range(SAMPLES)] * 2)
    with pytest.raises(Exception, match="pass shuffle=False to fit"):
        model.fit(keras_dataset(data, sampler_of(data)), epochs=3, verbose=0)


def test_arrays_of_different_shapes_are_an_error_that_says_what_to_do(tmp_path: Path) -> None:
    data = PackedDataset(numbered(tmp_path, 8), transform=lambda s: {"x": np.ones(s["n"])})
    with pytest.raises(OptionError, match=r"'x' cannot be stacked .* a batch has \(.*transform"):
        keras_dataset(data, sampler_of(data))[0]


def test_a_sampler_that_has_moved_since_is_an_error_that_says_what_to_do(tmp_path: Path) -> None:
    data = PackedDataset(numbered(tmp_path, 8))
    sampler = sampler_of(data)
    batches = keras_dataset(data, sampler)
    sampler.advance()  # as when a checkpoint is restored
    with pytest.raises(OptionError, match=r"call keras_dataset again"):
        [batches[i] for i in range(len(batches))]
