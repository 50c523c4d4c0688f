"""The six checks of `hpc-dl rehearse`, on real ranks, with a correct script and its mistakes."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from local_rehearsal import edited

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun"), pytest.mark.timeout(900)]

ROOT = Path(__file__).parents[3]
#: A correct script that gives each check something to judge. The tests add mistakes to it.
SCRIPT = """\
import os

import torch
from torch.utils.data import TensorDataset, random_split

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer

hvd.init()
device = hvd.device()

torch.manual_seed(0)
inputs = torch.randn(1280, 64)
labels = (inputs.sum(dim=1) > 0).long()
data, held_out = random_split(TensorDataset(inputs, labels), [1024, 256])
loader = hvd.DataLoader(data, batch_size=64, shuffle=True, global_batch=True, drop_last=True)
validation = hvd.DataLoader(held_out, batch_size=64)

model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 2))
model.to(device)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
hvd.broadcast_parameters(model.state_dict(), root_rank=0)
torch.manual_seed(1 + hvd.rank())
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, gamma=0.9)


@torch.no_grad()
def validate():
    model.eval()
    counts = torch.zeros(2, dtype=torch.int64, device=device)
    for x, y in validation:
        counts[0] += (model(x.to(device)).argmax(dim=1) == y.to(device)).sum()
        counts[1] += len(y)
    correct, total = hvd.allreduce(counts, op=hvd.Sum).tolist()
    model.train()
    return correct / total


progress = {"best": 0.0, "waited": 0}
run_dir = os.environ.get("HPC_DL_RUN_DIR", ".")
with Checkpointer(f"{run_dir}/checkpoints") as checkpoint:
    checkpoint.track(model=model, optimizer=optimizer, scheduler=scheduler)
    checkpoint.track(loader=loader, progress=progress)
    step = checkpoint.restore() or 0
    for epoch in loader.epochs(10):
        if progress["waited"] >= 2:
            break
        for x, y in loader:
            optimizer.zero_grad()
            loss = torch.nn.functional.cross_entropy(model(x.to(device)), y.to(device))
            (loss * loader.sampler.weight).backward()
            optimizer.step()
            step += 1
            hvd.report(loss=loss, step=step, of=10 * len(loader))
            checkpoint.step()
        scheduler.step()
        accuracy = validate()
        progress["waited"] += 1
        if accuracy > progress["best"]:
            progress.update(best=accuracy, waited=0)
            if hvd.rank() == 0:  # the only writer
                torch.save(model.state_dict(), f"{run_dir}/best.pt")
        if hvd.rank() == 0:
            print(f"epoch {epoch + 1}: validation accuracy {accuracy:.3f}")
    checkpoint.save()
"""
SHORT = {"loader.epochs(10)": "loader.epochs(3)"}
REDUCTION = "hvd.allreduce(counts, op=hvd.Sum).tolist()"


def hpc_dl(folder, *words, **variables):
    return subprocess.run(
        [sys.executable, "-m", "hpc_dl.cli", *map(str, words)],
        cwd=folder,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=800,
        check=False,
    )


@pytest.fixture
def rehearse(tmp_path):
    """Return the headline, the six results and the findings of a rehearsal."""

    def run(script, code, *words, **variables):
        (tmp_path / "train.py").write_text(script)
        done = hpc_dl(tmp_path, "rehearse", *words, "train.py", **variables)
        assert done.returncode == code, done.stderr + done.stdout
        verdict = done.stdout.rpartition("hpc-dl rehearse: ")[2]
        print(verdict)
        results = re.findall(r"^(passed|FAILED|not tested)  ", verdict, re.MULTILINE)
        return verdict.splitlines()[0], results, verdict.split("\nWarning: ")[1:]

    return run


def line_of(script, text):
    return f"train.py:{script[: script.index(text)].count(chr(10)) + 1}"


@pytest.mark.slow
def test_a_correct_script_passes_every_check(rehearse):
    assert rehearse(SCRIPT, 0, "--strict") == ("the resume is exact", ["passed"] * 6, [])


@pytest.mark.slow
def test_each_mistake_is_named_with_its_line(rehearse):
    script = edited(
        SCRIPT,
        {
            "data, held_out = random_split(TensorDataset(inputs, labels), [1024, 256])": (
                "torch.manual_seed(hvd.rank()); order = torch.randperm(1280)\n"
                "data, held_out = (TensorDataset(inputs[x], labels[x]) for x in order.split(1024))"
            ),
            REDUCTION: "counts.tolist()",
            "counts[1] += len(y)": "counts[1] += len(y); optimizer.zero_grad()",
            "run_dir = ": "kept = {'w': torch.rand(2)}\nrun_dir = ",
            "waited=0)": "waited=0); kept = {'w': model[2].bias.detach().clone()}",
            "            step += 1\n": "            step += 1; hvd.allreduce(loss.detach())\n",
            "if hvd.rank() == 0:  # the only writer": "if True:",
            ", progress=progress": "",
            'if progress["waited"] >= 2:': "if False:",
            "    checkpoint.save()": "        if epoch == 2: break\n    checkpoint.save()",
        },
    )
    headline, results, findings = rehearse(script, 0)
    assert headline == "the resume is exact, but 5 checks failed"
    assert results == [*["FAILED"] * 5, "not tested"]
    places = ["for x, y in loader", "for x, y in validation", "torch.save(", "progress = {"]
    for finding, place in zip(findings, [*places, "checkpoint.step()"], strict=True):
        assert line_of(script, place) in finding
    assert "best.pt" in findings[2]
    assert "`kept` has the initial weights again" in findings[3]
    assert "`progress['best']` is 0.0 instead of 0." in findings[3]


#: An unseeded model with dropout, and a correct mean over padded tokens.
PREPARED = """\
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer

