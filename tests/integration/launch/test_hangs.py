"""Hang diagnosis in real launches."""

import json
import os
import re
import signal
import subprocess
import sys
import textwrap
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from launches import TIMEOUT, WAIT_FOR_GO, Launch, Outcome, Start, gone, lend_hosts, pids_of
from network_hosts import Hosts
from waiting import wait_until

from hpc_dl.core import processes
from hpc_dl.health.detector import MIN_TIMEOUT
from hpc_dl.health.records import Hang, append_hang, read_hangs
from hpc_dl.health.restarts import read_restarts

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]

ENDS = ("--hang-timeout", MIN_TIMEOUT, "--max-restarts", 0)
#: For jobs that load a framework, or whose pauses take several samples to recognize as work.
ENDS_LATER = ("--hang-timeout", 10, "--max-restarts", 0)
PRINT_MONITOR = """
import gc
from hpc_dl.health.probe import Probe
MONITOR = next(one.monitor for one in gc.get_objects() if type(one) is Probe)
print(MONITOR, flush=True)
"""
#: Rank 1 or its loader worker runs FAULT in the tenth step.
DDP = """
import ctypes, signal, threading, torch, torch.distributed as dist
def fault():
    {fault}
class Samples(torch.utils.data.Dataset):
    def __len__(self): return 20
    def __getitem__(self, index):
        if {in_loader} and RANK == 1 and index == 10: fault()
        return torch.ones(8)
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
loader = torch.utils.data.DataLoader(Samples(), num_workers=1, multiprocessing_context="fork")
for step, batch in enumerate(loader):
    if not {in_loader} and RANK == 1 and step == 10: fault()
    model(batch).sum().backward(); optimizer.step()
"""
#: Rank 1 runs FAULT in the tenth step, at the same line, and no rank loads a framework.
PLAIN = """
import ctypes, signal, threading, numpy as np
def fault():
    {fault}
from hpc_dl import world
from hpc_dl.comm import Op
from hpc_dl.health import probe
from hpc_dl.world.collectives import allreduce_now
world.init_framework()
for step in range(20):
    if RANK == 1 and step == 10: fault()
    allreduce_now(np.ones(8), Op.SUM, 1.0, "gradients", world.global_process_set)
    probe.progress()
"""
FAULT_LINE = "a script.py:7"
FAULTS = {
    "poll": ("while True: time.sleep(0.1)", ""),
    "file": ("while not os.path.exists(os.path.join('a', 'b')): time.sleep(1)", ""),
    "gil": ("ctypes.PyDLL(None).sleep(1000)", ", holding the GIL"),
    "loader": ("threading.Event().wait()", ", waiting for a data loader worker"),
    "stopped": ("os.kill(os.getpid(), signal.SIGSTOP)", ", stopped by a signal or a debugger"),
}


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def three() -> Iterator[Hosts]:
    yield from lend_hosts(3, None)


def stacks(run: object) -> "subprocess.CompletedProcess[str]":
    command = [sys.executable, "-m", "hpc_dl.cli", "stacks", str(run)]
    return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)


def test_the_ranks_share_a_monitor_that_leaves_nothing_behind(launch: Launch) -> None:
    check = "assert not open(f'/proc/self/task/{os.getpid()}/children').read()\n"
    meet = "ready()\nwhile len(os.listdir(os.path.dirname(__file__))) < 3: time.sleep(0.01)"
    done = launch(PRINT_MONITOR + check * Path("/proc/thread-self/children").exists() + meet)
    assert (done.code, done.err) == (0, "")
    (monitor,) = {int(line.split()[-1]) for line in done.out.splitlines()}
    assert gone([monitor])
    assert os.listdir() == ["my jobs"]


