"""A `Checkpointer` restores what ``torch.save`` does: layouts, strides, containers and numbers."""

import json
import logging
import math
import warnings
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch

from hpc_dl.checkpoint import Checkpointer
from hpc_dl.checkpoint.format.tree import flatten, unflatten
from hpc_dl.checkpoint.saving.snapshot import host_array
from hpc_dl.core.arrays import TensorShard
from hpc_dl.errors import CheckpointError

pytestmark = [
    pytest.mark.system,
    pytest.mark.filterwarnings("ignore:.*(beta state|experimental|prototype|deprecated)"),
]
INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class Holder:
    def __init__(self, state: Any = None):
        self.state = state

    def state_dict(self) -> Any:
        return self.state

    def load_state_dict(self, state: Any) -> None:
        self.state = state


class Pair(NamedTuple):
    left: Any
    right: Any


def save(folder: Path, **things: Any) -> None:
    with Checkpointer(folder) as checkpoint:
        checkpoint.track(**things).save(1)


def restore(folder: Path, **things: Any) -> None:
    with Checkpointer(folder).track(**things) as checkpoint:
        assert checkpoint.restore() == 1


def exact(x: Any) -> Any:
    """Return a key that is equal for values of equal types, layouts, strides and bits."""
    if isinstance(x, torch.Tensor):
        if x.is_nested:
            return "nested", exact(list(x.unbind()))
        if x.is_quantized:
            return x.dtype, x.qscheme(), exact(x.int_repr()), x.dequantize().tolist()
        if x.is_sparse:
            return x.shape, x.is_coalesced(), exact(x._indices()), exact(x._values())
        if x.layout is not torch.strided:
            return x.layout, exact(x.values()), x.to_dense().tolist()
        bits = x.resolve_conj() if x.itemsize > 8 else x.resolve_conj().view(INTEGERS[x.itemsize])
        return x.dtype, x.shape, x.numel() > 1 and x.stride(), bits.tolist()
    if isinstance(x, np.ndarray):
        return x.dtype, x.strides, x.tolist()
    options = [getattr(x, name, None) for name in ("default_factory", "maxlen")]
    if isinstance(x, dict):
        return type(x), options, [(exact(key), exact(value)) for key, value in x.items()]
    if isinstance(x, list | tuple | deque):
        return type(x), options, list(map(exact, x))
    return type(x), x


def zoo() -> dict[str, Any]:
    x = torch.arange(16.0).reshape(4, 4).tril()
    images = torch.arange(48.0).reshape(2, 2, 3, 4)
    bits = torch.arange(16, dtype=torch.uint8)
    dtypes = {kind for kind in vars(torch).values() if isinstance(kind, torch.dtype)}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        return {
            "strides": [x.T, x[:, 1], x[1:, ::2], x[0].expand(3, 4), x[0].unfold(0, 2, 1)],
            "channels_last": images.contiguous(memory_format=torch.channels_last),
            "fortran": np.arange(6).reshape(2, 3).T,
            "conjugate": torch.tensor([1 + 2j, 3j]).conj(),
            "coo": [
                x.to_sparse(),
                x.to_sparse(1),
                torch.zeros(2, 3).to_sparse(),
                torch.sparse_coo_tensor([[2, 0, 2]], [1.0, 2.0, 3.0], (4,)),
            ],
            "compressed": [x.to_sparse_csr(), x.to_sparse_csc()],
            "blocks": [x.to_sparse_bsr((2, 2)), x.to_sparse_bsc((2, 2))],
            "nested": torch.nested.nested_tensor([x[0], x[1, :2]]),
            "quantized": [
                torch.quantize_per_tensor(x, 0.5, 1, torch.qint8),
                torch.quantize_per_channel(x, x[3], torch.arange(4), 1, torch.quint8),
            ],
            "dtypes": {
                str(kind): bits.view(kind)
                for kind in sorted(dtypes - {torch.bool}, key=str)
                if not str(kind).startswith("torch.q")
            },
            "sets": [{0, 1}, frozenset({"a", (1, 2.5), None}), set()],
            "deque": deque([x.T, 1], maxlen=3),
            "named": Pair(x + 1, Pair(1, ())),
            "dicts": [OrderedDict(b=x + 2, a=1), Counter("aab"), defaultdict(list, a=[x + 3])],
            "keys": {1: 1, None: 2, (1, "a"): 3, frozenset({2}): 4, b"b": 5, torch.int8: 6, 2j: 7},
            "scalars": [b"\0", bytearray(b"a"), 1 - 2j, slice(None, 3), range(1, 9, 2), math.inf],
            "torch": [torch.Size([2]), torch.half, torch.device("cuda", 1), torch.channels_last],
            "numpy": [np.float32(0.1), np.bool_(True), np.dtype("f2"), torch.sparse_coo],
        }