seeded = torch.Generator().manual_seed(0)
inputs = torch.randn(48, 5, 8, generator=seeded)
targets = torch.where(torch.rand(48, 5, generator=seeded) < 0.5, -100, inputs.argmax(dim=2))
loader = DataLoader(TensorDataset(inputs, targets), batch_size=12, shuffle=True)
model = nn.Sequential(nn.TransformerEncoderLayer(8, 2, 8, batch_first=True), nn.Linear(8, 8))
optimizer = torch.optim.Adam(model.parameters())
model, optimizer, loader = hvd.prepare(model, optimizer, loader)
for epoch in Checkpointer("checkpoints").track(model=model, optimizer=optimizer).epochs(2):
    for x, y in loader:
        optimizer.zero_grad()
        loss = cross_entropy(model(x).transpose(1, 2), y)
        loss = hvd.batch_mean(loss, count=(y != -100).sum())
        loss.backward()
        optimizer.step()
"""
WITHOUT_COUNT = {", count=(y != -100).sum()": ""}
WITHOUT_LINE = {"        loss = hvd.batch_mean(loss, count=(y != -100).sum())\n": ""}
COMPRESSED = {
    "import hpc_dl.torch as hvd": "import hpc_dl.torch as hvd; from hpc_dl.compress import only",
    ", loader)": ", loader, compression=[only('*', 'fp8', min_bytes=0)])",
}
NOISY_DATASET = """\
class Noisy(TensorDataset):
    def __getitem__(self, index):
        return inputs[index] + torch.randn(5, 8), targets[index]
