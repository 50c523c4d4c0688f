"""Checkpoints in which ranks have different tensors, or parts of them."""

import tracemalloc
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from checkpoints import in_turn
from click.testing import CliRunner
from hypothesis import given, settings
from hypothesis import strategies as st
from safetensors.numpy import load_file

from hpc_dl import world
from hpc_dl.arrays import StoredTensor, TensorShard, read_box
from hpc_dl.checkpoint import Checkpointer, CheckpointError
from hpc_dl.checkpoint.format import reader as stored
from hpc_dl.checkpoint.format.reader import CheckpointFiles
from hpc_dl.checkpoint.ranks.coordination import Ranks
from hpc_dl.checkpoint.saving.save import Destination, Retention
from hpc_dl.checkpoint.saving.writer import Writer
from hpc_dl.checkpoint.state.tracked import TrackedObjects
from hpc_dl.checkpoint.store import MANIFEST, Store
from hpc_dl.cli import main as cli
from hpc_dl.comm import Communicator, run_threads
from hpc_dl.errors import UnsupportedError
from hpc_dl.observe.run import Run

pytestmark = pytest.mark.system


SHAPES = {"0.w": (7, 5), "0.b": (5,), "1.w": (5, 3, 2), "1.b": (3,), "2.w": (300, 200)}


class Model:
    """Layers that are divided among stages, and their tensors among the ranks of a stage."""

    reads_parts = True

    def __init__(self, rank: int, split: tuple[int, int, int]):
        """Have this rank's part, with ``split`` = stages, parts of a stage, copies of a part."""
        stages, parts, copies = split
        assert rank < stages * parts * copies
        stage, self.part = rank // (parts * copies), rank // copies % parts
        own = np.array_split(list(SHAPES), stages)[stage]
        self.boxes = {str(name): part_of(SHAPES[str(name)], self.part, parts) for name in own}
        self.values = {name: np.zeros(shape) for name, (_, shape) in self.boxes.items()}

    def train(self) -> None:
        for name, (offsets, shape) in self.boxes.items():
            self.values[name] += read_box(whole(name), offsets, shape)

    def state(self) -> dict[str, Any]:
        return {
            "lr": np.array(0.5),
            "weights": {
                name: TensorShard(self.values[name], offsets, SHAPES[name])
                for name, (offsets, shape) in self.boxes.items()
                if 0 not in shape
            },
        }

    def load(self, state: dict[str, Any]) -> None:
        assert state["lr"].read() == 0.5
        assert state["weights"].keys() == SHAPES.keys()
        for name, (offsets, shape) in self.boxes.items():
            assert isinstance(state["weights"][name], StoredTensor)
            self.values[name][...] = read_box(state["weights"][name], offsets, shape)

    def rank_state(self) -> Any:
        return None

    def load_rank_states(self, states: Sequence[Any], rank: int, size: int) -> None:
        """Do nothing."""


def whole(name: str) -> np.ndarray[Any, Any]:
    return np.random.default_rng(len(name) + ord(name[0])).normal(size=SHAPES[name])