@pytest.mark.slow
def test_stacks_on_demand(start: Start) -> None:
    job = start(f"print(0)\nif RANK:\n    {WAIT_FOR_GO}\n{WAIT_FOR_GO}", options=("--run-dir", "r"))
    pids_of(job)
    assert wait_until(Path("r/health/coordinator.json").exists, TIMEOUT)
    shown = stacks("r").stdout
    assert re.search(r'rank 1, main thread:\n  File ".*a script.py", line 6, in <module>', shown)
    assert re.search(r'rank 0, main thread:\n  File ".*a script.py", line 7, in <module>', shown)
    Path("my jobs/go").touch()
    assert job.wait(TIMEOUT) == 0


@pytest.mark.slow
def test_steps_and_batches_are_counted_and_torch_waits_longer(launch: Launch) -> None:
    check = """
from hpc_dl.health import probe
assert (probe.observed.steps, probe.observed.batches) == (20, 20)
assert dist.distributed_c10d.default_pg_timeout.total_seconds() > 3600"""
    text = DDP.format(fault="pass", in_loader=False) + check
    done = launch(text, ranks=1, options=("--hang-timeout", 3600))
    assert done.code == 0, done.err


@pytest.mark.slow
def test_the_monitor_can_be_turned_off(launch: Launch) -> None:
    text = "from hpc_dl.health import probe\nassert not probe.is_active"
    assert launch(text, ranks=1, options=("--env", "HPC_DL_MONITOR=0")).code == 0


def test_stacks_of_a_directory_without_a_job(tmp_path: Path) -> None:
    done = stacks(tmp_path)
    assert done.returncode == 2
    assert "no monitored job is running" in done.stderr


def check_diagnosis(done: Outcome, remark: str, call: str) -> None:
    """Check that rank 1 and its line were blamed, in the output and in the run directory."""
    assert done.code == 70, done.err
    line = rf"hpc-dl: rank 1 on \S+ has been at {FAULT_LINE} for \d+ s{remark}; 1 rank waits in "
    line += call
    assert re.search(line, done.err), done.err
    (run,) = Path("runs").iterdir()
    assert [(hang.state, hang.ranks) for hang in read_hangs(run)] == [("ended", (1,))]
    assert "line 7, in fault" in stacks(run).stdout


@pytest.mark.promise(
    "Hangs are diagnosed",
    "names the rank and the line at which a job hangs",
    "A hang in an unchanged DDP script is traced to its rank and line",
)
@pytest.mark.parametrize("kind", ["poll", pytest.param("loader", marks=pytest.mark.slow)])
def test_a_hang_in_an_unchanged_ddp_script_is_diagnosed(launch: Launch, kind: str) -> None:
    fault, remark = FAULTS[kind]
    text = DDP.format(fault=fault, in_loader=kind == "loader")
    if kind == "loader":  # The worker of a fork server is no child of the rank.
        classes, *main = text.replace('"fork"', '"forkserver"').partition("dist.init_")
        text = f"{classes}if __name__ == '__main__':\n{textwrap.indent(''.join(main), '    ')}"
    check_diagnosis(launch(text, options=ENDS_LATER), remark, "all_")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["file", "gil", "stopped"])
def test_a_hang_is_diagnosed_and_ended(launch: Launch, kind: str) -> None:
    fault, remark = FAULTS[kind]
    check_diagnosis(launch(PLAIN.format(fault=fault), options=ENDS), remark, "allreduce")


@pytest.mark.slow
def test_ranks_that_poll_in_the_hpc_dl_backend_are_waiting(launch: Launch) -> None:
    text = DDP.format(fault="time.sleep(1000)", in_loader=False)
    done = launch(text, options=(*ENDS_LATER, "--ddp-backend", "hpc_dl"))
    assert re.search(rf"rank 1 on \S+ has been at {FAULT_LINE} .*; 1 rank waits in", done.err)


