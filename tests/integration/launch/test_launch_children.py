"""Processes that ranks start end with a failed job, and are not taken for ranks."""

import os
from pathlib import Path

import pytest
from launches import TIMEOUT, WAIT_FOR_EVER, Launch, Start, alive, command, gone, pids_of
from waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]


def test_nothing_is_left_when_the_launcher_is_killed(start: Start) -> None:
    job = start(f"print(os.getpid(), flush=True); {WAIT_FOR_EVER}")
    pids = pids_of(job)
    assert all(map(alive, pids))
    job.kill()
    job.communicate(timeout=TIMEOUT)
    assert gone(pids)


@pytest.mark.slow
def test_a_background_copy_outlives_a_job_that_succeeds(launch: Launch, tmp_path: Path) -> None:
    """As under torchrun. It prints first, which a pipe without a reader would punish."""
    go, copy = tmp_path / "go", tmp_path / "copy"
    shell = 'until [ -e "$0" ]; do sleep 0.05; done; seq 99999 && seq 99999 >&2 && touch "$1"'
    done = launch(
        "import subprocess\n"
        f"if RANK == 0: subprocess.Popen(['sh', '-c', {shell!r}, *sys.argv[1:]])",
        go,
        copy,
    )
    go.touch()
    assert done.code == 0, done.err
    assert wait_until(copy.exists, TIMEOUT)


def test_children_of_ranks_do_not_outlive_a_failed_job(launch: Launch) -> None:
    done = launch(
        "import subprocess\n"
        "child = subprocess.Popen(['sleep', '1000'], start_new_session=True)\n"
        "print(child.pid, flush=True)\n"
        "there = os.path.join(os.path.dirname(__file__), 'there')\n"
        "if RANK == 0: open(there, 'w').close()\n"
        "while not os.path.exists(there): time.sleep(0.05)\n"
        "if RANK == 1: time.sleep(0.3); raise SystemExit(4)\n"
        f"{WAIT_FOR_EVER}"
    )
    assert done.code == 4
    children = [int(line.split()[-1]) for line in done.out.splitlines()]
    assert len(children) == 2
    assert gone(children)


@pytest.mark.slow
def test_launches_can_be_nested(launch: Launch, tmp_path: Path) -> None:
    inner = tmp_path / "inner.py"
    inner.write_text(
        "import os\n"
        "from mpi4py import MPI\n"
        "print('inner', MPI.COMM_WORLD.size, 'merged', os.environ.get('HPC_DL_LAUNCH_MERGED'))"
    )
    line = command("-n", 2, inner)
    done = launch(
        "if RANK == 0:\n"
        "    import subprocess\n"
        # As if the outer launch had its output in one file: that is not so for the inner one.
        "    os.environ['HPC_DL_LAUNCH_MERGED'] = '1'\n"
        f"    subprocess.run({line!r}, check=True, timeout=200, stdin=subprocess.DEVNULL)"
    )
    assert done.code == 0, done.err
    assert done.out.count("inner 2 merged None") == 2, os.linesep.join((done.out, done.err))


CHILD = """
import subprocess
from hpc_dl import world

def child():
    code = "from hpc_dl import world; world.init_framework(); print('child of', world.size())"
    subprocess.run([sys.executable, "-c", code], check=True)
"""


def test_a_child_joins_instead_of_a_script_that_has_not(launch: Launch) -> None:
    done = launch(f"{CHILD}child()")
    assert done.code == 0, done.err
    assert sorted(done.out.splitlines()) == ["[0] child of 2", "[1] child of 2"], done.err


@pytest.mark.parametrize("second", ["world.init_framework()", "child()"])
def test_a_rank_cannot_initialize_mpi_in_a_second_process(launch: Launch, second: str) -> None:
    done = launch(f"{CHILD}child()\n{second}")
    assert done.code != 0
    assert "another program has already initialized MPI as rank" in done.err
    assert "finds no MPI library" not in done.err