def test_an_object_gets_back_every_type(tmp_path: Path) -> None:
    holder = Holder()
    save(tmp_path, holder=Holder(zoo()))
    restore(tmp_path, holder=holder)
    for name, expected in zoo().items():
        assert exact(holder.state[name]) == exact(expected), name


def test_a_state_that_is_sent_to_another_rank_keeps_every_type() -> None:
    flat = flatten(zoo())
    arrays = {path: np.array(host_array(x), order="C") for path, x in flat.tensors.items()}
    assert exact(unflatten(json.loads(json.dumps(flat.structure)), arrays)) == exact(zoo())


def test_an_optimizer_gets_back_every_type(tmp_path: Path) -> None:
    first, second = (torch.optim.SGD([torch.nn.Parameter(torch.ones(4, 4))]) for _ in range(2))
    state = zoo()
    for name in (
        "quantized",
        "dtypes",
        "nested",
        "fortran",
        "conjugate",
    ):  # torch's optimizers refuse them.
        del state[name]
    state["scalars"] = [b"\0", range(3)]
    first.state[first.param_groups[0]["params"][0]] = state
    save(tmp_path, optimizer=first)
    restore(tmp_path, optimizer=second)
    (found,) = second.state.values()
    for name, expected in state.items():
        assert exact(found[name]) == exact(expected), name


def test_an_optimizer_may_have_a_state_of_its_own_form(tmp_path: Path) -> None:
    """Wrappers such as Lookahead do."""

    class Wrapper(torch.optim.SGD):
        def state_dict(self) -> Any:
            return {"inner": super().state_dict()}

        def load_state_dict(self, state: Any) -> None:
            assert state.keys() == {"inner"}
            super().load_state_dict(state["inner"])

    model = torch.nn.Linear(2, 1, bias=False)
    old, new = (Wrapper(model.parameters(), momentum=0.9) for _ in range(2))
    model(torch.ones(2)).backward()
    old.step()
    save(tmp_path, model=model, optimizer=old)
    restore(tmp_path, model=model, optimizer=new)
    assert exact(new.state[model.weight]) == exact(old.state[model.weight])


@pytest.mark.parametrize("before", [torch.contiguous_format, torch.channels_last])
@pytest.mark.parametrize("after", [torch.contiguous_format, torch.channels_last])
def test_state_with_the_strides_of_its_parameter_follows_them(tmp_path: Path, before, after):
    """Fused optimizers need that. Any other state keeps its own strides."""
    old, new = (torch.nn.Conv2d(2, 3, 2).to(memory_format=kind) for kind in (before, after))
    first, second = (torch.optim.Adam(model.parameters()) for model in (old, new))
    old(torch.ones(1, 2, 2, 2)).sum().backward()
    first.step()
    first.state[old.weight]["own"] = torch.rand(2, 2, 2, 3).permute(3, 2, 1, 0)
    save(tmp_path, model=old, optimizer=first)
    restore(tmp_path, model=new, optimizer=second)
    saved, found = first.state[old.weight], second.state[new.weight]
    assert found.keys() == saved.keys()
    assert exact(found["own"]) == exact(saved["own"])
    assert found["exp_avg"].stride() == new.weight.stride()
    assert torch.equal(found["exp_avg"], saved["exp_avg"])


@pytest.mark.parametrize("convert", [torch.Tensor.to_sparse, torch.Tensor.to_sparse_csr])
def test_a_model_with_a_sparse_buffer_trains_and_resumes(tmp_path: Path, convert) -> None:
    old, new = torch.nn.Linear(2, 2), torch.nn.Linear(2, 2)
    old.register_buffer("graph", convert(torch.eye(3)))
    new.register_buffer("graph", convert(2 * torch.eye(3)))
    with Checkpointer(tmp_path, every_steps=1, on_divergence="stop") as checkpoint:
        checkpoint.track(model=old).step(1)
    restore(tmp_path, model=new)
    assert exact(new.graph) == exact(old.graph)


