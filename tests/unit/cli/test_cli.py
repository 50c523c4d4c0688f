"""The command line: help with examples, errors as one message, a quick start."""

import json
import random
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from hpc_dl import __version__
from hpc_dl.cli import doctor, main
from hpc_dl.cli import horovod as horovod_command
from hpc_dl.cli import options as quantities
from hpc_dl.errors import BuildError
from hpc_dl.horovod_build.installed import FrameworkState, InstallStatus
from hpc_dl.launch.driver.job_result import JobObservations, determine_result
from hpc_dl.launch.protocol import ExitReport
from hpc_dl.launch.slurm.settings import describe_settings
from hpc_dl.launch.worker import summarize

pytestmark = pytest.mark.system


COMMANDS = [["launch"], ["doctor"], ["horovod"], ["horovod", "build"], ["horovod", "status"]]


@pytest.mark.parametrize("arguments", [[], *COMMANDS], ids=" ".join)
def test_help_has_examples(arguments: list[str]) -> None:
    done = CliRunner().invoke(main, [*arguments, "--help"])
    assert done.exit_code == 0
    assert "Examples:" in done.output
    assert " ".join(["hpc-dl", *arguments]) in done.output


def test_the_version_is_that_of_the_package() -> None:
    assert __version__ in CliRunner().invoke(main, ["--version"]).output


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        (["launch", "-n", "2", "missing.py"], 2, "Error: there is no script 'missing.py'"),
        (["launch", "-n", "0", __file__], 2, "Error: -n 0"),
        (["launch", "--np", "0", __file__], 2, "Error: -n 0"),
        (["launch", "-np", "0", __file__], 2, "Error: -n 0"),
        (["launch", "--frobnicate", "2", __file__], 2, "--frobnicate"),
        (["launch", "--hang-timeout", "-1", __file__], 2, "Error: --hang-timeout -1"),
        (["launch", "--hang-timeout", "nan", __file__], 2, "Error: --hang-timeout nan"),
        (["launch", "--step-timeout", "-1", __file__], 2, "Error: --step-timeout -1"),
        (["launch", "--step-timeout", "inf", __file__], 2, "Error: --step-timeout inf"),
        (["submit", "--step-timeout", "-1", __file__], 2, "--step-timeout': -1"),
        (["supervise", "--step-timeout", "nan", __file__], 2, "Error: --step-timeout nan"),
        (["submit", "--hang-timeout", "-1", __file__], 2, "--hang-timeout"),
        (["submit", "--set", "hang_timeout=soon", __file__], 2, "expected an integer"),
        (["launch", "--timeout", "nan", __file__], 2, "Error: --timeout nan"),
        (["launch", "--env", "NOVALUE", __file__], 2, "Error: --env 'NOVALUE'"),
        (["launch", "--mpirun", "nope", "-n", "2", __file__], 1, "Error: --mpirun names 'nope'"),
        (["horovod", "build", "--jobs", "0"], 2, "Error: --jobs 0"),
        (["horovod", "build", "--gpu", "amd"], 2, "'nccl', 'mpi', 'none'"),
        (["nope"], 2, "No such command 'nope'"),
        (["lanch"], 2, "No such command 'lanch'. Did you mean 'launch'"),
    ],
)
def test_errors_are_one_message(arguments: list[str], code: int, message: str) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "hpc_dl.cli", *arguments],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert done.returncode == code
    assert message in done.stderr
    assert "Traceback" not in done.stderr
    assert done.stdout == ""


def test_starting_loads_no_framework() -> None:
    """A command line that takes seconds to print its help is not used."""
    heavy = ("torch", "tensorflow", "keras", "mpi4py", "horovod", "numpy", "numba", "matplotlib")
    code = (
        "import sys, hpc_dl.cli, hpc_dl.cli.launch, hpc_dl.cli.horovod, hpc_dl.cli.doctor; "
        f"print([name for name in {heavy!r} if name in sys.modules])"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=240, check=True
    )
    assert done.stdout.strip() == "[]"


def finding(name: str, state: doctor.State) -> doctor.Finding:
    return doctor.Finding(name, "seen", state, "" if state == "ok" else "[repair] it")


@pytest.mark.parametrize("states", [("ok", "absent"), ("ok", "broken", "absent")])
@pytest.mark.parametrize("as_json", [False, True])
def test_doctor_fails_exactly_when_something_is_broken(
    monkeypatch: pytest.MonkeyPatch, states: tuple[doctor.State, ...], as_json: bool
) -> None:
    found = [finding(f"thing {number}", state) for number, state in enumerate(states)]
    monkeypatch.setattr("hpc_dl.cli.doctor.run_checks", lambda: iter(found))
    done = CliRunner().invoke(main, ["doctor", *(["--json"] if as_json else [])])
    assert done.exit_code == int("broken" in states)
    if as_json:
        report = json.loads(done.stdout)
        assert report["healthy"] is ("broken" not in states)
        assert [item["state"] for item in report["findings"]] == list(states)
    else:
        assert ("all installed components work" in done.stdout) is ("broken" not in states)
        # What looks like markup in a remedy (extras, for instance) is printed as it is.
        assert "[repair] it" in done.stdout


