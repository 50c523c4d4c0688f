"""A stop request reaches the ranks alone, and Slurm's own signal leaves them their children."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from waiting import wait_until

from hpc_dl.core.processes import start_time
from hpc_dl.runs.run_files import BY_CLOCK

pytestmark = pytest.mark.system

TIMEOUT = 120
#: Prints what it hears and how often it has read the stop file, and forks a child that sleeps on.
RANK = """
import os, signal, sys, time
from pathlib import Path
from hpc_dl.stopping import stop_requests
from hpc_dl.health.threads import start_hidden

def note_read(event, arguments):
    if event == "open" and str(arguments[0]) == "stop":
        os.write(reads, b".")

reads, received = os.open(f"reads-{sys.argv[1]}", os.O_CREAT | os.O_WRONLY), []
sys.addaudithook(note_read)
stop_requests.POLL_INTERVAL = stop_requests.WAKE_SECONDS = 0.05
signal.signal(signal.SIGUSR1, lambda *_: received.append(1))
requests = stop_requests.StopRequests(Path("stop"), 1)
start_hidden(requests.deliver)
while requests._link is None:
    time.sleep(0.01)
rank = os.getpid()
if not os.fork():
    while not Path("end").exists():
        time.sleep(0.05)
    os._exit(0)
while not received:
    time.sleep(0.01)
"""


def test_one_rank_of_a_node_polls_and_another_takes_over(tmp_path: Path) -> None:
    def start(number: int) -> "subprocess.Popen[bytes]":
        environment = os.environ | {"HPC_DL_STOP_FILE": "stop", "SLURM_JOB_ID": str(os.getpid())}
        command = [sys.executable, "-c", RANK, str(number)]
        return subprocess.Popen(command, cwd=tmp_path, env=environment)

    def reads(number: int) -> int:
        path = tmp_path / f"reads-{number}"
        return path.stat().st_size if path.exists() else -1

    ranks = [start(0)]
    try:
        assert wait_until(lambda: reads(0) > 0, TIMEOUT)
        ranks += [start(1), start(2)]
        assert wait_until(lambda: min(reads(1), reads(2)) >= 0, TIMEOUT)
        before = reads(0)
        assert wait_until(lambda: reads(0) > before + 10, TIMEOUT)
        assert (reads(1), reads(2)) == (0, 0)
        ranks[0].kill()
        assert wait_until(lambda: max(reads(1), reads(2)) > 3, TIMEOUT)
        (tmp_path / "stop").write_text(f"{signal.SIGUSR1:d} {time.time()}\n")
        assert [rank.wait(TIMEOUT) for rank in ranks[1:]] == [0, 0]
    finally:
        (tmp_path / "end").touch()
        for rank in ranks:
            rank.kill()
            rank.wait()


def test_the_clocks_request_reaches_a_rank_although_the_poller_ignores_it(tmp_path: Path) -> None:
    """The parent of `mp.spawn` polls for its node, and has no handler."""
    ignores = RANK.replace(
        "signal.signal(signal.SIGUSR1, lambda *_: received.append(1))",
        "stop_requests.defer_signal(signal.SIGUSR1)",
    )
    environment = os.environ | {"HPC_DL_STOP_FILE": "stop", "SLURM_JOB_ID": str(os.getpid())}
    ranks = []

    def reads(number: int) -> int:
        path = tmp_path / f"reads-{number}"
        return path.stat().st_size if path.exists() else -1

    try:
        for number, source in enumerate((ignores, ignores, RANK)):
            command = [sys.executable, "-c", source, str(number)]
            ranks.append(subprocess.Popen(command, cwd=tmp_path, env=environment))
            assert wait_until(lambda: reads(0) > 0 and reads(len(ranks) - 1) >= 0, TIMEOUT)
        (tmp_path / "stop").write_text(f"{BY_CLOCK} {time.time()}\n")
        assert ranks[2].wait(20) == 0
        assert wait_until(lambda: reads(1) > 0, TIMEOUT)
        before = reads(0), reads(1)
        assert wait_until(lambda: reads(0) + reads(1) > sum(before) + 30, TIMEOUT)
        assert min(reads(0) - before[0], reads(1) - before[1]) <= 3  # Only one of them polls on.
    finally:
        (tmp_path / "end").touch()
        for rank in ranks:
            rank.kill()
            rank.wait()


#: `slurm` signals the rank and all of its descendants, the innermost first.
PRELUDE = """
import concurrent.futures, contextlib, multiprocessing, os, posix, signal, subprocess, sys, time
from hpc_dl.checkpoint.scheduling.stop import StopWatcher
from hpc_dl.core.processes import descendants