#: Changes the launcher: its descendants lack CAP_SYS_PTRACE even as root.
DROP_CAPABILITY = "import ctypes; ctypes.CDLL(None).prctl(24, 19, 0, 0, 0)"
#: Without that capability, nobody can read a process that is not dumpable.
HIDE = "import ctypes; ctypes.CDLL(None).prctl(4, 0, 0, 0, 0)"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["poll", "gil", pytest.param("loader", marks=pytest.mark.slow)])
def test_without_ptrace_the_stacks_are_taken_in_process(launch: Launch, kind: str) -> None:
    script, options = (DDP, ENDS_LATER) if kind == "loader" else (PLAIN, ENDS)
    text = HIDE + script.format(fault=FAULTS[kind][0], in_loader=True)
    done = launch(text, options=options, change=DROP_CAPABILITY)
    assert done.code == 70, done.err
    line = rf"rank 1 on .* at {FAULT_LINE} .*\(in-process stacks, because ptrace is forbidden\)"
    assert re.search(line, done.err), done.err


@pytest.mark.slow
@pytest.mark.parametrize(
    "number", [signal.SIGKILL, pytest.param(signal.SIGSTOP, marks=pytest.mark.slow)]
)
def test_a_failed_monitor_does_not_end_the_job(start: Start, number: int) -> None:
    wait = (
        "from hpc_dl.health import probe\nwhile probe.is_active: probe.progress(); time.sleep(.1)"
    )
    job = start(PRINT_MONITOR + wait + f"\ntime.sleep({MIN_TIMEOUT + 2})", options=ENDS)
    monitor, _ = pids_of(job)
    os.kill(monitor, number)
    _, errors = job.communicate(timeout=TIMEOUT)
    assert job.returncode == 0, errors
    assert "the job continues without hang detection" in errors


#: Waiting for this lock is one native call that keeps a core busy, and touches no memory.
SPIN_LOCK = """
import ctypes, mmap, warnings
warnings.filterwarnings("ignore", "This process .* is multi-threaded")
def locked_for(seconds):
    lock, libc = ctypes.byref(ctypes.c_int.from_buffer(mmap.mmap(-1, 4))), ctypes.CDLL(None)
    libc.pthread_spin_init(lock, 1); libc.pthread_spin_lock(lock)
    if not os.fork(): time.sleep(seconds); libc.pthread_spin_unlock(lock); os._exit(0)
    return lock
"""


@pytest.mark.slow
def test_work_that_outlasts_the_timeout_is_not_a_hang(launch: Launch) -> None:
    work = "for _ in range(16): sum(range(2_000_000)); time.sleep(0.5)"
    done = launch(PLAIN.format(fault=work), options=ENDS)
    assert done.code == 0, done.err
    assert "has been at" not in done.err


@pytest.mark.slow
def test_long_work_on_one_rank_is_not_a_hang(launch: Launch) -> None:
    work = """\
for _ in range(24): sum(range(200_000)); time.sleep(0.5)
    ctypes.PyDLL(None).pthread_spin_lock(locked_for(12))
    with open("weights", "wb", 0) as file:
        for _ in range(24): file.write(bytes(9999)); threading.Event().wait(0.5)
    os.system(f"{sys.executable} -Sc 'import time\\nwhile time.time() < {time.time() + 12}: 0'")"""
    done = launch(SPIN_LOCK + DDP.format(fault=work, in_loader=False), options=ENDS_LATER)
    assert (done.code, done.err) == (0, "")


@pytest.mark.slow
def test_a_loader_worker_that_computes_in_place_is_not_a_hang(launch: Launch) -> None:
    work = "end = time.time() + 16\n    while time.time() < end: pass"
    done = launch(DDP.format(fault=work, in_loader=True), options=ENDS_LATER)
    assert (done.code, done.err) == (0, "")


