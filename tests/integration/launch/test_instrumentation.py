"""A script cannot tell that it is observed, and ranks that never connect get a warning."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from launches import TIMEOUT, WAIT_FOR_GO, Launch, Start

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]


WATCH = """
from hpc_dl.health import instrumentation as hooks
hooks.watch_steps(); hooks.watch_loaders(); hooks.watch_keras(); hooks.watch_files(lambda _: None)
"""
#: Prints everything by which a script could notice a wrapper.
INSPECTS = """
import inspect, io, pickle, sys, traceback, warnings
import safetensors.torch, torch
from torch.utils.data import DataLoader, IterableDataset
sys.stderr = sys.stdout
warnings.simplefilter("always")

for f in (torch.save, torch.load, DataLoader.__iter__, safetensors.torch.save_file):
    print(f.__code__.co_filename, inspect.getfullargspec(f).args)
    assert pickle.loads(pickle.dumps(f)) is f
print(isinstance(safetensors.safe_open, type))

class Net(torch.nn.Module):
    def forward(self, x):
        torch.save(x, "scripted.pt")
        return x
if hasattr(torch.jit, "script"):  # torch 2.16 has removed TorchScript.
    torch.jit.script(Net()).save("module.pt")
    torch.load("module.pt", weights_only=False)  # It warns about the caller's line.

class Noisy:
    def __reduce__(self):
        warnings.warn("pickling", stacklevel=4)
        return int, ()
torch.save(Noisy(), "noisy.pt")

class Stream(IterableDataset):
    def __len__(self): return 1
    def __iter__(self):
        yield from (0, 1)
        raise ValueError("bad sample")
loader = DataLoader(Stream())
for fail in (
    lambda: list(loader),
    lambda: torch.load("missing.pt"),
    lambda: torch.save(1, "missing/last.pt"),
    lambda: torch.save(1, io.BufferedReader(io.BytesIO())),
    lambda: safetensors.torch.load_file("missing.safetensors"),
):
    try:
        fail()
    except Exception:
        traceback.print_exc(chain=False)
"""
COMPILES = """
import sys, torch, safetensors.torch
sys.stderr = sys.stdout
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
graphs = []

def start_tracing(code, *arguments, start=torch._dynamo.convert_frame._compile, **options):
    assert "hpc_dl/" not in code.co_filename, code
    return start(code, *arguments, **options)
torch._dynamo.convert_frame._compile = start_tracing

@torch.compile(backend=lambda graph, _: graphs.append(len(graph.graph.nodes)) or graph)
def step(batches):
    model(next(batches)).sum().backward()
    optimizer.step()
    torch.save(model.state_dict(), "last.pt")
    safetensors.torch.save_file({"x": torch.ones(1)}, "last.safetensors")
    with open("log", "w") as log:
        log.write("saved")
    return torch.load("last.pt")["bias"] + next(iter(loader))

loader = torch.utils.data.DataLoader(torch.ones(4, 1))
batches = iter(loader)
for _ in range(4):
    step(batches)
print(graphs)
"""


def python(folder: Path, script: str, before: str = "") -> str:
    """Run a script after some set-up that does not shift its lines, and return its output."""
    (folder / "script.py").write_text(script)
    code = f"{before}\nimport runpy; runpy.run_path('script.py', run_name='__main__')"
    done = subprocess.run(
        [sys.executable, "-c", code],
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    # torch's log lines start with the time and the process ID.
    return re.sub(r"(?m)^[IWE]\d{4} [\d:.]+ \d+ ", "", done.stdout)


@pytest.mark.slow
@pytest.mark.parametrize(
    "script",
    [
        pytest.param(INSPECTS, id="inspection"),
        pytest.param(COMPILES, id="dynamo", marks=pytest.mark.slow),
    ],
)
def test_the_hooks_are_invisible(tmp_path: Path, script: str) -> None:
    pytest.importorskip("safetensors")
    assert python(tmp_path, script, before=WATCH) == python(tmp_path, script)


EVENTS = """
import io, os, pathlib, shutil, tempfile, threading
from hpc_dl.core.step_clock import clock
from hpc_dl.health import instrumentation as hooks
events, here = set(), os.getcwd() + "/"

