"""``launch`` restarts at once after a start that has saved, and otherwise backs off."""

import io
from pathlib import Path
from types import SimpleNamespace

import pytest

from hpc_dl.cluster.launcher_env import LAUNCHED, RUN_DIR
from hpc_dl.launch.driver import request
from hpc_dl.launch.driver.request import JobResult, Request, launch_with_restarts
from hpc_dl.runs import resuming
from hpc_dl.runs.run_files import RESUMES, SAVED


@pytest.mark.parametrize(
    ("saves", "expected"),
    [
        ([True] * 3, [0, 0, 0]),
        ([False] * 8, [1, 2, 4, 8, 16, 32, 60, 60]),
        ([False, False, True, False, False], [1, 2, 0, 1, 2]),
    ],
)
def test_only_a_start_without_a_save_is_followed_by_a_pause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, saves: list[bool], expected: list[int]
) -> None:
    pauses = []

    def launch(*_):
        if len(pauses) == len(saves):
            return JobResult(0)
        resuming.report(RESUMES)
        if saves[len(pauses)]:
            resuming.report(SAVED)
        pauses.append(0)
        return JobResult(1, "failed")

    def sleep(seconds):
        pauses[-1] += seconds

    monkeypatch.setenv(RUN_DIR, str(tmp_path))
    monkeypatch.setenv(LAUNCHED, "1")
    monkeypatch.setattr(request, "launch", launch)
    monkeypatch.setattr(request, "time", SimpleNamespace(sleep=sleep))
    job = Request(script=__file__, ranks=2)
    assert launch_with_restarts(job, len(saves), io.BytesIO(), io.BytesIO()).code == 0
    assert pauses == expected