def slurm():
    for pid in [*descendants(os.getpid())[::-1], os.getpid()]:
        with contextlib.suppress(ProcessLookupError):
            posix.kill(pid, signal.SIGTERM)  # With os.kill, it would count as the rank's own.

def blocked():
    return signal.pthread_sigmask(signal.SIG_BLOCK, [])

def report_mask():
    sys.exit(len(blocked()))

def main(watcher):
"""


def run(folder: Path, body: str) -> "subprocess.CompletedProcess[str]":
    lines = "".join(f"    {line}\n" for line in body.strip().splitlines())
    end = "if __name__ == '__main__':\n    with StopWatcher() as watcher:\n        main(watcher)\n"
    (folder / "rank.py").write_text(PRELUDE + lines + end)
    return subprocess.run(
        [sys.executable, "rank.py"],
        cwd=folder,
        env=os.environ | {"SLURM_JOB_ID": "7"},
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )


@pytest.mark.parametrize(
    "method", ["fork", "forkserver", pytest.param("spawn", marks=pytest.mark.slow)]
)
def test_pools_outlive_slurms_signal_and_can_still_be_ended(tmp_path: Path, method: str) -> None:
    body = f"""
context = multiprocessing.get_context({method!r})
first = context.Process(target=report_mask)  # It starts the fork server, which the workers need.
first.start()
first.join()
with context.Pool(1) as pool:
    slurm()  # The worker may still be starting.
    worker = pool.apply(os.getpid)
    slurm()
    assert (pool.apply(os.getpid), pool.apply(blocked)) == (worker, set())
    pool.apply_async(pow, (9, 9**9))  # It holds the GIL, and the pool must end it.
with concurrent.futures.ProcessPoolExecutor(1, context) as executor:
    worker = executor.submit(os.getpid).result()
    slurm()
    assert executor.submit(os.getpid).result() == worker
other = context.Process(target=report_mask)
other.start()
other.join()
print(first.exitcode, other.exitcode, watcher.reason_to_stop(0))
"""
    done = run(tmp_path, body)
    assert (done.returncode, done.stdout, done.stderr) == (0, "0 0 on SIGTERM\n", "")


def test_the_ranks_own_sigterm_ends_a_worker(tmp_path: Path) -> None:
    body = """
with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as executor:
    worker = executor.submit(os.getpid).result()
    task = executor.submit(time.sleep, 30)
    os.kill(worker, signal.SIGTERM)  # as psutil's terminate() does
    print(type(task.exception()).__name__)
"""
    assert run(tmp_path, body).stdout == "BrokenProcessPool\n"


def test_a_loader_outlives_slurms_signal(tmp_path: Path) -> None:
    """The workers of the second one are still there at the exit."""
    body = """
from torch.utils.data import DataLoader
for step, _ in enumerate(DataLoader(range(20), num_workers=1), 1):
    if step in (1, 5):
        slurm()
global batches
batches = iter(DataLoader(range(20), num_workers=1))
print(step, int(next(batches)), watcher.reason_to_stop(0))
"""
    done = run(tmp_path, body)
    assert (done.returncode, done.stdout, done.stderr) == (0, "20 0 on SIGTERM\n", "")


@pytest.mark.slow
@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_a_loader_that_inherits_no_handler_outlives_both_signals(
    tmp_path: Path, method: str
) -> None:
    body = f"""
from torch.utils.data import DataLoader
for batch in DataLoader(range(9), num_workers=1, multiprocessing_context={method!r}):
    if batch == 0:
        os.kill(multiprocessing.active_children()[0].pid, signal.SIGUSR1)
        slurm()
print(int(batch), blocked())
"""
    done = run(tmp_path, body)
    assert (done.returncode, done.stdout) == (0, "8 set()\n"), done.stderr


def test_a_worker_does_not_outlive_its_rank(tmp_path: Path) -> None:
    body = """