def test_status_is_a_failure_when_horovod_does_not_fit(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    broken = FrameworkState("2.13.0", "2.1.0", problem="Horovod was compiled for torch 2.1.0")
    state = InstallStatus("0.28.1", {"torch": broken}, (), tmp_path)
    monkeypatch.setattr(horovod_command.installed, "find_status", lambda *_: state)
    done = CliRunner().invoke(main, ["horovod", "status", "--json"])
    assert done.exit_code == 1
    assert json.loads(done.stdout)["frameworks"]["torch"]["works"] is False
    done = CliRunner().invoke(main, ["horovod", "status"])
    assert "Horovod was compiled for torch 2.1.0" in done.stdout


def test_a_failed_build_shows_its_error_and_no_traceback(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def fail(*_: object) -> None:
        raise BuildError("x.cc:1:1: error: boom\nLikely remedy: less")

    monkeypatch.setattr(horovod_command, "plan_build", fail)
    done = CliRunner().invoke(main, ["horovod", "build", "--wheel-dir", str(tmp_path)])
    assert done.exit_code == 1
    assert "Error: x.cc:1:1: error: boom" in done.stderr
    assert isinstance(main, click.Group)


def test_help_groups_every_command_by_task() -> None:
    text = CliRunner().invoke(main, ["--help"]).output
    sections = text[text.index("Run on this machine") :]
    listed = [line.split()[0] for line in sections.splitlines() if re.match(r"  \w", line)]
    assert sorted(listed) == main.list_commands(click.Context(main))
    assert sections.index("Run on Slurm:") < sections.index("submit") < sections.index("Monitor")


@pytest.mark.parametrize("name", main.list_commands(click.Context(main)))
def test_help_shows_no_name_of_a_parser(name: str) -> None:
    done = CliRunner().invoke(main, [name, "--help"])
    assert done.exit_code == 0
    assert "PARSE_" not in done.output


@pytest.mark.parametrize(
    ("parse", "texts", "value"),
    [
        (quantities.parse_count, "7b 7B 7G 7000m 7e9", 7e9),
        (quantities.parse_size, "80gb 80GB 80Gb 80g", 80e9),
        (quantities.parse_size, "64gib 64GiB 64Gi", 64 * 2**30),
        (quantities.parse_bandwidth, "100Gb/s 100Gbps 100gbps 100GBit 100GbE 100Gb", 12.5e9),
        (quantities.parse_bandwidth, "25GB/s 25GBps 25GByte/s", 25e9),
        (quantities.parse_duration, "20us 20\N{MICRO SIGN}s 0.02MS", 20e-6),
    ],
)
def test_the_units_of_data_sheets(parse: Callable[[str], float], texts: str, value: float) -> None:
    for text in texts.split():
        assert parse(text) == pytest.approx(value), text


@pytest.mark.parametrize("text", ["100gb/s", "100GBPS", "100G", "100GB", "100"])
def test_a_bandwidth_must_tell_bits_from_bytes(text: str) -> None:
    with pytest.raises(click.BadParameter, match=r"for bits, or 12\.5GB/s for bytes"):
        quantities.parse_bandwidth(text)


def test_sites_and_settings_can_be_listed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    assert "lumi-like" in CliRunner().invoke(main, ["submit", "--list-sites"]).output
    assert "warn_seconds" in CliRunner().invoke(main, ["sweep", "--list-settings"]).output
    assert all(describe_settings().values())


def test_a_job_can_be_named() -> None:
    done = CliRunner().invoke(main, ["submit", __file__, "--dry-run", "--job-name", "my job"])
    assert "\n#SBATCH --job-name=my-job\n" in done.stdout


def test_arguments_reach_the_script_unchanged() -> None:
    pieces = [
        "\n",
        "\n\n\n",
        "\r\n",
        "\t",
        "\x1b",
        "#|x",
        "#SBATCH --qos=",
        "'",
        '"',
        "\\",
        "$a",
        ",",
    ]
    generator = random.Random(0)
    arguments = ["".join(generator.choices(pieces, k=n % 6)) for n in range(300)]
    script = CliRunner().invoke(main, ["submit", __file__, "--dry-run", "--", *arguments]).stdout
    (quoted,) = re.findall(r"^ *run_step .* hpc_dl\.launch\.worker (.*)$", script, re.MULTILINE)
    command = ["bash", "-c", rf"printf '%s\0' {quoted}"]
    printed = subprocess.run(command, capture_output=True, timeout=240, check=True).stdout
    assert printed.decode().split("\0")[1:-1] == arguments


def test_the_launcher_names_an_error_whose_message_starts_with_a_line_break() -> None:
    child = "\n\n-- Process 0 terminated:\nTraceback:\n  File x\nOSError: address in use\n"
    summary = summarize(RuntimeError(child))
    assert summary == "RuntimeError: OSError: address in use"
    trace = '  File "/x/torch/multiprocessing/spawn.py", line 364, in spawn\n'
    job = JobObservations(2, {0: ExitReport(1, summary, trace)}, frozenset({0, 1}), 1)
    assert "launch it with -n 1" in determine_result(job).message
