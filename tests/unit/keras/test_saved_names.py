"""The names of variables and classes in saved Keras models and compression states."""

import numpy as np
import pytest

pytest.importorskip("keras")

import keras

import hpc_dl.keras as hvd
from hpc_dl.errors import OptionError
from hpc_dl.keras.synchronizer import rename_states
from hpc_dl.sync.rank_state import rename_by_position

pytestmark = pytest.mark.system


STATE = {"net/a/kernel": {"residual": np.ones(2), "state.q.net/a/kernel": np.ones(3)}}


@pytest.mark.parametrize("name", ["net/a/kernel", "a/kernel", "outer/net/a/kernel"])
def test_names_may_gain_and_lose_folders(name):
    (found,) = rename_states(STATE, ["net/b/kernel", name])
    assert found == name
    assert set(rename_states(STATE, [name])[name]) == {"residual", f"state.q.{name}"}


@pytest.mark.parametrize("names", [["a/bias"], ["na/kernel"], ["x/net/a/kernel", "a/kernel"]])
def test_a_variable_that_is_not_there_or_several_is_an_error(names):
    with pytest.raises(OptionError, match="of the same model"):
        rename_states(STATE, names)


def test_layers_that_keras_has_numbered_on_are_found_by_their_place():
    before, now = ["net/a/kernel", "net/a/bias"], ["net_1/a_1/kernel", "net_1/a_1/bias"]
    found = rename_by_position(STATE, before, now)
    assert set(found) == {"net_1/a_1/kernel"}
    assert set(found["net_1/a_1/kernel"]) == {"residual", "state.q.net_1/a_1/kernel"}
    assert rename_by_position(STATE, before, now[:1]) == STATE


def test_an_empty_state_matches_all_variables():
    assert rename_states({}, ["a"]) == {}


@pytest.mark.parametrize(
    ("name", "module"),
    [
        ("OneBitAdam", "hpc_dl.keras.onebit"),
        ("OneBitLamb", "hpc_dl.keras.onebit"),
        ("SyncBatchNormalization", "hpc_dl.keras.sync_batch_norm"),
    ],
)
def test_classes_keep_the_names_that_released_keras_files_contain(name, module):
    assert keras.saving.get_registered_object(f"hpc_dl>{name}") is getattr(hvd, name)
    assert getattr(hvd, name).__module__ == module
