"""A state that was flattened and rebuilt is the same, bit for bit."""

import enum
import json
from typing import Any

import ml_dtypes
import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp

from hpc_dl.arrays import host_view
from hpc_dl.checkpoint.format.tree import flatten, unflatten
from hpc_dl.errors import CheckpointError

pytestmark = pytest.mark.system


TORCH_TYPES = [np.dtype(name) for name in ("bool", "u1", "i2", "i8", "f2", "f4", "f8", "c8")]
TYPES = [*TORCH_TYPES, *(np.dtype(name) for name in (">f4", "U3", "M8[s]"))]

shapes = hnp.array_shapes(min_dims=0, max_dims=3, min_side=0, max_side=3)


def arrays(types: list[Any]) -> st.SearchStrategy[np.ndarray]:
    made = st.sampled_from(types).flatmap(lambda dtype: hnp.arrays(dtype, shapes))
    steps = st.sampled_from([lambda x: x, np.transpose, lambda x: x[..., ::2] if x.ndim else x])
    return st.builds(lambda x, change: change(x), made, steps)


def as_bfloat16(x: np.ndarray) -> np.ndarray:
    return x.astype(np.float32).astype(ml_dtypes.bfloat16)


tensors = st.one_of(
    arrays(TYPES),
    arrays([np.dtype("f2")]).map(as_bfloat16),
    arrays(TORCH_TYPES).map(torch.from_numpy),
    arrays([np.dtype("f4")]).map(lambda x: torch.from_numpy(x).bfloat16()),
)
scalars = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.integers(-(2**200), 2**200),
    st.floats(),
    st.sampled_from([-0.0, float("nan"), float("inf"), float("-inf"), 5e-324]),
    st.text(max_size=5),
    st.binary(max_size=5),
    st.sampled_from([torch.float32, torch.bfloat16, torch.int64, torch.Size([2, 3])]),
    st.sampled_from(TYPES).flatmap(lambda dtype: hnp.arrays(dtype, (1,))).map(lambda x: x[0]),
)
# Some of these make the same path, as "1" and 1 do.
names = st.text("a/'@1", max_size=3)
keys = st.one_of(names, st.integers(0, 2), st.booleans(), st.tuples(names, st.integers(0, 2)))
states = st.recursive(
    tensors | scalars,
    lambda inner: st.one_of(
        st.lists(inner, max_size=4),
        st.lists(inner, max_size=4).map(tuple),
        st.dictionaries(keys, inner, max_size=4),
    ),
    max_leaves=12,
)


def there_and_back(state: Any) -> Any:
    flat = flatten(state)
    stored = {path: np.array(host_view(tensor)) for path, tensor in flat.tensors.items()}
    return unflatten(json.loads(json.dumps(flat.structure, allow_nan=False)), stored)


def exact(x: Any) -> Any:
    """Return a key that is equal for equal states: types, order and all bits."""
    if isinstance(x, dict):
        return dict, [(exact(key), exact(value)) for key, value in x.items()]
    if isinstance(x, torch.Size | list | tuple):
        return type(x), [exact(item) for item in x]
    if isinstance(x, torch.Tensor):
        return torch.Tensor, x.dtype, exact(np.array(host_view(x)))
    if isinstance(x, np.ndarray | np.generic):
        return type(x), x.dtype, x.shape, x.tobytes()
    return type(x), x.hex() if isinstance(x, float) else x


@settings(max_examples=300, deadline=None)
@given(states)
def test_unflatten_inverts_flatten(state: Any) -> None:
    assert exact(there_and_back(state)) == exact(state)


@settings(deadline=None)
@given(states)
def test_the_same_state_has_the_same_paths(state: Any) -> None:
    """Ranks compare their tensors by path."""
    assert list(flatten(state).tensors) == list(flatten(state).tensors)


def test_paths_are_readable() -> None:
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.ReLU())
    optimizer = torch.optim.Adam(model.parameters())
    model(torch.ones(1, 2)).sum().backward()
    optimizer.step()
    flat = flatten({"model": model.state_dict(), "optimizer": optimizer.state_dict()})
    assert {"model/0.weight", "optimizer/state/0/exp_avg"} <= set(flat.tensors)


def test_tensors_that_share_memory_are_stored_once() -> None:
    weight = torch.ones(3, 3)
    array = np.ones(4)
    state = {"a": weight, "b": [weight.detach(), weight.T, weight[0]], "c": array, "d": array[:]}
    flat = flatten(state)
    assert list(flat.tensors) == ["a", "b/1", "b/2", "c"]
    back = there_and_back(state)
    assert exact(back) == exact(state)
    assert back["a"] is back["b"][0]
    assert back["c"] is back["d"]


def test_tensors_of_tensorflow_and_keras_come_back_as_arrays() -> None:
    keras = pytest.importorskip("keras")
    tf = pytest.importorskip("tensorflow")
    values = np.arange(6, dtype=np.float32).reshape(2, 3)
    state = {"keras": keras.Variable(values), "tf": tf.constant(values), "v": tf.Variable(values)}
    assert exact(there_and_back(state)) == exact(dict.fromkeys(state, values))
    with pytest.raises(CheckpointError, match=r"^a/0 is of type EagerTensor"):
        flatten({"a": [tf.constant("text")]})


@pytest.mark.parametrize("name", ["float8_e4m3fn", "float8_e5m2"])
def test_torch_8_bit_floats_come_back(name: str) -> None:
    x = torch.tensor([1.5, -2.0, 0.0]).to(getattr(torch, name))
    flat = flatten([x])
    (path,) = flat.tensors
    stored = x.view(torch.uint8).numpy().view(getattr(ml_dtypes, name))
    (back,) = unflatten(flat.structure, {path: stored})
    assert back.dtype is x.dtype
    assert torch.equal(back.view(torch.uint8), x.view(torch.uint8))


class Colour(enum.IntEnum):
    RED = 1


@pytest.mark.parametrize(
    "x",
    [
        object(),
        Colour.RED,
        len,
        np.array([object()]),
        np.zeros(2, [("a", "f4")]),
        torch.ones(1, device="meta"),
    ],
    ids=lambda x: type(x).__name__,
)
def test_an_unsupported_object_is_an_error_that_names_its_path(x: Any) -> None:
    with pytest.raises(CheckpointError, match=rf"model/0/here is of type {type(x).__name__}"):
        flatten({"model": [{"here": x}]})


def test_a_state_that_contains_itself_is_an_error() -> None:
    state: list[Any] = []
    state.append(state)
    with pytest.raises(CheckpointError, match="contains itself"):
        flatten(state)


@pytest.mark.parametrize(
    "structure",
    [
        {"array": "absent"},
        {"unknown": 1},
        {},
        {"int": "x"},
        {"dict": [[[], 1]]},
        {"dict": 3},
        {"scalar": ["O", ""]},
        {"scalar": ["f8", "00"]},
        {"dtype": "load"},
        {"bytes": "%"},
        {"layout": "load"},
        {"dict": [], "as": ["defaultdict", "eval"]},
        {"dict": [], "as": ["tensor", "unknown"]},
    ],
    ids=str,
)
def test_an_invalid_structure_is_an_error(structure: Any) -> None:
    with pytest.raises(CheckpointError):
        unflatten([structure], {})
