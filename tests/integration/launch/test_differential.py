"""``hpc-dl launch`` and ``torchrun`` give the same output, exit code and files."""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from differential_cases import CASES, PREAMBLE, Case
from launches import TIMEOUT

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]

HERE = Path(__file__).parent
DOCS = HERE.parents[2] / "docs" / "reference" / "launchers.md"
#: Each case takes two launches, so CI runs only a few of each group.
IN_CI = {
    *("script", "module", "arguments", "own modules with standard names"),
    *("exit code", "killed", "exception", "pickle in an exit handler", "order", "spawn pool"),
    *("peer raises", "frames"),
}


@dataclass(frozen=True)
class Result:
    """What a run leaves behind, without rank prefixes and the launcher's own lines."""

    code: int
    out: list[str]
    err: list[str]
    files: dict[str, bytes]


Run = Callable[[str, Case, Path], Result]


@pytest.fixture(scope="module")
def run() -> Iterator[Run]:
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
    # torchrun sets no variables for MPI, so each rank starts a world of its own.
    environment |= {"OMPI_MCA_osc": "^ucx", "HPC_DL_SHUTDOWN_TIMEOUT": str(TIMEOUT)}
    environment["PYTHONHASHSEED"] = "1"  # Only our launcher would set it otherwise.
    servers = {
        name: subprocess.Popen(
            [sys.executable, HERE / "preloaded.py", name],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=environment,
            text=True,
        )
        for name in ("torchrun", "hpc-dl")
    }

    def run(launcher: str, case: Case, output: Path) -> Result:
        folder, server = output / "project", servers[launcher]
        create(case, folder)
        given = read_files(folder)
        request = {"folder": str(folder), "output": str(output), "timeout": TIMEOUT}
        request |= {"ranks": case.ranks, "words": case.command or [case.path]}
        print(json.dumps(request), file=server.stdin, flush=True)
        code = int(server.stdout.readline())
        out, err = (read_lines(output / name) for name in ("out", "err"))
        files = {name: data for name, data in read_files(folder).items() if name not in given}
        shutil.rmtree(folder)
        return Result(code, out if case.ranks == 1 else sorted(out), err, files)

    yield run
    for server in servers.values():
        server.communicate(timeout=TIMEOUT)


def create(case: Case, folder: Path) -> None:
    for name, text in {case.path: PREAMBLE + case.script + "\n", **case.files}.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    if case.setup:
        subprocess.run([sys.executable, "-c", case.setup], cwd=folder, check=True, timeout=TIMEOUT)


def read_files(folder: Path) -> dict[str, bytes]:
    paths = (path for path in folder.rglob("*") if path.is_file())
    return {str(p.relative_to(folder)): p.read_bytes() for p in paths if p.suffix != ".pyc"}


def read_lines(path: Path) -> list[str]:
    lines = path.read_text(errors="backslashreplace").splitlines()
    lines = [re.sub(r"^(\[\d\] ?|\[rank\d\]: )+", "", line) for line in lines]
    # The launcher's summary is the only place where it shows the text of sys.exit("text").
    summary = r"hpc-dl launch: rank \d failed with exit code 1: (?=no data$|\(1, 2\)$)"
    lines = [re.sub(summary, "", line) for line in lines]
    return [line for line in lines if not line.startswith("hpc-dl launch: ")]


@pytest.mark.parametrize(
    "case",
    [
        pytest.param(case, id=name, marks=[] if name in IN_CI else [pytest.mark.slow])
        for name, case in CASES.items()
    ],
)
def test_a_script_behaves_as_under_torchrun(case: Case, run: Run, tmp_path: Path) -> None:
    expected, found = (run(launcher, case, tmp_path) for launcher in ("torchrun", "hpc-dl"))
    assert expected.code == case.code, expected
    if case.difference:
        assert found != expected
        assert found.files == expected.files
        assert f"\n| {case.difference}" in DOCS.read_text()
    elif case.repeats:
        assert set(found.err) >= set(expected.err)
        assert found.err[-1] in ("no data", "ZeroDivisionError: division by zero")
        assert vars(found) | {"err": expected.err} == vars(expected)
    else:
        assert vars(found) == vars(expected)
