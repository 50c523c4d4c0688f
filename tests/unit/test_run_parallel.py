"""The runner of the parallel tests: nothing that did not run counts as passed."""

import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
import run_parallel
import worlds

from hpc_dl.launch.job_result import JobResult
from hpc_dl.launch.request import Request

pytestmark = pytest.mark.system

HERE = str(Path(__file__))


class Launches:
    """Take the place of `launch`: note the requests, and answer with exit codes in turn."""

    def __init__(self, codes: Iterator[int]) -> None:
        self.codes = codes
        self.requests: list[Request] = []

    def __call__(self, request: Request, *_: object) -> JobResult:
        self.requests.append(request)
        return JobResult(next(self.codes))

    def pytest_arguments(self) -> list[str]:
        own = ["-q", "-p", "no:cacheprovider"]
        given = list(self.requests[-1].arguments)
        assert given[:3] == own
        short = given.index("-m") if "-m" in given and "not slow" in given else len(given)
        return given[3:short] + given[short + 2 :]


@pytest.fixture
def launches(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Launches:
    codes = getattr(request, "param", [0] * 100)
    made = Launches(iter(codes))
    monkeypatch.setattr(run_parallel, "launch", made)
    return made


ONE = ["--sizes", "1", "--comm", "mpi"]


@pytest.mark.parametrize("launches", [[130], [0, 143, 0], [129]], indirect=True)
def test_an_ending_signal_ends_the_run(launches: Launches) -> None:
    """Ctrl-C reaches the launch; the next one must not begin."""
    code = run_parallel.main(["--comm", "horovod", "--sizes", "1,2,3,4", HERE])
    assert code in (129, 130, 143)
    assert len(launches.requests) == (2 if code == 143 else 1)


@pytest.mark.parametrize("launches", [[137, 1, 0]], indirect=True)
def test_other_failures_do_not(launches: Launches) -> None:
    """Signal 9 is what a rank out of memory gets: the other launches still tell something."""
    assert run_parallel.main(["--comm", "horovod", "--sizes", "1,2,3", HERE]) == 1
    assert len(launches.requests) == 3


@pytest.mark.parametrize(
    ("launches", "options", "code"),
    [
        ([5, 0], ["-k", "adam"], 0),
        ([5, 0], ["-m", "slow"], 0),
        ([5, 0], ["-kadam"], 0),
        ([5, 5], ["-k", "adam"], 5),
        ([5, 0], [], 1),
        ([5, 0], ["-x"], 1),
        ([0, 0], [], 0),
        ([1, 5], ["-k", "adam"], 1),
    ],
    indirect=["launches"],
)
def test_a_launch_without_tests_passes_only_if_it_was_asked_for(
    launches: Launches, options: list[str], code: int
) -> None:
    assert run_parallel.main(["--comm", "horovod", "--sizes", "1,2", HERE, *options]) == code


@pytest.mark.parametrize(
    ("words", "passed_on"),
    [
        ([HERE], [HERE]),
        (["-k", "adam", HERE], ["-k", "adam", HERE]),
        ([HERE, "-k", "adam"], ["-k", "adam", HERE]),
        ([HERE + "::test_x", "-x"], ["-x", HERE + "::test_x"]),
        (["-x", HERE], ["-x", HERE]),
        (["--maxfail=1", HERE], ["--maxfail=1", HERE]),
        # A word after -k is never a path, though there be a folder of that name.
        (["-k", "tests", HERE], ["-k", "tests", HERE]),
        (["-m", "horovod", HERE], ["-m", "horovod", HERE]),
        # No short forms: --time is not --timeout.
        (["--time=3", HERE], ["--time=3", HERE]),
    ],
)
def test_words_go_to_pytest(launches: Launches, words: list[str], passed_on: list[str]) -> None:
    assert run_parallel.main([*ONE, *words]) == 0
    assert launches.pytest_arguments() == passed_on
    assert len(launches.requests) == 1


def test_without_a_path_every_framework_is_run(launches: Launches) -> None:
    assert run_parallel.main([*ONE, "-k", "tests"]) == 0
    run = {Path(word).name for request in launches.requests for word in request.arguments}
    there = {path.name for path in (Path(HERE).parents[1] / "parallel").glob("test_*.py")}
    assert there <= run
    assert len(launches.requests) >= 4


def test_one_launch_over_mpi_holds_worlds_of_all_sizes(launches: Launches) -> None:
    assert run_parallel.main(["--sizes", "1,2,3", "--comm", "mpi"]) == 0
    seen = [
        (r.environment.get("KERAS_BACKEND"), r.environment[worlds.WORLDS])
        for r in launches.requests
    ]
    on_keras = {(backend, "2") for backend in ("tensorflow", "torch", "jax")}
    assert set(seen) == {(None, "3,2+1"), (None, "2"), *on_keras}
    assert len(launches.requests) == len(run_parallel.groups(Path(HERE).parents[1] / "parallel"))


def test_horovod_has_its_conformance_and_parity_on_some_size_and_all_on_request(
    launches: Launches,
) -> None:
    words = ["--sizes", "1,2,3", "--comm", "horovod"]
    assert run_parallel.main(words) == 0
    run = [Path(word).stem for each in launches.requests for word in each.arguments]
    assert {name for name in run if name.startswith("test_")} == {
        "test_horovod_parity_tensorflow",
        "test_horovod_parity_torch",
        "test_tensorflow_conformance",
        "test_torch_conformance",
    }
    assert {each.ranks for each in launches.requests} == {2, 3}
    launches.requests.clear()
    assert run_parallel.main([*words, "--all"]) == 0
    groups = run_parallel.groups(Path(HERE).parents[1] / "parallel")
    assert len(launches.requests) == 3 * sum(group.keras_backend != "jax" for group in groups)


@pytest.mark.parametrize(("device", "count"), [("sim", 3), ("gpu", 4)])
def test_device_launches_leave_the_communicator_to_the_package(
    launches: Launches, monkeypatch: pytest.MonkeyPatch, device: str, count: int
) -> None:
    monkeypatch.setattr("simulator.build.library", lambda: None)
    assert run_parallel.main(["--device", device]) == 0
    assert len(launches.requests) == count
    for each in launches.requests:
        assert (each.ranks, each.environment["HPC_DL_COMM"]) == (2, "auto")
        assert each.environment["HPC_DL_TEST_DEVICE"] == device
    run = {word for each in launches.requests for word in each.arguments}
    assert {str(path) for path in (run_parallel.TESTS / "device").glob("test_*.py")} <= run
    launches.requests.clear()
    assert run_parallel.main(["--device", device, "--backend", "torch"]) == 0
    assert [each.environment["KERAS_BACKEND"] for each in launches.requests] == ["torch"] * 2


@pytest.mark.parametrize("word", ["no/such/test.py", "1"])
def test_a_path_that_is_not_there_is_an_error(
    launches: Launches, capsys: pytest.CaptureFixture[str], word: str
) -> None:
    with pytest.raises(SystemExit) as caught:
        run_parallel.main([*ONE, "--maxfail", word])
    assert caught.value.code == 2
    assert repr(word) in capsys.readouterr().err
    assert launches.requests == []


def test_a_framework_is_found_anywhere_in_a_name(tmp_path: Path) -> None:
    """Two frameworks never share a process, and Keras has its backends one after the other."""
    names = ("world", "torch_optimizer", "compression_torch", "compression_keras", "tensorflow_x")
    for name in names:
        (tmp_path / f"test_{name}.py").touch()
    found = {
        (group.name, group.keras_backend): [Path(path).stem for path in group.paths]
        for group in run_parallel.groups(tmp_path)
    }
    assert found == {
        ("other", ""): ["test_world"],
        ("torch", ""): ["test_compression_torch", "test_torch_optimizer"],
        ("tensorflow", ""): ["test_tensorflow_x"],
        ("keras on tensorflow", "tensorflow"): ["test_compression_keras"],
        ("keras on torch", "torch"): ["test_compression_keras"],
    }


FAILING = """
import os, sys
import pytest

RANK = int(os.environ["OMPI_COMM_WORLD_RANK"])

def test_fine():
    pass

def test_of_one_rank():
    if RANK == 1:
        assert 1 + 1 == 3, "the error of rank 1"
    import time
    time.sleep(1000)
"""


@pytest.mark.usefixtures("mpirun")
@pytest.mark.parametrize(
    ("text", "said"),
    [
        (FAILING, r"test_of_one_rank\[2\] on rank 1 of 2: AssertionError: the error of rank 1"),
        # Whichever is first.
        ("import no_such_module", r"on rank [01] of 2: E ModuleNotFoundError"),
        ("import os; os.kill(os.getpid(), 9)", "was killed by signal 9"),
    ],
    ids=["a test", "a file", "a rank"],
)
def test_the_end_repeats_what_failed(
    text: str,
    said: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    """A log may be cut at its front."""
    tests = Path(HERE).parents[1]
    folders = os.pathsep.join(map(str, (tests, tests / "support", tests.parent / "tools")))
    monkeypatch.setenv("PYTHONPATH", folders, prepend=os.pathsep)
    script = tmp_path / "test_it.py"
    script.write_text(text)
    options = ["--sizes", "2", "--comm", "mpi", "-pparallel.conftest"]
    assert run_parallel.main([*options, str(script)]) == 1
    _, found, end = capfd.readouterr().out.rpartition("failed: named, 2 ranks, mpi\n")
    assert found
    assert re.search(said, end)