def note(event):
    open(os.devnull, "w").close()  # This is not reported in turn.
    if "precious" in event.path and event.action != "read":
        raise PermissionError("refused")
    if event.path.startswith(here):
        names = (path.removeprefix(here) for path in (event.source, event.path) if path)
        events.add(" ".join([event.action, *names]) + "!" * event.is_checkpoint)

def expect(*expected):
    assert events == set(expected), events
    events.clear()

pathlib.Path("precious").write_text("weights")
hooks.watch_files(note)
"""


def test_file_operations_are_reported_before_they_happen(tmp_path: Path) -> None:
    pytest.importorskip("safetensors")
    script = """
os.mkdir("d"); open(b"d/a", "x").close(); open("log", "a").close(); open("d/a").close()
expect("write d/a", "read d/a")
os.replace("d/a", pathlib.Path("d/b")); shutil.rmtree("d"); events.discard("read d")
expect("rename d/a d/b", "remove d/b")
if not os.fork():
    open("child", "w").close()
    os._exit(len(events))
assert os.wait()[1] == 0

import torch, safetensors.torch as st, torch.distributed.checkpoint as dcp
state = {"x": torch.ones(2)}
torch.save(state, io.BytesIO())
assert clock.checkpoint == 0
torch.save(state, pathlib.Path("a.pt")); torch.load(f="a.pt"); open("plain", "w").close()
assert clock.checkpoint > 0
expect("write a.pt!", "read a.pt!", "write plain")
with open("b.pt", "wb") as file: torch.save(state, file)
expect("write b.pt", "write b.pt!")
st.save_file(state, "c"); st.load_file("c")
expect("write c!", "read c!")
dcp.save(state, storage_writer=dcp.FileSystemWriter("d", thread_count=2))
dcp.load(state, checkpoint_id="d")
assert {"write d/__0_1.distcp!", "read d/.metadata!"} <= events and all("!" in e for e in events)

for destroy in (
    lambda: open("precious", "w"), lambda: os.remove("precious"),
    lambda: os.rename("c", "precious"),
    lambda: torch.save(state, "precious"), lambda: st.save_file(state, "precious"),
):
    try: destroy()
    except PermissionError: pass
    assert open("precious").read() == "weights"
assert "read precious" in events and "read precious!" not in events

hooks.observed.is_starting = True
os.utime("b.pt", (9, 9)); os.utime("a.pt", (5, 5))
with open("b.pt", "rb") as file: torch.load(file)
torch.load("a.pt")
assert hooks.observed.loaded == 9

hooks.watch_loaders()
class Iterator(torch.utils.data.dataloader._SingleProcessDataLoaderIter):
    def _next_data(self): return super()._next_data()
assert len(list(Iterator(torch.utils.data.DataLoader(range(6), 2)))) == 3
assert (hooks.observed.batches, clock.samples) == (3, 6)
"""
    python(tmp_path, EVENTS + script)


OTHER_SAVES = {
    "keras": """
import keras, tensorflow as tf
model = keras.Sequential([keras.Input([1]), keras.layers.Dense(1)])
model.save("a.keras"); keras.models.load_model("a.keras")
model.save_weights("a.weights.h5"); model.load_weights("a.weights.h5")
checkpoint = tf.train.Checkpoint(x=tf.Variable(1))
checkpoint.restore(checkpoint.save("c"))
for name in ("a.keras", "a.weights.h5", "c-1.index"):
    assert {f"write {name}!", f"read {name}!"} <= events, events
""",
    "lightning": """
