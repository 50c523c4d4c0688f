"""A run with staged data is the same run in each job, although the copy has another path."""

import shutil
from pathlib import Path

import pytest

from hpc_dl.data import Bytes, find_texts, load_tokens
from hpc_dl.data.text import loading
from hpc_dl.jobs.training.options import as_submitted
from hpc_dl.launch.slurm.record import Record

pytestmark = pytest.mark.system


@pytest.fixture(autouse=True)
def _here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("run", ["run", "run/3"], ids=["job", "task of a sweep"])
def test_copies_have_the_name_that_was_submitted(
    run: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path(run).mkdir(parents=True)
    Record(("1",), (), "", "", {"stage_data": "sets/cats/"}).write(Path("run"))
    monkeypatch.setenv("HPC_DL_RUN_DIR", str(tmp_path / run))
    for staged, argument in (
        ("/disk/job-1/data/cats", "/disk/job-1/data/cats"),
        ("/disk/job-2/data/cats", "/disk/job-2/data/cats/"),
        (str(tmp_path / "sets/cats"), "./sets/cats"),  # on a node without a copy
    ):
        monkeypatch.setenv("HPC_DL_DATA", staged)
        assert as_submitted(argument) == "sets/cats"
        assert as_submitted("./dogs") == "./dogs"


def test_the_tokens_of_a_staged_text_are_kept_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loading, "SMALL", 1)
    Path("texts").mkdir()
    Path("texts/a.txt").write_text("abc")
    for job in ("1", "2"):
        copy = shutil.copytree("texts", tmp_path / job / "texts")
        monkeypatch.setenv("HPC_DL_DATA", str(copy))
        found = load_tokens(find_texts([copy]), "utf-8", Bytes(), Path("cache"))
        assert found.tolist() == [*b"abc", 0]
    assert len([*Path("cache").iterdir()]) == 1