def test_a_single_rank_may_run_several_programs(launch: Launch) -> None:
    done = launch(f"{CHILD}child()\nchild()", ranks=1)
    assert (done.code, done.out.count("child of 1")) == (0, 2), done.err
    assert done.err.count("using MPI") == 1, done.err  # A second start of MPI can hang.
    assert "running on 1 rank (one rank needs no MPI: another program" in done.err


def test_a_child_of_a_rank_is_alone(launch: Launch) -> None:
    done = launch(f"{CHILD}world.init_framework()\nif RANK == 1: child()")
    assert (done.code, done.out) == (0, "[1] child of 1\n"), done.err
    assert "rank 1 of a job has started this process, which is not a rank itself" in done.err


#: The workers import this script again. They repeat ``init()`` only if it is at the top level.
STREAMS = """
import torch
import hpc_dl.torch as hvd

def place():
    if not hvd.is_initialized():  # as in a dataset that also works without hpc_dl
        return 0, 1, 0, 1
    return hvd.rank(), hvd.size(), hvd.local_rank(), hvd.local_size()

if IS_AT_TOP or __name__ == "__main__":
    hvd.init()
OF_THE_IMPORT = place() if IS_AT_TOP else None

class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        yield str(OF_THE_IMPORT or place()) + str(place())

if __name__ == "__main__":
    kind = hvd.DataLoader if IS_OURS else torch.utils.data.DataLoader
    print(*kind(Stream(), None, num_workers=1, multiprocessing_context=CONTEXT))
"""


def streams(context: str, is_ours: bool, is_at_top: bool) -> str:
    return f"CONTEXT, IS_OURS, IS_AT_TOP = {context, is_ours, is_at_top}\n{STREAMS}"


@pytest.mark.needs("torch")
@pytest.mark.parametrize(
    "case",
    [
        ("forkserver", False, False),
        pytest.param(("spawn", False, False), marks=pytest.mark.slow),
        pytest.param(("forkserver", False, True), marks=pytest.mark.slow),
        pytest.param(("spawn", True, False), marks=pytest.mark.slow),
        pytest.param(("spawn", False, True), marks=pytest.mark.slow),
        pytest.param(("forkserver", True, True), marks=pytest.mark.slow),
    ],
    ids=str,
)
def test_a_loader_worker_knows_its_rank(launch: Launch, case: tuple[str, bool, bool]) -> None:
    done = launch(streams(*case), options=("--timeout", 200))
    assert done.code == 0, done.err
    assert sorted(done.out.splitlines()) == [f"[{r}] " + 2 * str((r, 2, r, 2)) for r in (0, 1)]


@pytest.mark.needs("torch")
def test_a_worker_knows_its_rank_if_the_fork_server_is_older_than_init(launch: Launch) -> None:
    preprocessing = (
        "if __name__ == '__main__':\n"
        "    from multiprocessing import get_context\n"
        "    with get_context('forkserver').Pool(1) as pool:\n"
        "        pool.apply(int)\n"
    )
    done = launch(preprocessing + streams("forkserver", False, False), options=("--timeout", 200))
    assert done.code == 0, done.err
    assert sorted(done.out.splitlines()) == [f"[{r}] " + 2 * str((r, 2, r, 2)) for r in (0, 1)]


KERAS_WORKERS = """
import keras, numpy as np
import hpc_dl.keras as hvd

if IS_AT_TOP or __name__ == "__main__":
    hvd.init()

class Places(keras.utils.PyDataset):
    def __len__(self):
        return 2

    def __getitem__(self, index):
        return (np.array([[hvd.rank(), hvd.size()]], "float32"),)

if __name__ == "__main__":
    model = keras.Sequential([keras.layers.Identity()])
    print(model.predict(Places(workers=2, use_multiprocessing=True), verbose=0).tolist())
"""


