"""Saving and restoring with hundreds of real ranks, and as rank 0 of thousands."""

import random
import shutil
from collections import Counter
from pathlib import Path

import numpy as np
import pytest

from hpc_dl.arrays import TensorShard, host_view
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.checkpoint.divergence.detection import DivergenceMonitor
from hpc_dl.checkpoint.format.manifest import Manifest
from hpc_dl.checkpoint.format.reader import CheckpointFiles, matching_boxes, restored
from hpc_dl.checkpoint.format.tensors import TensorFile
from hpc_dl.checkpoint.format.tree import GENERATORS, OF_RANK, flatten, unflatten
from hpc_dl.checkpoint.node_local.nodes import open_level
from hpc_dl.checkpoint.parts.generators import PythonGenerator, state_for_rank
from hpc_dl.checkpoint.ranks import coordination
from hpc_dl.checkpoint.ranks.coordination import RanksOverCollectives, RanksOverMessages, ranks_of
from hpc_dl.checkpoint.restoring.collective_read import Needs
from hpc_dl.checkpoint.restoring.restore import restore
from hpc_dl.checkpoint.saving import planner, save
from hpc_dl.checkpoint.saving.save import Destination, Retention
from hpc_dl.checkpoint.scheduling.save_scheduler import MeasuredTimes, RankStatus
from hpc_dl.checkpoint.state.tracked import TrackedObjects
from hpc_dl.checkpoint.store import MANIFEST, Store
from hpc_dl.comm import Op, run_threads
from hpc_dl.errors import CheckpointError
from hpc_dl.observe.divergence import Divergence
from hpc_dl.reduce import reshard
from hpc_dl.runs.admission import EXPERIMENT
from hpc_dl.world import Group
from scale.harness import PER_NODE, SIZES, MirrorCommunicator, measured, threaded_world
from scale.phases_checkpoint import TENSORS, read_own_boxes, save_twice

pytestmark = pytest.mark.system

GOLDEN = Path(__file__).parents[1] / "golden"
WEIGHTS = np.arange(40_000, dtype=np.float32)
TABLE = np.arange(768 * 2).reshape(768, 2)


@pytest.fixture(autouse=True)
def no_polling(monkeypatch):
    """Hundreds of polling threads would take the GIL from those that work."""
    monkeypatch.setattr(coordination, "wait_polling", lambda work: work.wait())


def on_ranks(size, main):
    return run_threads(size, lambda comm: main(RanksOverMessages(comm, PER_NODE)))


def save_steps(folder, size, states, steps=(1,)):
    """Save ``states(rank, step)`` with one planner."""

    def main(ranks):
        destination = Destination(Store(folder), ranks, {}, None, planner.Planner())
        for step in steps:
            flat = flatten(states(ranks.rank, step))
            # Once torch is imported, tracked objects include its generator's state.
            flat.tensors.update({path: host_view(x) for path, x in flat.tensors.items()})
            saved = destination.save(step, lambda flat=flat: flat)
            destination.remove_old(saved, Retention(None, None))

    on_ranks(size, main)
    return Store(folder).entries()[::-1]