import lightning
trainer = lightning.Trainer(accelerator="cpu", logger=False)
trainer.strategy.connect(lightning.LightningModule())
trainer.save_checkpoint("a.ckpt")
lightning.LightningModule.load_from_checkpoint("a.ckpt")
assert "read a.ckpt!" in events, events
assert any(e.startswith(("write", "rename")) and e.endswith(" a.ckpt!") for e in events), events
""",
}


@pytest.mark.slow
@pytest.mark.parametrize("name", OTHER_SAVES)
def test_checkpoints_of_other_libraries_are_recognized(tmp_path: Path, name: str) -> None:
    pytest.importorskip(name)
    python(tmp_path, EVENTS + OTHER_SAVES[name])


WARNING = "the 2 ranks train without connecting to each other"
TRAIN = """
import torch
optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))], 0.1)
for _ in range(10): optimizer.step()
"""
FIT = """
import keras, numpy as np
def fit():
    model = keras.Sequential([keras.Input([1]), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    model.fit(np.ones((2, 1)), np.ones((2, 1)), verbose=0)
"""
CONNECTED = {
    "later": TRAIN
    + "torch.distributed.init_process_group('gloo'); torch.distributed.barrier()\n"
    + "torch.distributed.destroy_process_group()",
    "mpi4py": "from mpi4py import MPI" + TRAIN,
    "hpc_dl": "import hpc_dl.torch as hvd; hvd.init()" + TRAIN + "hvd.shutdown()",
    "tensorflow": "import tensorflow as tf; s = tf.distribute.MultiWorkerMirroredStrategy()"
    + FIT
    + "fit()",
    "jax": "import jax; jax.distributed.initialize()" + TRAIN + "jax.distributed.shutdown()",
}


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    "script",
    [
        pytest.param(TRAIN, id="torch"),
        pytest.param(FIT + "fit()", id="keras", marks=pytest.mark.slow),
    ],
)
def test_independent_ranks_get_one_warning(launch: Launch, script: str) -> None:
    done = launch(script)
    assert (done.code, done.err.count(WARNING)) == (0, 1), done.err


@pytest.mark.slow
def test_the_warning_comes_while_the_job_runs(start: Start) -> None:
    job = start(TRAIN + WAIT_FOR_GO, options=("--timeout", TIMEOUT))
    assert job.stderr is not None
    assert any(re.search(WARNING, line) for line in job.stderr)
    Path("my jobs/go").touch()
    assert WARNING not in job.stderr.read()
    assert job.wait(TIMEOUT) == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    ["later", *(pytest.param(name, marks=pytest.mark.slow) for name in list(CONNECTED)[1:])],
)
def test_connected_ranks_get_no_warning(launch: Launch, name: str) -> None:
    if name in ("tensorflow", "jax"):
        pytest.importorskip(name)
    done = launch(CONNECTED[name])
    assert done.code == 0, done.err
    assert WARNING not in done.err


@pytest.mark.slow
def test_a_ddp_model_frees_its_process_group_last(launch: Launch) -> None:
    """A reducer that outlives the group joins Gloo's threads with the GIL held, and may hang."""
    script = """
import copy, gc, weakref
import torch, torch.distributed as dist

for is_copy in (False, True):
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    group, freed = dist.new_group(), []
    model = torch.nn.parallel.DistributedDataParallel(
        torch.nn.Linear(1, 1), process_group=None if is_copy else group
    )
    if is_copy:
        model = copy.deepcopy(model)
    model(torch.ones(1)).backward()
    for name in ("process_group", "reducer", "logger"):
        weakref.finalize(getattr(model, name), freed.append, name)
    gc.collect()
    dist.destroy_process_group()
    del group, model
    gc.collect()
    assert freed[2:] == ["process_group"], freed
"""
    done = launch(script)
    assert done.code == 0, done.err


@pytest.mark.slow
@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_the_request_to_save_does_not_kill_loader_workers(launch: Launch, method: str) -> None:
    """A scheduler may send it to every process of a job, whose script has its own handler."""
    script = f"""
import signal
from torch.utils.data import DataLoader

if __name__ == "__main__":
    signal.signal(signal.SIGUSR1, lambda *_: print("saving"))
    for batch in DataLoader(range(5), num_workers=1, multiprocessing_context={method!r}):
        if batch == 0:
            os.killpg(0, signal.SIGUSR1)
    print(int(batch), signal.pthread_sigmask(signal.SIG_BLOCK, []))
"""
    done = launch(script, ranks=1)
    assert (done.code, done.out, done.err) == (0, "saving\n4 set()\n", "")