def test_a_named_tuple_whose_class_is_unknown_keeps_its_fields(tmp_path: Path) -> None:
    holder = Holder()
    save(tmp_path, holder=Holder(namedtuple("Local", "a b")(1, 2)))
    restore(tmp_path, holder=holder)
    assert holder.state._asdict() == {"a": 1, "b": 2}


def test_the_newest_schema_is_always_written(tmp_path: Path) -> None:
    save(tmp_path, holder=Holder({"a": (1, torch.eye(2))}))
    (manifest,) = tmp_path.glob("*/manifest.json")
    assert json.loads(manifest.read_text())["schema"] == 4


def test_code_stays_as_the_script_has_built_it(tmp_path: Path, caplog) -> None:
    def build(width: int, function: Any) -> Holder:
        counts = defaultdict(lambda: width, seen=width)
        return Holder({"width": width, "f": function, "layers": [Pair, width], "counts": counts})

    old, new = build(1, torch.relu), build(2, function := partial(max, 0))
    old.state["later"] = len
    with caplog.at_level(logging.WARNING), Checkpointer(tmp_path).track(net=old) as checkpoint:
        checkpoint.save(0)
        checkpoint.save(1)
    restore(tmp_path, net=new)
    assert new.state == {"width": 1, "f": function, "layers": [Pair, 1], "counts": {"seen": 1}}
    assert new.state["counts"]["unseen"] == 2
    (warning,) = (text for text in caplog.messages if "code" in text)
    assert "net/f, net/layers/0, net/counts, net/later" in warning
    with pytest.raises(CheckpointError, match=r"net/layers/0 was Pair .* before calling restore"):
        restore(tmp_path, net=Holder({}))


def test_a_model_may_list_its_arguments_in_its_state(tmp_path: Path) -> None:
    class Operator(torch.nn.Linear):
        def state_dict(self, **options: Any) -> Any:
            return {**super().state_dict(**options), "arguments": {"activation": torch.tanh}}

        def load_state_dict(self, state: Any, **options: Any) -> Any:
            assert state.pop("arguments") == {"activation": torch.tanh}
            return super().load_state_dict(state, **options)

    old, new = Operator(2, 2), Operator(2, 2)
    save(tmp_path, model=old)
    restore(tmp_path, model=new)
    assert torch.equal(old.weight, new.weight)


@pytest.mark.parametrize("state", [{"net": torch.nn.Linear(1, 1)}, {torch.ones(1): 0}], ids=type)
def test_a_value_that_would_lose_its_state_is_refused(tmp_path: Path, state: Any) -> None:
    with pytest.raises(CheckpointError, match=r"holder/.* is of type (Linear|Tensor)"):
        save(tmp_path, holder=Holder(state))


def test_plain_values_are_restored_in_place(tmp_path: Path) -> None:
    progress = {"best": 0.25, "losses": [3.0, 2.0], 7: torch.ones(2), "a": [1], "b": [2]}
    run = {"dice": np.random.default_rng(), "epoch": 3, "shape": (1, 2)}
    save(tmp_path, progress=progress, run=run, scale=torch.tensor(2.0), seen={4}, history=[1, 2])
    losses, total, scale = [], torch.zeros(2), torch.nn.Parameter(torch.tensor(0.0))
    found = {"best": math.inf, "losses": losses, 7: total, "gone": 0, **dict.fromkeys("ab", [])}  # noqa: RUF024
    run, seen, history = {**run, "epoch": 0, "shape": None}, set(), []
    restore(tmp_path, progress=found, run=run, scale=scale, seen=seen, history=history)
    assert exact(found) == exact(progress)
    assert found["losses"] is losses
    assert found[7] is total
    assert (run["epoch"], run["shape"], scale.item(), seen, history) == (3, (1, 2), 2, {4}, [1, 2])