pool = multiprocessing.get_context("fork").Pool(1)
print(pool.apply(os.getpid), flush=True)
pool.apply_async(time.sleep, (1000,))
slurm()
os._exit(0)
"""
    worker = int(run(tmp_path, body).stdout)
    assert wait_until(lambda: start_time(worker) is None, TIMEOUT)


def test_a_command_that_slurms_signal_has_killed_is_not_repeated(tmp_path: Path) -> None:
    body = """
code = subprocess.call("echo ran; kill $PPID $$", shell=True)
print(code, watcher.reason_to_stop(0))
"""
    assert run(tmp_path, body).stdout == "ran\n-15 on SIGTERM\n"


def test_init_alone_leaves_child_processes_as_they_are() -> None:
    script = """
import multiprocessing.popen_fork, multiprocessing.process, os, subprocess
owners = os, subprocess, multiprocessing.process.BaseProcess, multiprocessing.popen_fork.Popen
before = [dict(vars(owner)) for owner in owners]
from hpc_dl import world
world.init_framework()
assert [dict(vars(owner)) for owner in owners] == before
"""
    environment = os.environ | {"SLURM_JOB_ID": "7"}
    subprocess.run([sys.executable, "-c", script], env=environment, timeout=TIMEOUT, check=True)


def run_after_init(body: str) -> str:
    """Run a script that has not imported `hpc_dl.checkpoint`, and return its output."""
    script = "import multiprocessing, os, posix, signal, time\nfrom hpc_dl import world\n"
    script += f"world.init_framework()\n{body}"
    environment = os.environ | {"SLURM_JOB_ID": "7"}
    command = [sys.executable, "-c", script]
    return subprocess.check_output(command, env=environment, text=True, timeout=TIMEOUT)


def test_init_protects_loaders_and_leaves_the_handlers_of_pools_working() -> None:
    body = """
from torch.utils.data import DataLoader
batches = iter(DataLoader(range(20), num_workers=1))
next(batches)
posix.kill(multiprocessing.active_children()[0].pid, signal.SIGTERM)
print(len(list(batches)), flush=True)

def clean_up(*_):
    print("cleaned up", flush=True)
    os._exit(0)

def work():
    signal.signal(signal.SIGTERM, clean_up)
    os.write(started, b".")
    while True:
        time.sleep(0.01)

waiting, started = os.pipe()
with multiprocessing.get_context("fork").Pool(1) as pool:
    pool.apply_async(work)
    os.read(waiting, 1)
"""
    assert run_after_init(body) == "19\ncleaned up\n"


def test_init_protects_a_pool_that_precedes_the_checkpointer() -> None:
    body = """
from hpc_dl.checkpoint import Checkpointer
from concurrent.futures import ProcessPoolExecutor
with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as executor:
    worker = executor.submit(os.getpid).result()
    posix.kill(worker, signal.SIGTERM)
    print(executor.submit(os.getpid).result() == worker)
"""
    assert run_after_init(body) == "True\n"


def test_a_late_copy_of_slurms_signal_does_not_cut_the_save_short(tmp_path: Path) -> None:
    """torchrun passes on the SIGTERM that its ranks have received from Slurm already."""
    body = """
slurm()
watcher._now = lambda: time.time() + 20
slurm()
print(watcher.reason_to_stop(0))
"""
    assert run(tmp_path, body).stdout == "on SIGTERM\n"


def test_an_earlier_sigusr1_does_not_replace_the_request(tmp_path: Path) -> None:
    """A script may also use the signal to dump its stacks."""
    body = """
from pathlib import Path
from hpc_dl.stopping import stop_requests
received = []
signal.signal(signal.SIGUSR1, lambda *_: received.append(1))
stop_requests.POLL_INTERVAL = stop_requests.SIGNAL_TIMEOUT = 0.01
requests = stop_requests.StopRequests(Path("stop"), 1)
signal.raise_signal(signal.SIGUSR1)
requests._read_signals()
Path("stop").write_text(f"{signal.SIGUSR1:d} {time.time() + 60}")
requests.deliver()
print(len(received))
"""
    assert run(tmp_path, body).stdout == "2\n"
