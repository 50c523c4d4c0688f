"""A submitted shell script behaves as if sbatch had executed it."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.system


RUNNER = (sys.executable, "-m", "hpc_dl.launch.shell")


def run(folder: Path, text: str, *before: str) -> tuple[int, str]:
    script = folder / "job.sh"
    script.write_text(text)
    script.chmod(0o700)
    environment = {"HOME": str(folder), "PATH": "/usr/bin:/bin"}
    done = subprocess.run(
        [*before, script], env=environment, capture_output=True, text=True, timeout=240, check=False
    )
    return done.returncode, done.stdout


@pytest.mark.parametrize(
    "line",
    [
        "#!/bin/bash",
        "#!/bin/bash -",
        "#!/bin/bash -l",
        "#! /bin/bash --login ",
        "#!/bin/sh -eu",
        "#!/usr/bin/env -S bash -e -o pipefail",
    ],
)
def test_the_options_in_the_first_line_apply(tmp_path: Path, line: str) -> None:
    (tmp_path / ".bash_profile").write_text("MODULES=loaded\n")
    text = f'{line}\necho "${{MODULES-}}"\nfalse | true\necho piped\nfalse\necho failed\n'
    assert run(tmp_path, text, *RUNNER) == run(tmp_path, text)


def test_programs_can_be_interrupted_although_the_step_is_in_the_background(tmp_path: Path) -> None:
    background = ("bash", "-c", '"$@" & wait', "job.sbatch")
    _, status = run(tmp_path, "grep SigIgn /proc/self/status\n", *background, *RUNNER)
    ignored = int(status.split()[1], 16)
    assert not ignored & (1 << signal.SIGINT - 1 | 1 << signal.SIGQUIT - 1)


def test_the_request_to_save_reaches_ranks_in_sessions_of_their_own(tmp_path: Path) -> None:
    """torchrun starts its ranks that way, and does not forward SIGUSR1."""
    (tmp_path / "rank.py").write_text(
        "import os, signal, sys\n"
        "os.setsid()\n"
        "signal.signal(signal.SIGUSR1, print)\n"
        "signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])\n"
        "os.kill(int(sys.argv[1]), signal.SIGUSR1)\n"
        "print(bool(signal.sigtimedwait([signal.SIGUSR1], 60)))\n"
    )
    text = f"'{sys.executable}' ~/rank.py $PPID\nexit\n"
    assert run(tmp_path, text, *RUNNER, "--forward") == (0, "True\n")


def test_a_request_in_the_stop_file_reaches_a_program_and_not_its_child(tmp_path: Path) -> None:
    """The child does not inherit the handler, and would die of the signal."""
    (tmp_path / "ranks").mkdir()
    (tmp_path / "program.py").write_text(
        "import os, signal, subprocess, sys\n"
        "signal.signal(signal.SIGUSR1, lambda *_: (print('asked'), child.stdin.close()))\n"
        "child = subprocess.Popen('cat', stdin=subprocess.PIPE)\n"
        "with open(os.environ['HPC_DL_STOP_FILE'], 'w') as file:\n"
        "    print(signal.SIGUSR1.value, 0, file=file)\n"
        "print(child.wait())\n"
        "sys.exit(1)\n"
    )
    variables = (f"HPC_DL_OUTCOME={tmp_path}/outcome", f"HPC_DL_STOP_FILE={tmp_path}/ranks/stop")
    text = f"'{sys.executable}' ~/program.py\n"
    assert run(tmp_path, text, "env", *variables, *RUNNER, "--forward") == (1, "asked\n0\n")
    assert (tmp_path / "ranks" / "stopped").exists()


def test_the_request_to_save_reaches_a_checkpointer(tmp_path: Path) -> None:
    """It leaves other ignored signals alone."""
    (tmp_path / "rank.py").write_text(
        "import signal\n"
        "from hpc_dl.checkpoint.scheduling.stop import StopWatcher\n"
        "with StopWatcher() as watcher:\n"
        "    for number in (signal.SIGHUP, signal.SIGUSR1):\n"
        "        signal.raise_signal(number)\n"
        "        print(watcher.reason_to_stop(0))\n"
    )
    text = f"trap '' HUP\n'{sys.executable}' ~/rank.py\n"
    assert run(tmp_path, text, *RUNNER, "--forward") == (0, "None\non SIGUSR1\n")


@pytest.mark.parametrize("is_task", [False, True])
def test_a_request_to_save_is_forwarded_unless_slurm_has_signaled_all_processes(
    tmp_path: Path, is_task: bool
) -> None:
    """A second signal would run the handler twice, or kill a Python that is exiting."""
    (tmp_path / "program.py").write_text(
        "import os, signal, sys\n"
        "signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])\n"
        "os.system(f'(sleep 0.3; kill -USR1 {sys.argv[1]}) &')  # while this program waits\n"
        f"print(bool(signal.sigtimedwait([signal.SIGUSR1], {1 if is_task else 200})))\n"
    )
    step = ("bash", "-c", f'SLURM_STEP_ID=0 SLURM_TASK_PID={"$$" if is_task else 1} exec "$@"', "-")
    text = f'"{sys.executable}" "$HOME/program.py" $PPID\n'
    assert run(tmp_path, text, *step, *RUNNER, "--forward") == (0, f"{not is_task}\n")