def test_a_rollback_returns_to_the_saved_values(tmp_path: Path) -> None:
    progress = {"steps": []}

    def train(done: int) -> None:
        for step in range(done + 1, 6):
            progress["steps"].append(step)
            is_bad = not checkpoint.skips(step) and step == 4
            checkpoint.step(step, loss=math.nan if is_bad else 1.0)

    with Checkpointer(tmp_path, every_steps=2, on_divergence="rollback") as checkpoint:
        checkpoint.track(model=torch.nn.Linear(1, 1), progress=progress).run(train)
    assert checkpoint.rollbacks
    assert progress == {"steps": [1, 2, 3, 4, 5]}


def test_values_that_cannot_be_restored_are_refused(tmp_path: Path) -> None:
    with pytest.raises(CheckpointError, match=r"best=0.5 .* progress = \{'best': 0.5\}"):
        save(tmp_path, best=0.5)
    save(tmp_path, scale=torch.ones(2), nets={"a": torch.nn.Linear(1, 1)})
    with pytest.raises(CheckpointError, match=r"scale is float32\[2\] .* float32\[3\] here"):
        restore(tmp_path, scale=torch.ones(3), nets={"a": torch.nn.Linear(1, 1)})
    with pytest.raises(CheckpointError, match="nets holds only plain values"):
        restore(tmp_path, scale=torch.ones(2), nets={})


def test_a_value_that_shares_memory_with_another_object_does_not_overwrite_it(tmp_path: Path):
    old, new, shared = torch.nn.Linear(2, 1), torch.nn.Linear(2, 1), torch.zeros(1)
    best = torch.nn.Linear(2, 1).state_dict()
    one, two = {"x": torch.ones(1)}, {"x": torch.full((1,), 2.0)}
    save(tmp_path, model=old, progress={"best": best}, a=one, b=two)
    progress, a, b = {"best": new.state_dict()}, {"x": shared}, {"x": shared}
    restore(tmp_path, model=new, progress=progress, a=a, b=b)
    torch.testing.assert_close(
        (new.state_dict(), progress["best"], a, b), (old.state_dict(), best, one, two)
    )


def test_a_value_that_was_added_beside_a_model_is_restored(tmp_path: Path) -> None:
    save(tmp_path, run={"model": torch.nn.Linear(1, 1), "best": 2})
    restore(tmp_path, run=(run := {"model": torch.nn.Linear(1, 1)}))
    assert run["best"] == 2


def test_empty_containers_of_earlier_releases_are_restored(tmp_path: Path) -> None:
    save(tmp_path, schedulers=Holder({"g": {}, "d": {}}))
    restore(tmp_path, schedulers=(schedulers := {"g": [], "d": []}))
    assert schedulers == {"g": [], "d": []}


def test_a_callable_with_attributes_is_not_taken_for_code(tmp_path: Path) -> None:
    class Normalizer:
        def __init__(self) -> None:
            self.mean = 5.0

        def __call__(self, x: float) -> float:
            return x - self.mean

    with pytest.raises(CheckpointError, match=r"holder/n is of type .*Normalizer"):
        save(tmp_path, holder=Holder({"n": Normalizer()}))


def test_shards_of_a_state_take_the_strides_of_the_parameter(tmp_path: Path) -> None:
    class Sharded(torch.optim.Adam):
        def state_dict(self) -> Any:
            state = super().state_dict()
            entry = state["state"][0] = dict(state["state"][0])
            entry["exp_avg"] = TensorShard(entry["exp_avg"], (0,) * 4, (3, 2, 2, 2))
            return state

    model = torch.nn.Conv2d(2, 3, 2, bias=False).to(memory_format=torch.channels_last)
    old, new = Sharded(model.parameters()), torch.optim.Adam(model.parameters())
    model(torch.rand(1, 2, 2, 2)).sum().backward()
    old.step()
    save(tmp_path, model=model, optimizer=old)
    restore(tmp_path, model=model, optimizer=new)
    assert exact(new.state[model.weight]) == exact(old.state[model.weight])


def test_a_compressed_sparse_value_may_have_grown(tmp_path: Path) -> None:
    save(tmp_path, graph={"edges": torch.ones(3, 3).to_sparse_csr()})
    restore(tmp_path, graph=(graph := {"edges": torch.eye(3).to_sparse_csr()}))
    assert graph["edges"].to_dense().all()