def rows_of(whole, part, parts):
    first, end = (len(whole) * number // parts for number in (part, part + 1))
    return TensorShard(whole[first:end], (first, *[0] * (whole.ndim - 1)), whole.shape)


def needs_of(own):
    """Declare the boxes of the state ``own``, and that "optimizer" averages its residuals."""
    return lambda: Needs(lambda state, *_: matching_boxes(state, own), {"optimizer": dict})


def rank_state(rank):
    values = np.random.default_rng(rank).normal(size=(2, 50)).astype(np.float32)
    dice = {"own": random.Random(rank), "common": random.Random(0)}
    return {
        "optimizer": {"w": {"residual": values[0], "server": values[1], "step": np.array(3)}},
        "user": {"residual": np.full(2, rank, np.float32)},
        GENERATORS: {name: PythonGenerator(die).read() for name, die in dice.items()},
    }


def job_state(rank, size):
    return {"w": WEIGHTS, "table": rows_of(TABLE, rank, size), OF_RANK: rank_state(rank)}


@pytest.mark.parametrize(
    ("size", "later"),
    [(256, 24), (20, 20), (20, 33), (20, 1), pytest.param(256, 256, marks=pytest.mark.slow)],
)
def test_real_ranks_save_few_files_and_restore_with_few_opens(tmp_path, monkeypatch, size, later):
    monkeypatch.setattr(save, "PACK_BYTES", 200_000)
    (entry,) = save_steps(tmp_path, size, lambda rank, _: job_state(rank, size))
    nbytes = sum(file.bytes for file in entry.manifest.files)
    assert len(list(entry.folder.iterdir())) <= nbytes // 200_000 + 2
    saved = [rank_state(rank) for rank in range(size)]
    expected = reshard([state["optimizer"] for state in saved], op=Op.SUM, size=later)

    def main(ranks):
        box = rows_of(TABLE, ranks.rank, later)
        found = restore(Store(tmp_path), ranks, needs=needs_of({"w": WEIGHTS, "table": box}))
        (state,) = found.states
        assert np.array_equal(state["w"].read(), WEIGHTS)
        assert np.array_equal(state["table"].read(box.offsets, box.values.shape), box.values)
        if later == size:
            np.testing.assert_equal(restored(state[OF_RANK]), saved[ranks.rank])
            return
        states = found.rank_states
        assert [state["user"]["residual"][0] for state in states] == list(range(size))
        assert len({id(state["optimizer"]["w"]["residual"]) for state in states}) == 1
        merged = reshard([state["optimizer"] for state in states], op=Op.SUM, size=later)
        for key, value in expected["w"].items():
            np.testing.assert_allclose(merged["w"][key], value, rtol=1e-4, atol=1e-4)
        for name in ("own", "common"):
            here, there = (
                state_for_rank(
                    [state[GENERATORS][name] for state in every], ranks.rank, PythonGenerator(None)
                )
                for every in (states, saved)
            )
            assert np.array_equal(here[1], there[1])

    with measured(tmp_path) as usage:
        on_ranks(later, main)
    assert usage.files["open"] <= (size + 2 if later == size else 4 * max(size, later))


LAYERS = {
    f"layer{n}": np.arange(n, n + 120 * 1200, dtype=np.float32).reshape(120, -1) for n in range(8)
}


class Layers:
    """One rank's layers and residuals, in a job of pipeline stages x shards x replicas."""

    reads_parts = averages_residuals = True

    def __init__(self, rank, stages, shards, replicas, axis=0, residuals=False):
        self.stage, shard, self.replica = np.unravel_index(rank, (stages, shards, replicas))
        self.own, self.residuals = {}, residuals
        for name in list(LAYERS)[self.stage :: stages]:
            values = np.split(LAYERS[name], shards, axis)[shard]
            offsets = tuple(int(shard) * values.shape[axis] * (axis == n) for n in range(2))
            self.own[name] = TensorShard(values, offsets, LAYERS[name].shape)
        self.nbytes = sum(x.values.nbytes for x in self.own.values()) * (1 + residuals)

    def state(self):
        return self.own

    def rank_state(self):
        kept = self.own if self.residuals else ()
        return {name: {"residual": LAYERS[name] * int(self.replica)} for name in kept} or None

    def select_rank_state(self, state):
        return {name: entry for name, entry in state.items() if name in self.own}

    def load(self, state):
        for name, (values, offsets, _) in self.own.items():
            assert np.array_equal(state[name].read(offsets, values.shape), values)

    def load_rank_states(self, states, rank, size):
        self.loaded = states


def resume(folder, before, after, **options):
    """Save one layout of `Layers` and load another; return the objects and the load's usage."""

    def tracked(rank, layout):
        objects = TrackedObjects()
        objects.add({"model": Layers(rank, *layout, **options)})
        return objects

    def main(ranks):
        objects = loading[ranks.rank]
        found = restore(Store(folder), ranks, needs=objects.needs)
        first = objects.merge(found.states[0], found.union, found.own)
        place = (0, 1) if found.own else (ranks.rank, ranks.size)
        objects.load([first], *place, {}, found.rank_states)

    save_steps(folder, int(np.prod(before)), lambda rank, _: tracked(rank, before).state())
    loading = [tracked(rank, after) for rank in range(np.prod(after))]
    with measured(folder, memory=True) as usage:
        on_ranks(len(loading), main)
    return [objects.by_name["model"] for objects in loading], usage


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after", "axis"),
    [
        pytest.param((1, 4, 5), (1, 4, 5), 0, id="hsdp", marks=pytest.mark.slow),
        pytest.param((4, 1, 5), (2, 1, 9), 0, id="pipeline", marks=pytest.mark.slow),
        pytest.param((1, 1, 18), (1, 4, 5), 0, id="replicated-to-hsdp", marks=pytest.mark.slow),
        pytest.param((1, 1, 17), (1, 2, 2), 1, id="replicated-to-columns"),
        pytest.param((1, 20, 1), (1, 1, 3), 0, id="sharded-to-replicated"),
        pytest.param((2, 4, 32), (4, 3, 8), 0, id="256-to-96", marks=pytest.mark.slow),
    ],
)
def test_any_layout_is_read_once_with_few_opens_and_little_memory(
    tmp_path, monkeypatch, before, after, axis
):
    served, read = [], TensorFile.read_elements

    def count(file, name, first, array):
        served.append(array.nbytes * ("layer" in name))
        read(file, name, first, array)

    monkeypatch.setattr(TensorFile, "read_elements", count)
    models, usage = resume(tmp_path, before, after, axis=axis)
    assert usage.files["open"] <= 4 * max(np.prod(before), np.prod(after))
    # Columns are read with the gaps between their rows.
    assert sum(served) <= (1 + axis) * sum(x.nbytes for x in LAYERS.values())
    assert usage.memory <= 2 * sum(model.nbytes for model in models)