@pytest.mark.slow
def test_a_hang_is_recorded_in_the_run_directory_that_the_script_has_chosen(launch: Launch) -> None:
    append_hang(Path("own"), Hang("of an earlier launch", state="ended"))
    text = """
from pathlib import Path
from hpc_dl.core.step_clock import clock
clock.run_folder = Path("own")  # As a bundled job does.
time.sleep(4 if "HPC_DL_STARTED_BEFORE" in os.environ else 1000)"""
    done = launch(text, options=("--hang-timeout", 10))
    assert done.code == 0, done.err
    assert sorted(os.listdir()) == ["my jobs", "own"]
    assert [hang.state for hang in read_hangs(Path("own"))] == ["ended", "ended"]
    assert [(one.cause, one.action) for one in read_restarts(Path("own"))] == [("hang", "restart")]


#: Prints for ever, which counts as activity.
RETRY = "while True: print('retrying', flush=True); time.sleep(0.2)"
#: Without a framework, the steps that start the step timeout are counted by hand.
STEPS = PLAIN.replace("probe.progress()", "probe.observed.steps += 1")
STEP_LIMIT = ("--step-timeout", MIN_TIMEOUT, "--max-restarts", 0)
BUSY_LINE = r"rank 1 on \S+ has been busy for \d+ s, now at a script.py:7; 1 rank waits in all"


@pytest.mark.slow
def test_the_step_timeout_restarts_a_busy_job_even_if_no_file_can_be_written(
    launch: Launch,
) -> None:
    Path("r").mkdir()
    Path("r/health").touch()
    fault = RETRY.replace("True", "'HPC_DL_STARTED_BEFORE' not in os.environ", 1)
    # A rank counts as busy for five ticks after its last step, so the limit must be longer.
    options = ("--run-dir", "r", "--step-timeout", 12, "--resumes")
    done = launch(STEPS.format(fault=fault), options=options)
    assert done.code == 0, done.err
    assert "cannot write the diagnosis" in done.err
    assert re.search(f"the job hung: {BUSY_LINE}.* terminated \\(--step-timeout\\)", done.err)
    assert [(one.cause, one.rank) for one in read_restarts(Path("r"))] == [("hang", 1)]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["hosts", "elastic", "servers"])
def test_the_verdict_reaches_every_kind_of_launch(
    launch: Launch, kind: str, request: pytest.FixtureRequest
) -> None:
    Path("r").mkdir()
    Path("r/health").touch()
    options = ["--elastic", "1:2"] if kind == "elastic" else ["--servers", "1"]
    if kind == "hosts":
        given = request.getfixturevalue("three").mpirun_options()
        place = given.index("--host")
        options = [f"--mpirun-arg={word}" for word in given[:place] + given[place + 2 :]]
        options += ["--hosts", "h1,h2"]
    text = "from hpc_dl import world\nworld.init_framework()\ntime.sleep(1000)"
    done = launch(text, options=("--run-dir", "r", *ENDS_LATER, *options))
    assert done.code == 70, done.err
    assert [one.cause for one in read_restarts(Path("r"))] == ["hang"]


@pytest.mark.slow
def test_progress_and_the_start_do_not_count_against_the_step_timeout(launch: Launch) -> None:
    start = "from hpc_dl.health import progress\nfor _ in range(50): progress()\ntime.sleep(9)"
    work = "for _ in range(9): progress(); time.sleep(1)"
    done = launch(start + STEPS.format(fault=work), options=STEP_LIMIT)
    assert (done.code, done.err.count("hpc-dl:")) == (0, 0), done.err


@pytest.mark.slow
def test_no_timeout_applies_to_the_block_of_rank_zero_first(launch: Launch) -> None:
    work = "with probe.without_timeouts(): time.sleep(9)"
    done = launch(STEPS.format(fault=work), options=STEP_LIMIT)
    assert (done.code, done.err.count("hpc-dl:")) == (0, 0), done.err


@pytest.mark.slow
def test_a_suspension_does_not_count_against_the_step_timeout(start: Start) -> None:
    """Without cgroups, Slurm stops the ranks but not their monitor."""
    text = f"""
from hpc_dl.health import probe
probe.observed.steps += 1
time.sleep(2)
print(os.getpid(), flush=True)
{WAIT_FOR_GO}
time.sleep(4)"""
    job = start(text, options=("--step-timeout", 10, "--max-restarts", 0))
    ranks = pids_of(job)
    processes.send_signal(ranks, signal.SIGSTOP)
    time.sleep(7)
    Path("my jobs/go").touch()
    processes.send_signal(ranks, signal.SIGCONT)
    _, errors = job.communicate(timeout=TIMEOUT)
    assert job.returncode == 0, errors