@pytest.mark.slow
@pytest.mark.needs("tensorflow")
@pytest.mark.parametrize("is_at_top", [False, True])
def test_a_worker_of_keras_knows_its_rank(launch: Launch, is_at_top: bool) -> None:
    done = launch(f"IS_AT_TOP = {is_at_top}\n{KERAS_WORKERS}", options=("--timeout", 200))
    assert done.code == 0, done.err
    assert sorted(done.out.splitlines()) == [f"[{r}] {2 * [[float(r), 2.0]]}" for r in (0, 1)]


def run_as_child_of_rank_0(launch: Launch, folder: Path, program: str):
    path = folder / "child.py"
    path.write_text(program)
    done = launch(
        "import subprocess\n"
        "from hpc_dl import world\n"
        "world.init_framework()\n"
        f"if RANK == 0: subprocess.run([sys.executable, {str(path)!r}], check=True)\n"
        "world.allgather_object(0)",
        options=("--timeout", 200),
    )
    assert done.code == 0, done.err
    return done


@pytest.mark.slow
@pytest.mark.needs("torch")
@pytest.mark.parametrize(
    ("context", "is_at_top"), [("fork", True), ("spawn", True), ("spawn", False)]
)
def test_the_workers_of_a_child_program_are_alone(
    launch: Launch, tmp_path: Path, context: str, is_at_top: bool
) -> None:
    done = run_as_child_of_rank_0(launch, tmp_path, streams(context, False, is_at_top))
    assert done.out == "[0] (0, 1, 0, 1)(0, 1, 0, 1)\n"


@pytest.mark.slow
@pytest.mark.needs("torch")
def test_a_child_program_compiles_its_rank_and_size(launch: Launch, tmp_path: Path) -> None:
    program = (
        "import torch, hpc_dl.torch as hvd\n"
        "@torch.compile(fullgraph=True, backend='eager')\n"
        "def place(x):\n"
        "    return x * hvd.size() + hvd.rank() if hvd.is_initialized() else -x\n"
        "before = place(torch.tensor(3)).item()\n"
        "hvd.init()\n"
        "print(before, place(torch.tensor(3)).item())"
    )
    assert run_as_child_of_rank_0(launch, tmp_path, program).out == "[0] -3 3\n"


@pytest.mark.slow
def test_the_exit_of_a_forked_child_is_not_the_ranks(launch: Launch) -> None:
    done = launch(
        "if RANK == 1:\n"
        "    child = os.fork()\n"
        "    if child == 0: sys.exit(0)\n"
        "    os.waitpid(child, 0)\n"
        "    raise ValueError('boom')\n"
        f"{WAIT_FOR_EVER}"
    )
    assert done.code == 1
    assert "[1] ValueError: boom" in done.err


@pytest.mark.slow
def test_a_forked_child_that_raises_does_not_end_the_job(launch: Launch) -> None:
    done = launch(
        "from mpi4py import MPI\n"
        "child = os.fork()\n"
        "if child == 0: raise ValueError('of the child')\n"
        "status = os.waitpid(child, 0)[1]\n"
        "MPI.COMM_WORLD.barrier()\n"
        "print('status', os.waitstatus_to_exitcode(status))"
    )
    assert done.code == 0, done.err
    assert sorted(done.out.splitlines()) == ["[0] status 1", "[1] status 1"]
    assert done.err.count("ValueError: of the child") == 2


@pytest.mark.slow
def test_a_forked_child_may_run_to_the_end_of_the_script(launch: Launch) -> None:
    done = launch(
        "child = os.fork()\n"
        "if child: os.waitpid(child, 0)\n"
        "if child and RANK == 1: time.sleep(0.5); sys.exit(3)"
    )
    assert done.code == 3, done.err


@pytest.mark.slow
def test_a_rank_is_lost_even_if_its_child_still_runs(launch: Launch) -> None:
    done = launch(
        f"if RANK == 1:\n    if os.fork() == 0: time.sleep(1000)\n    os._exit(5)\n{WAIT_FOR_EVER}"
    )
    assert done.code == 5
    assert "rank 1 ended the job with exit code 5" in done.err
