"""``launch`` restarts at once after a start that has saved, and otherwise backs off."""

import io
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from hpc_dl.launch.driver import request
from hpc_dl.launch.driver.request import JobResult, Request, launch_with_restarts

SAVE = "checkpoints/step-000000001/manifest.json"


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        ([SAVE, "model.pt", SAVE], [0, 0, 0]),
        (["train.log"] * 8, [1, 2, 4, 8, 16, 32, 60, 60]),
        (["train.log", "train.log", SAVE, "train.log", "train.log"], [1, 2, 0, 1, 2]),
    ],
)
def test_only_a_start_without_a_save_is_followed_by_a_pause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, written: list[str], expected: list[int]
) -> None:
    pauses = []

    def launch(*_):
        if len(pauses) == len(written):
            return JobResult(0)
        path = tmp_path / written[len(pauses)]
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        os.utime(path, ns=(len(pauses) + 1,) * 2)  # just after the start, by the clock below
        pauses.append(0)
        return JobResult(1, "failed")

    def sleep(seconds):
        pauses[-1] += seconds

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(request, "launch", launch)
    monkeypatch.setattr(request, "time", SimpleNamespace(sleep=sleep, time_ns=pauses.__len__))
    job = Request(script=__file__, ranks=2)
    assert launch_with_restarts(job, len(written), io.BytesIO(), io.BytesIO()).code == 0
    assert pauses == expected