def part_of(shape: tuple[int, ...], part: int, parts: int) -> tuple[tuple[int, ...], Any]:
    """Divide the longest axis; some parts may be empty."""
    axis = int(np.argmax(shape))
    edges = [shape[axis] * number // parts for number in (part, part + 1)]
    offsets = tuple(edges[0] * (axis == number) for number in range(len(shape)))
    return offsets, tuple(
        edges[1] - edges[0] if axis == number else length for number, length in enumerate(shape)
    )


def on_ranks(size: int, main: Callable[[int], Any]) -> list[Any]:
    def rank_main(comm: Communicator) -> Any:
        world.init_framework(comm)
        try:
            return main(comm.rank)
        finally:
            world.shutdown()

    return run_threads(size, rank_main)


def test_any_other_split_restores_it(tmp_path: Path) -> None:
    """Stages x parts x copies: 2 x 2 x 1 -> 4 x 1 x 1 -> 1 x 2 x 2 -> 1."""
    splits = [(2, 2, 1), (4, 1, 1), (1, 2, 2), (1, 1, 1), (1, 3, 1)]

    def main(rank: int, step: int, split: tuple[int, int, int]) -> None:
        model = Model(rank, split)
        with Checkpointer(tmp_path, keep=None).track(model=model) as checkpoint:
            assert (checkpoint.restore() or 0) == step
            for name, (offsets, shape) in model.boxes.items():
                expected = step * read_box(whole(name), offsets, shape)
                np.testing.assert_allclose(model.values[name], expected, rtol=1e-15)
            model.train()
            checkpoint.save(step + 1)

    for step, split in enumerate(splits):
        on_ranks(int(np.prod(split)), lambda rank, step=step, split=split: main(rank, step, split))
    sizes = [sum(f.bytes for f in entry.manifest.files) for entry in Store(tmp_path).entries()]
    data = sum(8 * np.prod(shape) for shape in SHAPES.values())
    assert max(sizes) < 1.2 * data, "each part is written once"

    def stop_here(rank: int) -> None:
        with Checkpointer(tmp_path).track(model=Model(rank, (2, 2, 1))) as checkpoint:
            checkpoint.restore()
            checkpoint.save(6)

    on_ranks(4, stop_here)
    target = tmp_path / "model.safetensors"
    done = CliRunner().invoke(cli, ["checkpoint", "export", "--to", str(target), str(tmp_path)])
    assert done.exit_code == 0, done.output
    exported = load_file(target)
    for name in SHAPES:
        np.testing.assert_allclose(exported[f"weights/{name}"], 5 * whole(name), rtol=1e-15)
    for command in ("ls", "verify", "show"):
        shown = CliRunner().invoke(cli, ["checkpoint", command, str(tmp_path)])
        assert shown.exit_code == 0, shown.output


def test_an_export_holds_few_tensors_at_a_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(40):
        monkeypatch.setitem(SHAPES, f"{number % 3}.w{number}", (400, 200))

    def save(rank: int) -> None:
        with Checkpointer(tmp_path).track(model=Model(rank, (2, 2, 1))) as checkpoint:
            checkpoint.save(1)

    on_ranks(4, save)
    target = tmp_path / "model.safetensors"
    tracemalloc.start()
    try:
        done = CliRunner().invoke(cli, ["checkpoint", "export", "--to", str(target), str(tmp_path)])
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert done.exit_code == 0, done.output
    assert peak < target.stat().st_size / 2


def test_the_nodes_have_it_where_a_copy_was_not_complete(tmp_path: Path) -> None:
    """Nobody needs memory for whole tensors then, either: the copy is completed first."""
    folder, local = tmp_path / "run", tmp_path / "local"

    def main(rank: int, split: tuple[int, int, int]) -> float | None:
        model = Model(rank, split)
        with Checkpointer(folder, node_local=local).track(model=model) as checkpoint:
            found = checkpoint.restore()
            if found is None:
                model.train()
                checkpoint.save(1)
            else:
                for name, (offsets, shape) in model.boxes.items():
                    np.testing.assert_array_equal(
                        model.values[name], read_box(whole(name), offsets, shape)
                    )
            return found

    assert on_ranks(4, lambda rank: main(rank, (2, 2, 1))) == [None] * 4
    next(folder.rglob(MANIFEST)).unlink()
    assert on_ranks(2, lambda rank: main(rank, (1, 2, 1))) == [1, 1]
    assert len(Store(folder).entries()) == 1


def save_states(folder: Path, states: Sequence[Any]) -> CheckpointFiles:
    """Save the state of each rank; return the files."""

    def job(ranks: Ranks) -> None:
        writer = Writer(Destination(Store(folder), ranks, {}), Retention(1, None), background=False)
        writer.save_now(1, lambda: states[ranks.rank])

    in_turn(job, len(states))
    entry = Store(folder).entries()[0]
    return CheckpointFiles(entry.folder, entry.manifest)


@settings(max_examples=12, deadline=None)
@given(st.data(), st.lists(st.integers(1, 7), min_size=1, max_size=3))
def test_any_box_is_read_from_the_parts_that_have_it(
    tmp_path_factory: pytest.TempPathFactory, data: st.DataObject, shape: list[int]
) -> None:
    whole = np.arange(np.prod(shape), dtype=np.int16).reshape(shape)
    cut = data.draw(st.integers(0, len(shape) - 1), label="axis")
    parts = np.array_split(whole, 3, cut)
    begins = np.cumsum([0, *(part.shape[cut] for part in parts)])
    shards = [
        TensorShard(part, tuple(begin * (axis == cut) for axis in range(len(shape))), whole.shape)
        for begin, part in zip(begins, parts, strict=False)
    ]
    # Two ranks have the first part.
    files = save_states(tmp_path_factory.mktemp("run"), [{"x": x} for x in (shards[0], *shards)])
    _, tensor = files.tensors()["x",]
    box = [sorted(data.draw(st.tuples(*[st.integers(0, n)] * 2), label="box")) for n in shape]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            stored, "SHORT_SPAN_BYTES", data.draw(st.sampled_from([0, 9, 99]), label="short")
        )
        patch.setattr(stored, "SPAN_BYTES", data.draw(st.sampled_from([8, 99]), label="long"))
        found = tensor.read([low for low, _ in box], [high - low for low, high in box])
    np.testing.assert_array_equal(found, whole[tuple(slice(*edges) for edges in box)])


