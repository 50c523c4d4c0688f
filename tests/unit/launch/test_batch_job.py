"""Ranks of a batch job: the outcome that they write, and the signals that they defer."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from hpc_dl.launch.rank import outcome
from hpc_dl.stopping.stop_requests import DeferredSignal, defer_signal


def test_an_outcome_is_told_once_and_not_by_children(tmp_path: Path) -> None:
    environ = {outcome.VARIABLE: str(tmp_path / "outcome")}
    path = outcome.take_path(environ)
    assert not environ
    outcome.write("finished", path)
    assert (tmp_path / "outcome").read_text() == "finished"
    assert outcome.take_path(environ) is None
    outcome.write("saved", None)
    assert (tmp_path / "outcome").read_text() == "finished"


def test_a_deferred_signal_is_recorded() -> None:
    before = signal.signal(signal.SIGUSR1, signal.SIG_DFL)
    try:
        defer_signal(signal.SIGUSR1)
        handler = signal.getsignal(signal.SIGUSR1)
        assert isinstance(handler, DeferredSignal)
        os.kill(os.getpid(), signal.SIGUSR1)
        assert handler.received
        defer_signal(signal.SIGUSR1)
        assert signal.getsignal(signal.SIGUSR1) is handler
    finally:
        signal.signal(signal.SIGUSR1, before)


def test_ucx_is_not_excluded_without_the_launcher(tmp_path: Path) -> None:
    """The script may need them between nodes, where UCX may be the only one to provide them."""
    script = tmp_path / "script.py"
    script.write_text("import os; print(os.environ.get('OMPI_MCA_osc'))")
    done = subprocess.run(
        [sys.executable, "-m", "hpc_dl.launch.worker", str(script)],
        env={name: value for name, value in os.environ.items() if name != "OMPI_MCA_osc"},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.stdout == "None\n", done.stderr


@pytest.mark.parametrize(
    ("text", "recorded"),
    [("raise SystemExit(3)", "3"), ("1 / 0", "1"), ("", None), ("raise SystemExit(75)", None)],
)
def test_a_rank_that_fails_tells_the_supervisor_of_an_earlier_release(
    tmp_path: Path, text: str, recorded: str | None
) -> None:
    (tmp_path / "script.py").write_text(text)
    subprocess.run(
        [sys.executable, "-m", "hpc_dl.launch.worker", tmp_path / "script.py"],
        env=os.environ | {outcome.VARIABLE: str(tmp_path / "outcome")},
        capture_output=True,
        timeout=120,
        check=False,
    )
    link = tmp_path / "failure"
    assert (os.readlink(link) if link.is_symlink() else None) == recorded
