"""What a save and a restore cost: Python calls per tensor, decoded manifests and opened files."""

import gc
import os
import shutil
import sys
import threading
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from failing_files import Clock, FailingFiles

from hpc_dl.checkpoint import Checkpointer, CheckpointError, Store, load
from hpc_dl.checkpoint.format import files
from hpc_dl.checkpoint.format.garbage import collection_paused
from hpc_dl.checkpoint.format.manifest import Manifest
from hpc_dl.checkpoint.store import MANIFEST
from hpc_dl.core.arrays.layout import ALIGNMENT

KEPT = 40


def training(layers: int, width: int = 2) -> dict:
    """Return a model and an optimizer, with eight tensors for each layer."""
    model = torch.nn.Sequential(*(torch.nn.Linear(width, width) for _ in range(layers)))
    optimizer = torch.optim.AdamW(model.parameters())
    for p in model.parameters():
        moments = {"exp_avg": torch.rand_like(p), "exp_avg_sq": torch.rand_like(p)}
        optimizer.state[p] = {"step": torch.tensor(1.0), **moments}
    return {"model": model, "optimizer": optimizer}


def restore(folder: Path, things: dict, step: int | None = None) -> int | None:
    with Checkpointer(folder) as checkpoint:
        return checkpoint.track(**things).restore(step)


def count_calls(call: Callable[[], object]) -> int:
    """Return how often a call enters a Python function of hpc_dl."""
    count = 0

    def note(frame, event, _):
        nonlocal count
        count += event == "call" and frame.f_globals.get("__name__", "").startswith("hpc_dl")

    earlier = sys.getprofile()
    sys.setprofile(note)
    try:
        call()
    finally:
        sys.setprofile(earlier)
    return count


def file_operations(folder: Path, call: Callable[[], object]) -> Counter:
    """Count the operations on shards and manifests, by call and kind of file."""
    disk = FailingFiles(folder, Clock())
    with disk.mounted():
        call()
    return Counter(
        (x.call, kind) for x in disk.operations for kind in ("shard", "manifest") if kind in x.path
    )


