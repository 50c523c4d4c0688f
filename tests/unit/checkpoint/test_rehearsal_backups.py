"""A rehearsal leaves every earlier file as it was."""

import os
import shutil
import subprocess
import sys

import pytest

from hpc_dl.checkpoint.rehearsal.backups import Backups
from hpc_dl.errors import LaunchError

pytestmark = pytest.mark.system

CHANGES = """
import os, shutil, sys
from pathlib import Path

from hpc_dl.checkpoint.rehearsal.backups import Backups

root = Path(sys.argv[1])
Backups(root).watch(scratch=root)
for text in ("first", "second"):
    Path("written").write_text(text)
    Path("new").write_text(text)
    Path("link").write_text(text)
    with open("appended", "a") as log, open("updated", "r+") as table:
        log.write(text), table.write(text)
    Path("partial").write_text(text)
    os.replace("partial", "replaced")
assert Path("written").read_text() == "second"
os.truncate("truncated", 1)
os.remove("removed")
os.remove("link")
shutil.rmtree("tree")
os.rename("moved", "elsewhere")
if os.fork() == 0:
    Path("forked").write_text("child")
    os._exit(0)
os.wait()
"""


def listing(folder):
    files = (x for x in folder.rglob("*") if x.is_file())
    return {x: (x.read_bytes(), x.is_symlink(), x.stat().st_mtime_ns) for x in files}


@pytest.fixture
def work(tmp_path):
    (tmp_path / "root").mkdir()
    (tmp_path / "work").mkdir()
    return tmp_path / "work"


def test_every_kind_of_change_is_undone(tmp_path, work):
    names = "written appended updated replaced truncated removed target forked tree/a/b moved/a"
    for name in [*names.split(), "untouched"]:
        (work / name).parent.mkdir(parents=True, exist_ok=True)
        (work / name).write_text(f"the earlier {name}")
    (work / "link").symlink_to("target")
    before = listing(work)
    backups = Backups(tmp_path / "root")
    backups.create()
    subprocess.run(
        [sys.executable, "-c", CHANGES, tmp_path / "root"], cwd=work, timeout=100, check=True
    )
    assert set(backups.restore()) == before.keys() - {work / "untouched"}
    assert listing(work).items() >= before.items()
    assert (work / "new").read_text() == "second"
    assert sorted(os.listdir(tmp_path)) == ["root", "work"]


def test_copies_that_cannot_be_put_back_are_kept(tmp_path, work):
    (work / "best").write_text("earlier")
    backups = Backups(tmp_path / "root")
    backups.create()
    script = CHANGES.partition("for text")[0] + "os.remove('best'), os.mkdir('best')"
    subprocess.run(
        [sys.executable, "-c", script, tmp_path / "root"], cwd=work, timeout=100, check=True
    )
    with pytest.raises(LaunchError, match=r"best .*cannot undo"):
        backups.restore()
    shutil.rmtree(work / "best")
    assert backups.restore() == [work / "best"]
    assert (work / "best").read_text() == "earlier"


SCRIPT = """
import h5py, torch
import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer

hvd.init()
with Checkpointer("checkpoints").track(state={}) as checkpoint:
    for step in range(checkpoint.restore() or 0, 4):
        with open("log.txt", "a") as log:
            print(step, file=log)
        if hvd.rank() == 0:
            torch.save({}, "best.pt")
            h5py.File("best.h5", "w").close()
        checkpoint.step()
    checkpoint.save()
"""


@pytest.mark.slow
@pytest.mark.timeout(1000)
@pytest.mark.parametrize("ranks", ["1", "2"])
def test_the_command_restores_what_native_code_has_written(work, ranks):
    pytest.importorskip("h5py")
    for name in ("best.pt", "best.h5", "log.txt"):
        (work / name).write_text("the result of a week of training")
    (work / "train.py").write_text(SCRIPT)
    before = listing(work)
    command = [sys.executable, "-m", "hpc_dl.cli", "rehearse", "-n", ranks, "train.py"]
    done = subprocess.run(command, cwd=work, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stdout + done.stderr
    assert listing(work) == before