@pytest.mark.slow
def test_each_pipeline_stage_receives_only_the_means_of_its_own_residuals(tmp_path):
    models, usage = resume(tmp_path, (4, 1, 5), (2, 1, 3), residuals=True)
    assert usage.files["open"] <= 4 * 20
    assert usage.memory <= 2 * sum(model.nbytes for model in models)
    for model in models:
        means = {name: entry for state in model.loaded for name, entry in state.items()}
        assert means.keys() == model.own.keys()
        for name, entry in means.items():
            assert np.array_equal(entry["residual"], LAYERS[name] * 2)


def test_nested_optimizers_average_by_shard_and_keep_one_strategy_state(tmp_path):
    def states(rank, _):
        optimizer = {
            "of shards": {"digest": np.array([rank % 2], np.uint8)},
            "w": {"residual": np.full(3, rank, np.float32)},
            "replica": {"anchor": WEIGHTS + rank},
        }
        own = {"seeds": [np.array([rank])], "optimizer": optimizer}
        return {OF_RANK: {"model": own, "user": WEIGHTS * rank}}

    def main(ranks):
        needs = Needs(averaged={"model/optimizer": dict})
        found = restore(Store(tmp_path), ranks, needs=lambda: needs).rank_states
        assert [state["model"]["seeds"][0][0] for state in found] == list(range(18))
        assert [state["user"][1] for state in found] == list(range(18))
        optimizers = [state["model"]["optimizer"] for state in found]
        assert [x["w"]["residual"][0] for x in optimizers] == [8, 9] * 9
        assert len({id(x["replica"]["anchor"]) for x in optimizers}) == 2
        assert optimizers[0]["replica"]["anchor"][0] == 0

    save_steps(tmp_path, 18, states)
    with measured(tmp_path) as usage:
        on_ranks(5, main)
    assert usage.files["open"] <= 18 + 5 + 2


def test_a_read_error_while_prefetching_is_raised_on_all_ranks(tmp_path, monkeypatch, caplog):
    def fail(file, name, first, array, read=TensorFile.read_elements):
        if name.endswith("w@0"):
            raise CheckpointError("the disk is gone")
        read(file, name, first, array)

    def main(ranks):
        with pytest.raises(CheckpointError, match="none of the 1 checkpoints"):
            restore(Store(tmp_path), ranks)

    save_steps(tmp_path, 17, lambda rank, _: {"w": WEIGHTS})
    monkeypatch.setattr(TensorFile, "read_elements", fail)
    on_ranks(5, main)
    assert "on rank 0 of 5: the disk is gone" in caplog.text


@pytest.mark.parametrize("size", [1, 2, 7, 33])
def test_equal_requests_are_served_once_over_few_peers(size):
    served = []

    def main(ranks):
        def serve(request):
            assert request[0] == ranks.rank
            served.append(request)
            return np.full(request[1], ranks.rank, np.uint8)

        peers, send = set(), ranks._send
        ranks._send = lambda data, dest: peers.add(dest) or send(data, dest)
        rng = random.Random(ranks.rank)
        requests = [(0, 9), *((rng.randrange(size), rng.randrange(3)) for _ in range(6))]
        replies = ranks.fetch(requests, serve)
        assert {r: x.tolist() for r, x in replies.items()} == {r: [r[0]] * r[1] for r in requests}
        assert len(peers) <= 2 * (size - 1).bit_length()

    on_ranks(size, main)
    assert set(Counter(served).values()) == {1}


