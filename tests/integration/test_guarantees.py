"""Real jobs for the guarantees whose details are tested on threads or within one process."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]

PREAMBLE = """
import errno, hashlib, json, os, sys, time
from pathlib import Path
import numpy as np
from hpc_dl import world
from hpc_dl.checkpoint import Checkpointer

def result(**values):
    Path(f"result.{world.rank()}").write_text(json.dumps(values))
"""


class Job(NamedTuple):
    folder: Path
    #: The arguments with which each rank has called ``result``.
    results: list[dict[str, Any]]
    output: str


def hpc_dl(folder: Path, *arguments: object) -> str:
    """Run a command that must succeed, and return its output."""
    done = subprocess.run(
        [sys.executable, "-m", "hpc_dl.cli", *map(str, arguments)],
        cwd=folder,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def launch(folder: Path, script: str, *options: str, ranks: int = 2) -> Job:
    (folder / "train.py").write_text(PREAMBLE + script)
    for path in folder.glob("result.*"):
        path.unlink()
    output = hpc_dl(folder, "launch", "-n", ranks, "--timeout", 200, *options, "train.py")
    results = [json.loads((folder / f"result.{n}").read_text()) for n in range(ranks)]
    return Job(folder, results, output)


OUTAGES = """
class Outage:
    '''No file whose path has this part opens, for some seconds from the first attempt.'''

    def __init__(self, part, code, seconds):
        self.part, self.code, self.seconds = part, code, seconds
        self.start, self.errors = None, 0
        sys.addaudithook(self.check)

    def check(self, event, arguments):
        if event == "open" and self.part in str(arguments[0]):
            self.start = self.start or time.monotonic()
            # On a busy machine too, it outlasts the attempt that follows without a pause.
            if self.errors < 2 or time.monotonic() < self.start + self.seconds:
                self.errors += 1
                raise OSError(self.code, os.strerror(self.code))

world.init_framework()
metrics = Outage("metrics.jsonl", errno.EIO, float("inf"))
state = {"weights": np.zeros(3)}
with Checkpointer("saved", keep=None, every_steps=2).track(state=state) as checkpoint:
    outage = Outage("saved/step", errno.ESTALE, 0.5)
    first = checkpoint.restore() or 0
    for step in range(first + 1, first + 5):
        state["weights"] += sum(world.allgather_object(step))
        world.report(loss=1 / step, step=step)
        checkpoint.step(step)
result(first=first, weights=state["weights"].tolist(), errors=outage.errors, lost=metrics.errors)
"""


@pytest.mark.promise("A brief fault of the file system costs no checkpoint")
def test_a_save_and_a_restore_outlast_an_outage(tmp_path: Path) -> None:
    # The outage hits the first save of the first job, and the restore of the second.
    for first in (0, 4):
        _, results, output = launch(tmp_path, OUTAGES)
        assert "Stale file handle; retrying" in output
        assert results[0]["lost"] > 0
        for found in results:
            assert found["errors"] >= 2
            assert found["first"] == first
            assert found["weights"] == [2 * sum(range(first + 5))] * 3
    kept = sorted(tmp_path.glob("saved/step*/manifest.json"))
    assert [json.loads(path.read_text())["step"] for path in kept] == [2, 4, 6, 8]


READ_PACKED = """
from hpc_dl.data import PackedDataset

world.init_framework()
splits = {}
for split in ("train", "test"):
    data = PackedDataset("packed", split)
    samples = [data[i] for batch in data.sampler(batch_size=2).batches for i in batch]
    splits[split] = [[s["x"].tolist(), s["x"].dtype.name, int(s["label"])] for s in samples]
result(**splits)
"""


@pytest.mark.promise("Every file, row, page and column of a source is either packed")
def test_ranks_read_all_of_a_source_that_is_not_listed_as_left_out(tmp_path: Path) -> None:
    source, random, expected = tmp_path / "source", np.random.default_rng(0), {}
    source.mkdir()
    for split, rows in (("train", 24), ("test", 8)):
        x, labels = random.integers(-999, 999, (rows, 2, 5), np.int16), np.arange(rows) % 3
        np.savez(source / f"{split}.npz", x=x, label=labels, latitude=np.arange(5.0))
        expected[split] = sorted([x[n].tolist(), "int16", labels[n]] for n in range(rows))
    (source / "notes.pdf").write_text("not a sample")
    (source / ".hidden").write_text("not a sample")

    hpc_dl(tmp_path, "data", "pack", "source", "packed")
    left_out = (tmp_path / "packed/left-out.txt").read_text()
    assert "notes.pdf" in left_out
    assert "latitude" in left_out
    assert ".hidden" not in left_out
    first, second = launch(tmp_path, READ_PACKED).results
    assert {split: sorted(first[split] + second[split]) for split in first} == expected


# The ranks connect only to the roster of their own job, on the loopback interface.
SECRETS = """
from hpc_dl.core.connection import connect_to_first