@pytest.mark.slow
def test_a_rank_that_reads_batches_for_ever_is_named_to_ddp(start: Start) -> None:
    fault = "for _ in torch.utils.data.DataLoader(range(9999)): time.sleep(0.1)"
    job = start(DDP.format(fault=fault, in_loader=False), options=ENDS_LATER)
    assert re.search(BUSY_LINE, next(line for line in job.stderr if "hpc-dl:" in line))


KERAS = """
import keras, numpy as np
import hpc_dl.keras as hvd
hvd.init()
class Slow(keras.callbacks.Callback):
    def on_test_batch_end(self, batch, logs=None): time.sleep(1)
    def on_epoch_end(self, epoch, logs=None): print("validated"); retry()
model = keras.Sequential([keras.Input([4]), keras.layers.Dense(1)])
model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD()), "mse")
hvd.broadcast_variables(model.weights, 0)
data = np.ones((15, 4)), np.ones((15, 1))
model.fit(*data, 1, 2, verbose=0, validation_data=data, callbacks=[Slow()])
"""
TENSORFLOW = """
import tensorflow as tf
import hpc_dl.tensorflow as hvd
hvd.init()
weight = tf.Variable(1.0)
@tf.function
def step(batches):
    with tf.GradientTape() as tape:
        loss = weight * next(batches)
    weight.assign_sub(hvd.DistributedGradientTape(tape).gradient(loss, [weight])[0])
data = tf.data.Dataset.from_tensor_slices(tf.ones(15))
batches = iter(data)
for _ in range(15): step(batches); time.sleep(1)
for _ in data: time.sleep(1)
print("validated"); retry(); step(iter(data))
"""
COMPILED = """
import torch
weight = torch.ones(1, requires_grad=True)
weight.sum().backward()
step = torch.compile(torch.optim.SGD([weight], 0.1).step, backend="eager")
for _ in range(15): step(); time.sleep(1)
print("validated"); retry()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "ranks", "variable"),
    [
        pytest.param(KERAS, 2, "KERAS_BACKEND=tensorflow", id="keras"),
        pytest.param(KERAS, 1, "TF_USE_LEGACY_KERAS=0", id="keras alone"),
        pytest.param(
            KERAS.replace("callbacks=[", "callbacks=[hvd.callbacks.MetricAverageCallback(), "),
            2,
            "KERAS_BACKEND=jax",
            id="keras on jax",
            marks=pytest.mark.needs("jax"),
        ),
        pytest.param(
            TENSORFLOW, 2, "HPC_DL_COMM=horovod", id="graph", marks=pytest.mark.needs("horovod")
        ),
        pytest.param(COMPILED, 1, "HPC_DL_COMM=auto", id="compiled optimizer"),
    ],
)
def test_the_step_timeout_sees_the_steps_and_batches_of_graphs(
    launch: Launch, text: str, ranks: int, variable: str
) -> None:
    retry = f"def retry():\n    {RETRY.replace('True', f'RANK == {ranks - 1}', 1)}"
    options = ("--step-timeout", 10, "--max-restarts", 0, "--env", variable)
    done = launch(retry + text, ranks=ranks, options=options)
    assert done.code == 70, done.err
    assert "retrying" in done.out
    assert re.search(rf"rank {ranks - 1} on \S+ has been busy .* at a script.py:5", done.err)


@pytest.mark.slow
@pytest.mark.needs("horovod")
def test_the_idle_traffic_of_horovods_thread_is_no_progress(launch: Launch) -> None:
    text = """