@pytest.fixture
def decoded(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return the steps of the manifests that are decoded."""
    steps, decode = [], Manifest.decode

    def note(text: bytes) -> Manifest:
        manifest = decode(text)
        steps.append(manifest.step)
        return manifest

    monkeypatch.setattr(Manifest, "decode", note)
    return steps


@pytest.fixture
def many(tmp_path: Path) -> Path:
    """Return a directory with a checkpoint for each of the steps from 1 to `KEPT`."""
    with Checkpointer(tmp_path, async_save=False) as checkpoint:
        checkpoint.track(x=np.ones(3)).save(1)
    store = Store(tmp_path)
    first = store.newest()
    for step in range(2, KEPT + 1):
        folder = shutil.copytree(first.folder, store.folder(step, step))
        (folder / MANIFEST).write_bytes(replace(first.manifest, step=step).encode())
    return tmp_path


def test_calls_per_tensor(tmp_path: Path) -> None:
    def costs(name: str, layers: int) -> np.ndarray:
        things = training(layers)
        with Checkpointer(tmp_path / name, async_save=False, keep=1).track(**things) as checkpoint:
            checkpoint.save(1)
            saving = count_calls(lambda: checkpoint.save(2))
        return np.array([saving, count_calls(lambda: restore(tmp_path / name, things))])

    costs("imports", 1)
    saving, restoring = (costs("large", 30) - costs("small", 5)) / (25 * 8)
    print(f"calls per tensor: {saving:.1f} to save, {restoring:.1f} to restore")
    assert saving < 32
    assert restoring < 85


def test_small_tensors_share_their_writes_and_one_open_file(tmp_path: Path) -> None:
    things = training(20)
    with Checkpointer(tmp_path, async_save=False).track(**things) as checkpoint:
        saving = file_operations(tmp_path, lambda: checkpoint.save(1))
    assert saving["write", "shard"] == 1
    restoring = file_operations(tmp_path, lambda: restore(tmp_path, things))
    assert restoring["open", "shard"] == 2  # to verify it, and to load it


def test_a_resume_reads_only_the_manifest_that_it_needs(many: Path, decoded: list[int]) -> None:
    things = {"x": np.zeros(3)}
    assert file_operations(many, lambda: restore(many, things))["open", "manifest"] == 3
    assert decoded == [KEPT]
    decoded.clear()
    assert restore(many, things, step=7) == 7
    assert decoded == [KEPT, 7]  # The newest one identifies the experiment.


@pytest.mark.parametrize("step", [None, 7])
def test_load_reads_only_the_manifest_that_it_needs(many: Path, decoded, step) -> None:
    assert load(many, step=step, x=np.zeros(3)) == (step or KEPT)
    assert set(decoded) == {step or KEPT}


def test_a_resume_goes_back_one_checkpoint_at_a_time(many: Path, decoded, caplog) -> None:
    store = Store(many)
    for step in (KEPT, KEPT - 2):
        next(store.folder(step, step).glob("shard*")).write_bytes(b"damaged")
    (store.folder(KEPT - 1, KEPT - 1) / MANIFEST).write_text("damaged")
    assert restore(many, {"x": np.zeros(3)}) == KEPT - 3
    assert decoded == [KEPT, KEPT - 2, KEPT - 3]
    assert caplog.text.count("is damaged") == 3
    for shard in many.glob("*/shard*"):
        shard.write_bytes(b"damaged")
    with pytest.raises(CheckpointError, match=f"none of the {KEPT - 1} checkpoints"):
        restore(many, {"x": np.zeros(3)})


@pytest.mark.parametrize(("keep", "every", "read"), [(None, None, []), (2, 1, [KEPT, KEPT - 1])])
def test_pruning_does_not_read_what_is_kept_forever(many: Path, decoded, keep, every, read) -> None:
    store = Store(many)
    (store.folder(3, 3) / MANIFEST).rename(store.folder(3, 3) / f"{MANIFEST}.part")
    assert store.prune(keep, keep_every=every, keep_explicit=True) == [store.folder(3, 3)]
    assert decoded == read


def test_optimizer_state_is_not_copied_but_is_aligned_and_distinct(tmp_path: Path) -> None:
    saved, fresh = training(1), training(1)
    before = saved["optimizer"].state[saved["model"][0].weight]
    before["same"] = before["exp_avg"]
    with Checkpointer(tmp_path, async_save=False).track(**saved) as checkpoint:
        checkpoint.save(1)
    load(tmp_path, **fresh)
    after = fresh["optimizer"].state[fresh["model"][0].weight]
    torch.testing.assert_close(after, before, rtol=0, atol=0)
    assert len({x.data_ptr() for x in after.values()}) == len(after)
    assert all(x.data_ptr() % ALIGNMENT == 0 for x in after.values())
    assert not after["exp_avg_sq"].untyped_storage().resizable()  # It is the array that was read.


def test_chunks_of_any_size_are_written_in_order(tmp_path: Path) -> None:
    sizes = [0, 3, 1 << 16, 5, *[60_000] * 20, 9 << 20, 1]
    chunks = [bytes([number]) * size for number, size in enumerate(sizes)]
    written = files.write_durably(tmp_path / "file", chunks)
    assert (tmp_path / "file").read_bytes() == b"".join(chunks)
    assert written == files.digest_of(tmp_path / "file")


def test_a_file_system_may_refuse_the_early_writeback(tmp_path: Path, monkeypatch) -> None:
    ranges = []

    def refuse(descriptor: int, offset: int, length: int, advice: int) -> None:
        ranges.append((offset, length))
        raise OSError

    monkeypatch.setattr(os, "posix_fadvise", refuse)
    files.write_durably(tmp_path / "file", [bytes(2 * files.PIECE + 1)])
    assert ranges == [(0, files.PIECE), (files.PIECE, files.PIECE)]


def test_the_garbage_collector_is_left_as_the_script_has_set_it() -> None:
    seen = []
    look = collection_paused()(lambda: seen.append(gc.isenabled()))
    thread = threading.Thread(target=look)
    thread.start()
    thread.join()
    look()
    assert seen == [True, False]
    with pytest.raises(KeyError), collection_paused():
        raise KeyError
    assert gc.isenabled()
    gc.disable()
    try:
        look()
        assert not gc.isenabled()
    finally:
        gc.enable()


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("is_enabled", [True, False])
def test_a_process_that_is_forked_during_a_pause_has_the_scripts_setting(is_enabled) -> None:
    if not is_enabled:
        gc.disable()
    try:
        with collection_paused(), collection_paused():
            if (child := os.fork()) == 0:
                os._exit(gc.isenabled())
    finally:
        gc.enable()
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == is_enabled
