"""Unchanged scripts get a goodput: their steps, loaders, saves and resumes are recognized."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner
from launches import Launch

from hpc_dl.cli import main
from hpc_dl.health.goodput import find_lost_work
from hpc_dl.health.ledger import read_ledgers

pytestmark = [pytest.mark.slow, pytest.mark.needs("mpirun")]

#: Each script saves after steps 4 and 8, and is killed once after step 6.
COMMON = """
import signal, torch, torch.distributed as dist
os.chdir(os.path.dirname(__file__))
class Data(torch.utils.data.Dataset):
    def __len__(self): return 32
    def __getitem__(self, index):
        time.sleep(0.01)
        return {"x": torch.ones(8)}
def after(step):
    if step == 6 and not os.path.exists("killed"):
        time.sleep(2.5)  # A killed rank loses the last second of its ledger.
        dist.barrier()
        open("killed", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
"""
LOOP = """
dist.init_process_group("gloo")
{setup}
optimizer = torch.optim.SGD(model.parameters(), 0.01)
done = 0
if os.path.exists("saved"):
    {load}
    done = 4
for step, batch in zip(range(done + 1, 9), torch.utils.data.DataLoader(Data(), 2)):
    model(batch["x"]).sum().backward()
    optimizer.step()
    if step % 4 == 0:
        {save}
    after(step)
dist.destroy_process_group()
"""
SCRIPTS = {
    "ddp": LOOP.format(
        setup="model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))",
        load='model.load_state_dict(torch.load("saved"))',
        save='RANK or torch.save(model.state_dict(), "saved")',
    ),
    "fsdp": LOOP.format(
        setup="""
import torch.distributed.checkpoint as dcp
from torch.distributed.fsdp import fully_shard
model = torch.nn.Linear(8, 2)
fully_shard(model, mesh=dist.device_mesh.init_device_mesh("cpu", (2,)))""",
        load='dcp.load(model.state_dict(), checkpoint_id="saved")',
        save='dcp.save(model.state_dict(), checkpoint_id="saved")',
    ),
    "lightning": """
import lightning as L
class Model(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(8, 1)
    def training_step(self, batch): return self.layer(batch["x"]).sum()
    def on_train_batch_end(self, *_): after(self.global_step)
    def configure_optimizers(self): return torch.optim.SGD(self.parameters(), 0.01)
saver = L.pytorch.callbacks.ModelCheckpoint(".", "saved", every_n_train_steps=4)
trainer = L.Trainer(accelerator="cpu", devices=2, max_steps=8, callbacks=[saver], logger=False)
resume = "saved.ckpt" if os.path.exists("saved.ckpt") else None
trainer.fit(Model(), torch.utils.data.DataLoader(Data(), 2), ckpt_path=resume)
""",
    "transformers": """
from transformers import Trainer, TrainerCallback, TrainingArguments
class Model(torch.nn.Linear):
    def forward(self, x): return {"loss": super().forward(x).sum()}
class Kill(TrainerCallback):
    def on_step_end(self, args, state, control, **_): after(state.global_step)
options = TrainingArguments(
    "out", max_steps=8, save_steps=4, per_device_train_batch_size=2, use_cpu=True, report_to=[]
)
trainer = Trainer(Model(8, 1), options, train_dataset=Data(), callbacks=[Kill()])
trainer.train(resume_from_checkpoint=os.path.exists("killed") or None)
""",
}


@pytest.mark.parametrize("kind", SCRIPTS)
def test_a_killed_script_repeats_the_steps_after_its_own_checkpoint(
    launch: Launch, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    pytest.importorskip(kind if kind in ("lightning", "transformers") else "torch")
    monkeypatch.chdir(tmp_path)
    work = ("--env", "HPC_DL_FLOPS_PER_STEP=1e6", "--env", "HPC_DL_PEAK_TFLOPS=0.001")
    done = launch(COMMON + SCRIPTS[kind], options=("--max-restarts", 1, *work))
    assert done.code == 0, done.err
    (run,) = (tmp_path / "runs").iterdir()
    (status,) = json.loads(CliRunner().invoke(main, ["status", "--json"]).output)
    assert (status["state"], status["starts"]) == ("finished", 2)
    goodput = status["goodput"]
    assert sum(goodput["categories"].values()) == pytest.approx(goodput["node_hours"])
    for name in ("training", "start-up", "data loading", "checkpoints", "repeated steps"):
        assert goodput["categories"][name] > 0, name
    assert goodput["samples_per_second"] == pytest.approx(4 * goodput["steps_per_second"])
    assert goodput["mfu"] == pytest.approx(goodput["steps_per_second"] / 1000)
    first, second = (ledger for ledger in read_ledgers(run) if ledger.rank == 0)
    ((saved, restarted),), notes = find_lost_work([first, second])
    assert first.first_step is not None
    assert first.last_step is not None
    assert first.first_step < saved < first.last_step < restarted
    assert not notes
    assert sum(interval.steps for interval in second.intervals) == 3  # after its first one
    assert "node-hours" in CliRunner().invoke(main, ["report"]).output


def test_a_step_that_calls_that_of_its_base_class_counts_once(launch: Launch) -> None:
    """Horovod's DistributedOptimizer is such a subclass."""
    script = """
import contextlib, torch
from hpc_dl.health.instrumentation import observed
class Wrapper(torch.optim.SGD):
    def step(self, closure=None):
        return super().step(closure)
plain, wrapper = torch.optim.SGD([torch.ones(1)]), Wrapper([torch.ones(1)])
with contextlib.suppress(ZeroDivisionError):
    wrapper.step(lambda: 1 / 0)
for optimizer in (wrapper, plain, wrapper):
    optimizer.step()
assert observed.steps == 3, observed.steps
"""
    done = launch(script, ranks=1)
    assert done.code == 0, done.err


def test_a_compiled_optimizer_is_seen_without_further_graph_breaks(
    launch: Launch, tmp_path: Path
) -> None:
    script = """
import torch
from torch._dynamo.utils import counters
from torch.optim.optimizer import _global_optimizer_post_hooks as hooks
for _ in range(2):
    torch._dynamo.reset()
    counters.clear()
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.Adam(model.parameters(), foreach=True)
    step = torch.compile(lambda: optimizer.step(), backend="eager")
    for _ in range(4):
        model(torch.ones(2)).sum().backward()
        step()
    print(sum(counters["graph_break"].values()), counters["stats"]["unique_graphs"])
    hooks.clear()
"""
    done = launch(script, ranks=1, options=("--no-prefix", "--run-dir", tmp_path / "run"))
    assert done.code == 0, done.err
    with_hooks, without = done.out.splitlines()
    assert with_hooks == without
    (ledger,) = read_ledgers(tmp_path / "run")
    assert ledger.first_step is not None