import torch, hpc_dl.torch as hvd
hvd.init("horovod")
hvd.allreduce(torch.ones(2))
time.sleep(60 * RANK)
hvd.allreduce(torch.ones(2))"""
    variables = ["OMPI_MCA_pml=ob1", "OMPI_MCA_btl=tcp,self", "OMPI_MCA_btl_tcp_if_include=lo"]
    variables += ["OMPI_MCA_mpi_yield_when_idle=0", "HOROVOD_CYCLE_TIME=0.1"]
    done = launch(text, options=(*ENDS_LATER, *(f"--env={one}" for one in variables)))
    assert done.code == 70, done.err


@pytest.mark.promise("Otherwise it keeps waiting.")
def test_a_diagnosis_is_withdrawn(start: Start) -> None:
    text = PLAIN.format(fault=WAIT_FOR_GO)
    job = start(text, options=("--run-dir", "r"))
    assert wait_until(lambda: read_hangs(Path("r")), TIMEOUT)
    assert re.match(rf"rank 1 on \S+ has been at {FAULT_LINE}", stacks("r").stdout)
    Path("my jobs/go").touch()
    assert job.wait(TIMEOUT) == 0
    assert [hang.state for hang in read_hangs(Path("r"))] == ["resumed"]


@pytest.mark.promise("or to a dead link")
def test_a_link_between_two_reachable_hosts_is_named(launch: Launch, three: Hosts) -> None:
    # Packets between h2 and h3 go to a hardware address that does not exist.
    cut = f"ip neigh replace {three.address(2)} lladdr 02:00:00:00:00:01 dev eth0"
    given = three.mpirun_options()
    place = given.index("--host")
    options = [f"--mpirun-arg={word}" for word in given[:place] + given[place + 2 :]]
    text = DDP.format(fault=f"os.system({json.dumps(cut)})", in_loader=False)
    done = launch(text, ranks=3, options=(*ENDS_LATER, "--hosts", "h1,h2,h3", *options))
    assert done.code == 70, done.err
    assert "the link between h2 and h3 has been down" in done.err


MODEL = """
import torch
class Model({base}):
    def __init__(self):
        super().__init__()
        self.layer, self.calls = torch.nn.Linear(8, 1), 0
    def forward(self, x):
        self.calls += 1
        if RANK == 1 and self.calls == 10: time.sleep(1000)
        return {{"loss": self.layer(x).square().mean()}}
    def training_step(self, batch): return self(**batch)["loss"]
    def configure_optimizers(self): return torch.optim.SGD(self.parameters(), 0.01)
data = [{{"x": torch.ones(8)}}] * 400
"""
FRAMEWORKS = {
    "fsdp": MODEL.format(base="torch.nn.Module")
    + """
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
model = fully_shard(Model(), mesh=init_device_mesh("cpu", (2,)))
optimizer = model.configure_optimizers()
for batch in data: model(**batch)["loss"].backward(); optimizer.step()
""",
    "lightning": MODEL.format(base="__import__('lightning').LightningModule")
    + """
import lightning
trainer = lightning.Trainer(accelerator="cpu", devices=2, barebones=True, max_epochs=1)
trainer.fit(Model(), torch.utils.data.DataLoader(data))
""",
    "transformers": MODEL.format(base="torch.nn.Module")
    + """
from transformers import Trainer, TrainingArguments
options = TrainingArguments("out", use_cpu=True, ddp_backend="gloo", report_to=[])
Trainer(Model(), options, train_dataset=data).train()
""",
}


@pytest.mark.slow
@pytest.mark.parametrize("name", FRAMEWORKS)
def test_unchanged_scripts_of_other_kinds(launch: Launch, name: str) -> None:
    if name != "fsdp":
        pytest.importorskip(name)
    done = launch(FRAMEWORKS[name], options=ENDS_LATER)
    assert done.code == 70, done.err
    assert re.search(r"rank 1 on \S+ has been at a script.py:12 .*; 1 rank waits in", done.err)