loader = DataLoader(Noisy("""


def slow(*case, name):
    return pytest.param(*case, id=name, marks=pytest.mark.slow)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("edits", "result", "remedy"),
    [
        pytest.param(WITHOUT_COUNT, "FAILED", "count=(y != -100).sum()", id="token mean"),
        slow({}, "passed", "", name="correct"),
        slow(WITHOUT_LINE | {"2), y)": "2), y, reduction='sum')"}, "FAILED", "a sum", name="sum"),
        slow(WITHOUT_LINE | {"size=12": "size=16"}, "FAILED", "unequal shares", name="unequal"),
        slow({"model(x)": "model(x + torch.randn_like(x))"}, "not tested", "", name="noise"),
        slow({"loader = DataLoader(TensorDataset(": NOISY_DATASET}, "not tested", "", name="data"),
        slow(COMPRESSED, "not tested", "", name="compression"),
        slow({", loader)": ", loader, shard='gradients')"}, "not tested", "", name="zero"),
    ],
)
def test_the_updates_of_three_ranks_are_compared_with_those_of_one(rehearse, edits, result, remedy):
    _, results, findings = rehearse(edited(PREPARED, edits), 0)
    assert (results[0], results[-1]) == ("passed", result)
    assert [remedy in finding for finding in findings] == [True] * (result == "FAILED")


@pytest.mark.slow
def test_a_batch_for_each_rank_is_not_compared_with_one_rank(rehearse):
    _, results, _ = rehearse(edited(SCRIPT, SHORT | {"global_batch=True, ": ""}), 0, "--strict")
    assert results == [*["passed"] * 5, "not tested"]


@pytest.mark.slow
def test_strict_fails_on_a_finding(rehearse):
    script = edited(SCRIPT, SHORT | {"if hvd.rank() == 0:  # the only writer": "if True:"})
    assert rehearse(script, 1, "--strict")[0] == "the resume is exact, but 1 check failed"


@pytest.mark.slow
def test_the_findings_of_a_script_that_fails_are_shown(rehearse):
    mistakes = {
        "if hvd.rank() == 0:  # the only writer": "if True:",
        "        scheduler.step()\n": "        scheduler.step(); 1 / (1 - epoch)\n",
    }
    headline, results, findings = rehearse(edited(SCRIPT, mistakes), 2)
    assert headline == "could not tell whether the resume is exact, but 1 check failed"
    assert results == ["passed", "not tested", "FAILED", *["not tested"] * 3]
    assert "best.pt" in findings[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    "other",
    [
        '__import__("mpi4py").MPI.COMM_WORLD.allreduce(counts.numpy()).tolist()',
        '(torch.save(counts, f"counts-{hvd.rank()}.pt"), (1, 2))[1]',
    ],
    ids=["mpi4py", "own files"],
)
def test_an_evaluation_that_cannot_be_judged_is_not_tested(rehearse, other):
    script = edited(SCRIPT, SHORT | {REDUCTION: other})
    _, results, _ = rehearse(script, 0, "--strict")
    assert results == ["passed", "not tested", *["passed"] * 4]


@pytest.mark.slow
def test_torchs_sampler_with_workers_and_a_loop_that_breaks(rehearse):
    sampler = "torch.utils.data.DistributedSampler(held_out, hvd.size(), hvd.rank())"
    mistakes = {
        "hvd.DataLoader(held_out, batch_size=64)": (
            f"torch.utils.data.DataLoader(held_out, 8, sampler={sampler}, num_workers=1, "
            "multiprocessing_context='fork')"
        ),
        "counts[1] += len(y)\n": "counts[1] += len(y)\n        if counts[1] > 20: break\n",
        REDUCTION: "hvd.broadcast(counts, 0).tolist()",
    }
    _, results, _ = rehearse(edited(SCRIPT, SHORT | mistakes), 0)
    assert results == ["passed", "FAILED", *["passed"] * 4]


@pytest.mark.slow
def test_a_script_that_has_not_ended_is_partly_tested(rehearse):
    _, results, _ = rehearse(SCRIPT, 0, "--strict", "--steps=12")
    assert results == ["passed", *["not tested"] * 4, "passed"]


@pytest.mark.slow
@pytest.mark.parametrize("example", ["torch", "keras", "tensorflow"])
def test_the_first_examples_pass(rehearse, example):
    script = (ROOT / "examples" / example / "digits.py").read_text()
    _, results, _ = rehearse(script, 0, "--strict", KERAS_BACKEND="tensorflow")
    assert results[2:] == ["passed"] * 3 + ["passed" if example == "torch" else "not tested"]


@pytest.mark.slow
@pytest.mark.parametrize(("batch", "variables"), [(10, "FAILED"), (8, "not tested")])
def test_mistakes_in_keras(rehearse, batch, variables):
    """With batches of 8, the step after the resume is the last of an epoch."""
    script = f"""
import keras, numpy as np
import hpc_dl.keras as hvd

hvd.init()
keras.utils.set_random_seed(0)
x = np.random.normal(size=(64, 3))
model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1)])
model.compile("sgd", "mse")
losses = []
note = keras.callbacks.LambdaCallback(on_epoch_end=lambda epoch, logs: losses.append(epoch))
saves = hvd.callbacks.CheckpointCallback("checkpoints")
hvd.fit(model, x, x[:, 0], {batch}, 4, 0, [note, saves], validation_split=0.25)
model.evaluate(x, x[:, 0], verbose=0)
model.evaluate(x[hvd.rank() :: 2], x[hvd.rank() :: 2, 0], verbose=0)
for rank in range(2):
    if hvd.rank() == rank:
        model.save("final.keras"), model.save("final.h5")
    hvd.broadcast_object(None, rank)
"""
    _, results, findings = rehearse(script, 0, KERAS_BACKEND="torch")
    assert results == ["passed", "FAILED", "FAILED", variables, "passed", "not tested"]
    assert findings[0].startswith(f"{line_of(script, 'model.evaluate(x[')}: each rank")
    assert "final.keras, final.h5" in findings[1]
    assert any("`losses` is a list of 0" in text for text in findings) == (variables == "FAILED")
