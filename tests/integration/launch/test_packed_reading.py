"""Real ranks read each sample of a packed data set once, however they are killed or lost."""

import json
import os
import random
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest
from launches import TIMEOUT, Launch, command, gone
from waiting import wait_until

from hpc_dl.data.packed.manifest import Column
from hpc_dl.data.packed.tar import Sample
from hpc_dl.data.packed.writing import write_packed

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]

SAMPLES, SHARD = 600, 20

#: Counts in its state how often each sample was used in each epoch, and checks what it reads.
READS = """
import json
import numpy as np
from hpc_dl import world
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.data import PackedDataset, PackedLoader, ShardedSampler

class Used:
    def __init__(self):
        self.counts, self.most_assignments = np.zeros((1000, len(data)), np.int8), 0
    def state_dict(self):
        return dict(vars(self))
    def load_state_dict(self, state):
        self.counts, self.most_assignments = np.array(state["counts"]), state["most_assignments"]

def read(sampler, epochs, after_step, **options):
    used = Used()
    with Checkpointer("checkpoints", **options).track(sampler=sampler, used=used) as checkpoint:
        step = checkpoint.restore() or 0
        last = sampler.epoch + epochs
        while sampler.epoch < last:
            epoch = sampler.epoch
            for batch in sampler.count(PackedLoader(data, sampler)):
                assert batch["text"] == [f"{n} " * (n % 300) for n in batch["n"]]
                step += 1
                after_step(step, epoch, batch["n"])
                np.add.at(used.counts[epoch], np.concatenate(world.allgather_object(batch["n"])), 1)
                assignments = len(sampler.state_dict().get("assignments", ()))
                used.most_assignments = max(used.most_assignments, assignments)
                checkpoint.step(step)
    if world.rank() == 0:
        counts = [np.bincount(row).tolist() for row in used.counts[:last]]
        print("result", json.dumps([counts, int(used.most_assignments)]))

world.init_framework()
data = PackedDataset("packed")
"""

KILLED = """
rank, size, per_node, batch_size, epochs = world.rank(), world.size(), *map(int, sys.argv[1:])
os.makedirs(f"pids/{os.getpid()}")
blocks = data.blocks([r // per_node for r in range(size)], window=4)
sampler = ShardedSampler(len(data), rank, size, batch_size, blocks=blocks)
read(sampler, epochs, lambda *_: time.sleep(0.005), every_steps=3, may_change=["positional"])
"""


@pytest.fixture
def packed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    columns = Column("n", "integer", ("json",)), Column("text", "text", ("txt",))
    samples = (
        Sample(str(n), {"json": b"%d" % n, "txt": b"%d " % n * (n % 300)}) for n in range(SAMPLES)
    )
    write_packed(tmp_path / "packed", columns, {"train": samples}, SHARD)
    monkeypatch.chdir(tmp_path)


def result(output: str) -> tuple[list[list[int]], int]:
    """Return for each epoch how many samples were used 0, 1, ... times; the most assignments."""
    counts, assignments = json.loads(output.rpartition("result ")[2].splitlines()[0])
    return counts, assignments


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.usefixtures("packed", "temporary")
def test_killed_at_50_moments_and_resumed_on_other_ranks(write: Callable[[str], Path]) -> None:
    script, chance, pids = write(READS + KILLED), random.Random(20), Path("pids")
    pids.mkdir()
    for _ in range(50):
        ranks = chance.choice([1, 2, 3, 4])
        # Whatever the ranks, the rest of an epoch is a multiple of them.
        words = command("-n", ranks, script, chance.randint(1, 2), 12 // ranks, 500)
        with open("output", "w") as output:
            job = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        try:
            started = lambda: len(os.listdir(pids)) == ranks or job.poll() is not None  # noqa: B023, E731
            assert wait_until(started, TIMEOUT)
            time.sleep(chance.uniform(0, 1))  # the moment, from before it restores
            assert job.poll() is None, Path("output").read_text()
            running = sorted(map(int, os.listdir(pids)))
            for pid in chance.sample(running, chance.choice([1, ranks])):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            job.wait(TIMEOUT)
        finally:
            job.kill()
            job.wait()
        assert gone(running)
        assert "AssertionError" not in Path("output").read_text()
        for path in pids.iterdir():
            path.rmdir()
    last = command("-n", 2, script, 1, 6, 1)
    done = subprocess.run(last, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    counts, assignments = result(done.stdout)
    print(f"{len(counts)} epochs, up to {assignments} assignments in one")
    assert counts == [[0, SAMPLES]] * len(counts)
    assert assignments > 2


@pytest.mark.timeout(600)
@pytest.mark.usefixtures("packed")
@pytest.mark.promise("In an elastic job, no step is lost or counted twice")
def test_nodes_keep_to_their_shards_when_a_rank_is_lost_and_replaced(launch: Launch) -> None:
    script = """
os.environ["SLURMD_NODENAME"] = f"node{RANK // 2}"
{READS}
shards = set()
def after_step(step, epoch, numbers):
    if epoch == 1:
        shards.update((numbers // 20).tolist())
    if step == 3 and RANK == 1:
        os.kill(os.getpid(), 9)
    while step == 5 and world.size() < 3 and not world.current().comm.view().waiting:
        time.sleep(0.01)
read(data.sampler(10), 2, after_step, every_steps=1000)
print("shards", len(shards))
"""
    done = launch(script.replace("{READS}", READS), ranks=3, options=("--elastic", "2:3"))
    assert done.code == 0, done.out + done.err
    counts, assignments = result(done.out)
    assert (counts, assignments > 1) == ([[0, SAMPLES]] * 2, True)
    assert (done.out.count("shards 10"), done.out.count("shards 20")) == (1, 2)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("packed")
def test_ranks_agree_on_nodes_and_shares_and_refuse_different_data(launch: Launch) -> None:
    script = """
if RANK == 2:
    os.environ["HPC_DL_DATA_SHARE"] = "1"
{READS}
assert data.job_blocks().fixed and data.job_blocks().nodes == [0, 0, 0]
read(data.sampler(10, balance="speed"), 1, lambda *_: None)
data = PackedDataset("other") if RANK == 1 else data
data.sampler(10)
"""
    write_packed("other", [], {"train": [Sample("a", {"txt": b""})]})
    done = launch(script.replace("{READS}", READS), ranks=3)
    assert result(done.out)[0] == [[0, SAMPLES]]
    assert done.code
    assert "the ranks have different data" in done.err