def test_only_node_leaders_receive_a_node_local_manifest(tmp_path):
    def main(ranks):
        store = Store(tmp_path / "shared")
        level = open_level(tmp_path / f"node{ranks.rank // PER_NODE}", "partner", store, ranks)
        messages, receive = [], ranks.receive
        ranks.receive = lambda source: messages.append(receive(source)) or messages[-1]
        Destination(store, ranks, {}, level).save(1, lambda: flatten(job_state(ranks.rank, 24)))
        return any(b"shard-00000" in message.tobytes() for message in messages)

    def resized(ranks):
        store = Store(tmp_path / "shared")
        level = open_level(tmp_path / f"node{ranks.rank}", None, store, ranks)
        found = restore(store, ranks, level=level, needs=needs_of({"w": WEIGHTS}))
        assert np.array_equal(found.states[0]["w"].read(), WEIGHTS)
        assert len(found.rank_states) == 24

    assert np.flatnonzero(on_ranks(24, main)).tolist() == [8, 16]
    shutil.rmtree(next((tmp_path / "shared").glob("step-*")))
    (tmp_path / "shared" / EXPERIMENT).write_text('{"sources": {}}')
    on_ranks(2, resized)


def test_a_damaged_pack_falls_back_to_the_previous_checkpoint(tmp_path):
    _, entry = save_steps(tmp_path, 17, lambda rank, step: {"x": np.array([rank, step])}, (1, 2))
    (pack,) = entry.folder.glob("pack-*")
    content = bytearray(pack.read_bytes())
    content[entry.manifest.span(9)[-1]] ^= 1
    pack.write_bytes(content)
    assert on_ranks(17, lambda ranks: restore(Store(tmp_path), ranks).step) == [1] * 17


def test_a_pack_that_cannot_be_written_fails_the_save_on_all_ranks(tmp_path, monkeypatch):
    def write(path, chunks, write=save.write_durably):
        if path.name.startswith("pack-00008"):
            raise CheckpointError("the disk is full")
        return write(path, chunks)

    def main(ranks):
        with pytest.raises(CheckpointError, match="saving step 1 failed: the disk is full"):
            Destination(Store(tmp_path), ranks, {}).save(1, lambda: flatten({"x": WEIGHTS[:9]}))

    monkeypatch.setattr(save, "PACK_BYTES", 1)
    monkeypatch.setattr(save, "write_durably", write)
    on_ranks(17, main)
    assert not list(tmp_path.glob("step-*"))


def test_ranks_without_messages_restore_together(tmp_path):
    save_steps(tmp_path, 17, lambda rank, _: job_state(rank, 17))
    mean = np.mean([rank_state(rank)["optimizer"]["w"]["residual"] for rank in range(17)], axis=0)

    def main(comm):
        found = restore(Store(tmp_path), RanksOverCollectives(comm), needs=needs_of({"w": WEIGHTS}))
        assert found.states[0]["w"].files.prefetched
        assert np.array_equal(found.states[0]["w"].read(), WEIGHTS)
        residual = found.rank_states[0]["optimizer"]["w"]["residual"]
        np.testing.assert_allclose(residual, mean, atol=1e-6)

    run_threads(3, main)