world.init_framework()
address, secret = os.environ["HPC_DL_ROSTER"], os.environ["HPC_DL_ROSTER_SECRET"]
assert address.rpartition(":")[0] == "127.0.0.1"

def connects(secret):
    try:
        connect_to_first(address, secret).close()
    except ConnectionError:
        return False
    return True

wrong, right = connects("the secret of another job"), connects(secret)
digest = hashlib.sha256(secret.encode()).hexdigest()
result(wrong=wrong, right=right, ranks=world.allgather_object(world.rank()), digest=digest)
"""


@pytest.mark.promise("authenticated with a per-job secret")
def test_an_elastic_job_needs_its_own_secret(tmp_path: Path) -> None:
    digests = set()
    for _ in range(2):
        results = launch(tmp_path, SECRETS, "--elastic", "2:2").results
        digests |= {found.pop("digest") for found in results}
        assert results == [{"wrong": False, "right": True, "ranks": [0, 1]}] * 2
    assert len(digests) == 2


LINEAR = """
import torch
import hpc_dl.torch as hvd

hvd.init()

def linear(width, **options):
    model = torch.nn.Linear(width, width)
    for parameter in model.parameters():
        torch.nn.init.zeros_(parameter)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    return model, hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)

def step(model, optimizer, gradient):
    optimizer.zero_grad()
    ((model.weight * gradient).sum() + model.bias.sum()).backward()
    optimizer.step()

def gradient(number, rank):
    return torch.randn(256, 256, generator=torch.Generator().manual_seed(2 * number + rank))
"""

GUARDS = """
from hpc_dl.compress import Limits, policy_of
from hpc_dl.errors import ReplicaDivergenceError

# Any residual exceeds this limit, so compression pauses after the second step.
limits = Limits(every=2, max_residual=1e-6, pause=3)
model, optimizer = linear(256, compression=policy_of("onebit")._replace(limits=limits))
total, unsent = 0, []
for number in range(3):
    step(model, optimizer, gradient(number, hvd.rank()))
    total += (gradient(number, 0) + gradient(number, 1)) / 2
    unsent.append((total + model.weight).abs().max().item())
    if number == 0 and hvd.rank() == 0:
        torch.save(optimizer.compression_state(), "residuals.pt")

detected = []
for diverges_at in (1, 2, 3, 11, 101):
    model, optimizer = linear(2)
    try:
        for number in range(1, 1001):
            if number == diverges_at:
                model.bias.data += hvd.rank()
            step(model, optimizer, 1.0)
    except ReplicaDivergenceError as error:
        detected.append([number, str(error)])
result(unsent=unsent, detected=detected)
"""

ALONE = """
model, optimizer = linear(256, compression="onebit")
optimizer.load_compression_state(torch.load("residuals.pt", weights_only=False))
step(model, optimizer, gradient(0, 0))
result(is_exact=torch.equal(model.weight, -gradient(0, 0)))
"""


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Job:
    return launch(tmp_path_factory.mktemp("guarded"), LINEAR + GUARDS)


@pytest.mark.needs("torch")
class TestGuardsAndResiduals:
    @pytest.mark.promise("The replica guard compares parameters after steps 1, 2, 10, 100")
    def test_divergence_is_found_at_the_next_comparison(self, guarded: Job) -> None:
        for found in guarded.results:
            assert [step for step, _ in found["detected"]] == [1, 2, 10, 100, 1000]
            assert all("first 'bias'" in message for _, message in found["detected"])

    @pytest.mark.promise("the guard pauses compression")
    def test_a_pause_applies_all_that_compression_has_held_back(self, guarded: Job) -> None:
        for found in guarded.results:
            *compressed, paused = found["unsent"]
            assert min(compressed) > 1
            assert paused < 2**-4  # A pause sends bfloat16, whose spacing is 2**-4 from 8 to 16.

    @pytest.mark.promise("On a single rank, gradients are not compressed")
    def test_one_rank_drops_residuals_and_applies_exact_gradients(self, guarded: Job) -> None:
        job = launch(guarded.folder, LINEAR + ALONE, ranks=1)
        assert job.results == [{"is_exact": True}]
        assert "the residuals are lost" in job.output