@pytest.mark.parametrize(
    ("other", "message"),
    [
        (TensorShard(np.zeros((2, 2)), (1, 0), (4, 2)), r"overlap or leave gaps .* \[4, 2\]"),
        (TensorShard(np.zeros((1, 2)), (3, 0), (4, 2)), r"overlap or leave gaps"),
        (TensorShard(np.zeros((2, 2)), (2, 0), (5, 2)), r"float64\[5, 2\] on rank 1"),
        (TensorShard(np.zeros((2, 2)), (3, 0), (4, 2)), "does not fit in a tensor of shape"),
    ],
)
def test_parts_that_do_not_make_a_tensor_are_refused(
    tmp_path: Path, other: TensorShard, message: str
) -> None:
    first = TensorShard(np.zeros((2, 2)), (0, 0), (4, 2))
    with pytest.raises(CheckpointError, match=message):
        save_states(tmp_path, [{"x": first}, {"x": other}])
    assert not list(tmp_path.glob("step-*")), "nothing is left behind"


def test_elastic_jobs_refuse_what_a_lost_rank_would_take_along() -> None:
    tracked = TrackedObjects()
    tracked.add({"plain": {"dice": np.random.default_rng(0)}})
    tracked.check_whole()
    tracked.add({"tables": [Model(0, (1, 2, 1))]})
    with pytest.raises(UnsupportedError, match=r"tables/0 is sharded without .* --elastic"):
        tracked.check_whole()


def test_of_copies_that_differ_that_of_the_first_rank_is_saved(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    parts = [TensorShard(np.full(2, rank), (2 * (rank == 2),), (4,)) for rank in range(3)]
    files = save_states(tmp_path, [{"x": part} for part in parts])
    assert files.tensors()["x",][1].read().tolist() == [0, 0, 2, 2]
    assert "replicas of the same shard differ for 1 tensors, such as x" in caplog.text


class Stream:
    def __init__(self, state: Any):
        self.state = state

    def state_dict(self) -> Any:
        return self.state

    def load_state_dict(self, state: Any) -> None:
        self.state = state


class Redistributed(Stream):
    def rank_state(self) -> Any:
        return self.state

    def load_rank_states(self, states: Sequence[Any], rank: int, size: int) -> None:
        self.state = states[rank % len(states)]


@pytest.mark.parametrize("few_ranks", [16, 1], ids=["small", "large"])
@pytest.mark.parametrize("is_sharded", [False, True])
def test_state_that_differs_between_ranks_is_refused_on_another_size(
    tmp_path: Path, is_sharded: bool, few_ranks: int, monkeypatch
) -> None:
    monkeypatch.setattr("hpc_dl.checkpoint.restoring.restore.FEW_RANKS", few_ranks)

    def start(size: int, *may_change: str) -> None:
        def main(rank: int) -> None:
            things = {
                "position": Stream({"at": [1, rank // 2]}),  # Only the last rank differs.
                "momentum": Stream({0: np.full(2, rank)}),
                "alike": Stream({"seen": {"a", "b"}, "x": np.eye(2).T, f"only {rank}": np.ones(1)}),
                "progress": {"best": rank},
                "own": Redistributed({"at": rank}),
                "run": Run(None, epochs=1, steps=1),
                "model": Model(rank if is_sharded else 0, (1, size if is_sharded else 1, 1)),
            }
            things["run"]._steps = rank
            if not is_sharded:
                del things["alike"].state[f"only {rank}"]
            with Checkpointer(tmp_path, may_change=may_change).track(**things) as checkpoint:
                if checkpoint.restore() is None:
                    checkpoint.save(1)
                assert things["progress"] == {"best": rank if size == 3 else 0}

        on_ranks(size, main)

    start(3)
    start(3)
    for size in (1, 2, 4):
        with pytest.raises(CheckpointError, match=r"=momentum,position,progress, or") as error:
            start(size, "*")
        assert all(x in str(error.value) for x in ("momentum/0", "position/at", "progress/best"))
        start(size, "momentum", "position", "progress")


def test_a_position_in_a_ranks_data_is_refused_even_if_all_had_the_same(tmp_path: Path):
    from torch.utils.data import Sampler

    class Indices(Stream, Sampler):
        pass

    def main(rank: int) -> None:
        with Checkpointer(tmp_path).track(indices=Indices({"yielded": 18})) as checkpoint:
            if checkpoint.restore() is None:
                checkpoint.save(1)

    on_ranks(2, main)
    on_ranks(2, main)
    with pytest.raises(CheckpointError, match="'indices' is a position in their division"):
        on_ranks(3, main)