@pytest.mark.slow
def test_a_compressing_optimizer_resumes_with_the_mean_residual(tmp_path):
    import torch

    import hpc_dl.torch as hvd
    from hpc_dl.compress import only

    def main(comm):
        hvd.init(comm)
        try:
            model = torch.nn.Linear(40, 8, bias=False)
            torch.nn.init.zeros_(model.weight)
            optimizer = hvd.DistributedOptimizer(
                torch.optim.SGD(model.parameters(), 0.1),
                model.named_parameters(),
                compression=[only("*", "onebit", min_bytes=0, min_ndim=0)],
            )
            with Checkpointer(tmp_path).track(model=model, optimizer=optimizer) as checkpoint:
                assert list(checkpoint._tracked.needs().averaged) == ["optimizer"]
                if checkpoint.restore() is None:
                    model(torch.arange(40.0).sin() * comm.rank).sum().backward()
                    optimizer.step()
                    checkpoint.save(1)
                return model.weight.detach(), optimizer.compression_state()
        finally:
            hvd.shutdown()

    weights, states = zip(*run_threads(17, main), strict=True)
    expected = reshard(states)["weight"]
    assert expected["residual"].any()
    for weight, state in run_threads(2, main):
        assert torch.equal(weight, weights[0])
        for key, value in expected.items():
            np.testing.assert_allclose(state["weight"][key], value, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("shard", [None, "optimizer"])
def test_a_torch_job_reads_only_what_it_has_prefetched(tmp_path, monkeypatch, shard):
    import torch

    import hpc_dl.torch as hvd

    def main(comm, shard=None):
        hvd.init(comm)
        try:
            model = torch.nn.Linear(400, 300)
            hvd.broadcast_parameters(model.state_dict(), root_rank=0)
            adam = torch.optim.Adam(model.parameters())
            optimizer = hvd.DistributedOptimizer(adam, model.named_parameters(), shard=shard)
            with Checkpointer(tmp_path).track(model=model, optimizer=optimizer) as checkpoint:
                for step in range(checkpoint.restore() or 0, 2):
                    optimizer.zero_grad()
                    model(torch.arange(400.0).sin()).square().sum().backward()
                    optimizer.step()
                    if step == 0:
                        checkpoint.save(1)
                return model.weight.detach()
        finally:
            hvd.shutdown()

    def count(file, name, first, array, read=TensorFile.read_elements):
        if "/model/" in name or "/optimizer/" in name:
            assert array.dtype == np.uint8, f"{name} was not prefetched"
        read(file, name, first, array)

    monkeypatch.setattr("hpc_dl.checkpoint.restoring.restore.FEW_RANKS", 1)
    expected = run_threads(3, main)[0]
    monkeypatch.setattr(TensorFile, "read_elements", count)
    torch.testing.assert_close(run_threads(2, lambda comm: main(comm, shard))[1], expected)


def test_coordination_reuses_the_connections_of_the_training():
    def main(comm):
        return ranks_of(comm).run_and_reduce("adding", lambda: comm.rank, int.__add__)

    with threaded_world(48) as run:
        run(lambda comm: comm.barrier())
        with measured() as usage:
            assert run(main) == [sum(range(48))] * 48
    assert usage.sockets <= 0


def test_errors_name_the_lowest_ranks():
    def main(ranks):
        with pytest.raises(CheckpointError) as caught:
            ranks.run_and_reduce("looking", lambda: ranks.rank % 3 < 2 or {}[ranks.rank])
        return str(caught.value)

    assert set(on_ranks(40, main)) == {
        "looking failed on ranks 2, 5, 8, 11, 14, 17, 20, 23, ... of 40: KeyError: 2"
    }


def test_a_cached_plan_follows_every_change_of_the_state(tmp_path, monkeypatch):
    """From step 3 on, each step changes one thing on one rank, or changes it back."""

    def states(rank, step):
        odd = rank == 4
        whole = WEIGHTS * step
        copies = rows_of(whole + (odd and step == 3), rank % 2, 2)
        state = {"step": step, "w": whole + (odd and step == 4), "copies": copies}
        state["rows"] = rows_of(TABLE, (rank + (step == 6)) % 6, 6)
        return state | ({"more": np.ones(2)} if odd and step == 7 else {})

    plans, plan = [], planner._JobPlan
    monkeypatch.setattr(planner, "_JobPlan", lambda groups: plans.append(1) or plan(groups))
    monkeypatch.setattr(planner, "SMALL", 1000)
    for entry in save_steps(tmp_path, 6, states, range(1, 8)):
        step = entry.step
        assert ("w" in entry.manifest.equal) == (step != 4)
        writers = {p.file for box in entry.manifest.divided["copies"].boxes for p in box.pieces}
        assert writers == set(range(2 if step == 3 else 6))
        for rank, flat in enumerate(Store(tmp_path).read_ranks(entry)):
            found = unflatten(*flat)
            expected = states(rank, step) | {"copies": WEIGHTS * step, "rows": TABLE}
            assert found.keys() == expected.keys()
            assert all(np.array_equal(found[key], expected[key]) for key in found)
        assert CheckpointFiles(entry.folder, entry.manifest).union()["step"] == step
    assert len(plans) == 5, "steps 2 and 3 reuse the plan"


@pytest.mark.slow
@pytest.mark.parametrize("size", SIZES)
def test_rank_0_saves_and_restores_without_a_loop_over_all_boxes(tmp_path, size):
    first, second = save_twice(size, tmp_path, lines=True)
    assert first["peers"] <= 8
    assert second["messages"] < first["messages"] <= 6 * 8
    assert second["bytes"] < 100_000 + 150 * size
    assert first["manifest_bytes"] < 100_000 + 150 * size
    assert first["lines"] < 500 * TENSORS + 30 * size
    usage = read_own_boxes(tmp_path, lines=True)
    assert usage.files["open"] == 1
    assert usage.lines < 500 * TENSORS + 30 * size


@pytest.mark.parametrize("size", SIZES)
def test_the_periodic_exchange_receives_a_constant_number_of_bytes(size):
    comm = MirrorCommunicator(size - 1, size)
    group = Group(comm)
    status = RankStatus(7, 0, False, 1.5, 0.25, MeasuredTimes(1.0, 2.0, 3.0, 4.0), 1)
    comm.reset()
    assert status.agree(group) == status
    assert DivergenceMonitor(tuple, group).agree(7) is None
    assert set(comm.calls) == {"allreduce"}
    assert comm.received < 300


def test_ranks_agree_on_the_earliest_divergence():
    found = {
        1: Divergence(30, 21, "a/long name"),
        3: Divergence(25, 25, "é"),
        4: Divergence(25, 24, "z"),
    }

    def main(comm):
        monitor = DivergenceMonitor(tuple, Group(comm))
        monitor.check = lambda step: found.get(comm.rank)
        monitor.folders = []
        return monitor.agree(30)

    assert run_threads(5, main) == [Divergence(25, 21, "é")] * 5


def test_pruning_decodes_a_manifest_once_and_notices_later_damage(tmp_path, monkeypatch):
    entries = save_steps(tmp_path, 1, lambda rank, step: {"step": step}, (1, 2, 3))
    store, decoded, decode = Store(tmp_path), [], Manifest.decode
    monkeypatch.setattr(Manifest, "decode", lambda text: decoded.append(1) or decode(text))
    assert store.prune(3) == store.prune(3) == []
    assert len(decoded) == 3
    (entries[2].folder / MANIFEST).write_text("{}")
    assert store.prune(2) == []


@pytest.mark.parametrize("size", [4, 17])
def test_a_released_sharded_checkpoint_opens(tmp_path, size):
    store = Store(shutil.copytree(GOLDEN / "sharded_checkpoint_91a63e8", tmp_path / "run"))
    whole = np.arange(35, dtype=np.float32).reshape(7, 5)
    layers = {"stage0": np.zeros(2), "stage1": np.ones(2)}
    expected = {"rows": whole, "columns": whole, "equal": np.arange(3), "layers": layers, "lr": 0.5}

    def main(ranks):
        found = restore(store, ranks)
        np.testing.assert_equal(restored(found.union), expected)
        states = found.rank_states or [restored(found.states[0][OF_RANK])]
        return [state["own"].item() for state in states]

    assert store.entries()[0].manifest.schema == 2
    assert on_ranks(size, main) == ([[0], [1], [2], [3]] if size == 4 else [[0, 1, 2, 3]] * size)


@pytest.mark.parametrize(
    "path", sorted(GOLDEN.glob(f"**/step-*/{MANIFEST}")), ids=lambda path: path.parent.name
)
def test_stored_checkpoints_are_read_completely(path):
    store = Store(path.parents[1])
    entry = store.entry(path.parent)
    store.verify(entry)
    assert Manifest.decode(entry.manifest.encode()) == entry.manifest
    files = CheckpointFiles(entry.folder, entry.manifest)
    for rank, flat in enumerate(store.read_ranks(entry)):
        assert flat.tensors
        for name, array in flat.tensors.items():
            assert files.tensor(name, rank).read().tobytes() == array.tobytes()


def test_a_rank_without_memory_does_not_discard_an_intact_checkpoint(tmp_path):
    save_steps(tmp_path, 17, lambda rank, step: {"x": np.array([rank, step])}, (1, 2))
    failures = [MemoryError("no 8 GiB")]

    def main(ranks):
        def needs():
            if ranks.rank == 5 and failures:
                raise failures.pop()
            return Needs()

        with pytest.raises(CheckpointError, match=r"step-0+2.* on rank 5 of 17: out of memory"):
            restore(Store(tmp_path), ranks, needs=needs)

    on_ranks(17, main)
