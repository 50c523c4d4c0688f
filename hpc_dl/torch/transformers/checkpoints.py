"""Find the newest complete checkpoint of a Trainer."""

import json
import logging
import os
import zipfile
from pathlib import Path

import hpc_dl.torch as hvd

log = logging.getLogger("hpc_dl")


def last_checkpoint(output_dir: str | os.PathLike[str]) -> str | None:
    """Return the path of a Trainer's newest complete checkpoint, or None if there is none.

    A run that is killed during a save leaves an incomplete checkpoint, which
    ``resume_from_checkpoint=True`` would load. Collective: every rank must call it.
    """
    hvd.init()
    found = None
    if hvd.rank() == 0:
        numbered = {
            int(number): folder
            for folder in Path(output_dir).glob("checkpoint-*")
            if (number := folder.name.rpartition("-")[2]).isdigit()
        }
        for _, folder in sorted(numbered.items(), reverse=True):
            damage = _find_damage(folder)
            if damage is None:
                found = str(folder)
                break
            log.warning("%s is not complete (%s), and is skipped", folder, damage)
    path: str | None = hvd.broadcast_object(found)
    return path


def _find_damage(folder: Path) -> str | None:
    """Return a description of a checkpoint's damage, or None if all of its files are complete."""
    state = folder / "trainer_state.json"  # Written last.
    try:
        json.loads(state.read_text())
    except (OSError, ValueError) as error:
        return f"{state.name}: {error}"
    for file in sorted(folder.rglob("*")):
        if file.suffix == ".safetensors":
            damaged = not _has_all_tensors(file)
        elif file.suffix in (".pt", ".pth", ".bin"):  # Archives of torch.save
            damaged = not _is_whole_archive(file)
        else:
            continue
        if damaged and file.name.startswith("rng_state_"):
            # Other ranks write these files after rank 0 may have removed the older checkpoints.
            log.warning("%s is damaged: its rank gets new random numbers", file)
            file.unlink()
        elif damaged:
            return f"{file.name} is damaged"
    return None


def _has_all_tensors(file: Path) -> bool:
    """Return whether a safetensors file is as long as its header says."""
    with file.open("rb") as opened:
        length = int.from_bytes(opened.read(8), "little")
        if length > file.stat().st_size:
            return False
        try:
            header = json.loads(opened.read(length))
        except ValueError:
            return False
    ends = [entry["data_offsets"][1] for name, entry in header.items() if name != "__metadata__"]
    return file.stat().st_size == 8 + length + max(ends, default=0)


def _is_whole_archive(file: Path) -> bool:
    try:
        with zipfile.ZipFile(file) as archive:
            return archive.testzip() is None
    except zipfile.BadZipFile:
        return False
