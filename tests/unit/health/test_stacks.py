"""The output and the options of ``hpc-dl stacks``."""

from pathlib import Path

import pytest

from hpc_dl.cli.stacks import command
from hpc_dl.errors import OptionError
from hpc_dl.health import accounting, probe
from hpc_dl.health.diagnosis import NodeReport, RankActivity, format_stacks
from hpc_dl.health.records import COORDINATOR, FOLDER, Hang, append_hang
from hpc_dl.health.stacks import parse_faulthandler

pytestmark = pytest.mark.system


def test_the_default_run_is_in_the_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    run = tmp_path / "runs" / "train"
    append_hang(run, Hang("hung", stacks="health/stacks-1.txt"))
    (run / FOLDER / "stacks-1.txt").write_text("the stacks")
    monkeypatch.chdir(tmp_path)
    command.main(["--timeout", "0.01"], standalone_mode=False)
    assert capsys.readouterr().out == "the stacks"


def test_a_timeout_of_nan_is_refused(tmp_path: Path) -> None:
    (tmp_path / FOLDER).mkdir()
    (tmp_path / FOLDER / COORDINATOR).touch()
    with pytest.raises(OptionError, match="--timeout nan"):
        command.main(["--timeout", "nan", str(tmp_path)], standalone_mode=False)


def test_the_monitoring_threads_are_hidden() -> None:
    files = (accounting.__file__, probe.__file__, "logger.py", "train.py")
    dump = "".join(f'Thread 0x1:\n  File "{file}", line 1 in run\n' for file in files)
    assert [stack[0].file for stack in parse_faulthandler(dump)] == ["train.py", "logger.py"]


def test_a_rank_that_may_be_blocked_is_not_called_running() -> None:
    text = format_stacks("", [NodeReport("a", [RankActivity(1, 1, "running", "data.py:19")])])
    assert "rank 1 on a: outside collectives at data.py:19" in text
