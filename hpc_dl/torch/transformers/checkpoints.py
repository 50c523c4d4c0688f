"""Find the newest complete checkpoint of a Trainer, and tell whose it is."""

import json
import logging
import os
import zipfile
from pathlib import Path

import hpc_dl.torch as hvd
from hpc_dl.checkpoint.format.files import write_durably
from hpc_dl.checkpoint.rehearsal import current_rehearsal
from hpc_dl.checkpoint.scheduling.save_scheduler import GAP_KEY, recorded_gap
from hpc_dl.core.run_identity import (
    Author,
    current_author,
    describe_refusal,
    may_continue,
    may_load,
    read_object,
)
from hpc_dl.errors import CheckpointError
from hpc_dl.observe.edits import SOURCES_KEY, modification_time, note_resume
from hpc_dl.observe.sources import source_checksums

log = logging.getLogger("hpc_dl")

#: The file in a checkpoint that names the run that has saved it.
_AUTHOR = "hpc_dl_run.json"


def last_checkpoint(output_dir: str | os.PathLike[str]) -> str | None:
    """Return the path of a Trainer's newest complete checkpoint, or None if there is none.

    A run that is killed during a save leaves an incomplete checkpoint, which
    ``resume_from_checkpoint=True`` would load. Collective: every rank must call it.

    Raises:
        CheckpointError: A run with other arguments has saved it, and ``HPC_DL_CONTINUE_FROM`` does
            not name that run.
    """
    hvd.init()
    if (rehearsal := current_rehearsal()) is not None:
        output_dir = rehearsal.directory(output_dir)
    check_owner(Path(output_dir), only_loads=True)
    found = None
    if hvd.rank() == 0:
        for folder in _checkpoints(Path(output_dir)):
            damage = _find_damage(folder)
            if damage is None:
                found = str(folder)
                break
            log.warning("%s is not complete (%s), and is skipped", folder, damage)
    path: str | None = hvd.broadcast_object(found)
    return path


def mark_owner(checkpoint: Path, longest_gap: float = 0.0) -> None:
    """Record this run in a checkpoint that the Trainer has just written. Call it on rank 0."""
    facts: dict[str, object] = {SOURCES_KEY: source_checksums(), GAP_KEY: round(longest_gap)}
    facts |= current_author().facts()
    try:
        write_durably(checkpoint / _AUTHOR, [json.dumps(facts).encode()])
    except CheckpointError as error:  # The Trainer's own files suffice to continue.
        log.warning("%s", error)


def note_start(checkpoint: str | os.PathLike[str] | None) -> float:
    """Name the edits since the checkpoint that a Trainer resumes, if any. Call it on rank 0.

    Returns:
        The longest gap between steps that the checkpoint records.
    """
    source_checksums()  # The files may have been edited by the time of the first save.
    if checkpoint is None:
        return 0.0
    facts = read_object(Path(checkpoint, _AUTHOR))
    note_resume(Path(checkpoint), facts, modification_time(Path(checkpoint, _AUTHOR)))
    return recorded_gap(facts)


def check_owner(output_dir: Path, only_loads: bool = False) -> None:
    """Refuse a directory whose newest checkpoint is another run's. Collective."""
    refusal = ""
    if hvd.rank() == 0:
        # The Trainer numbers by step, so a run that has started over has the lower numbers.
        marks = [x for folder in _checkpoints(output_dir) if (x := folder / _AUTHOR).exists()]
        if marks:
            newest = max(marks, key=lambda mark: mark.stat().st_mtime)
            author, this = Author.from_facts(read_object(newest)), current_author()
            if may_continue(output_dir, author, this) or (only_loads and may_load(author, this)):
                if only_loads and (author.run, author.run_id) != (this.run, this.run_id):
                    log.warning("continuing from %s, which was saved by %s", newest.parent, author)
            else:
                refusal = describe_refusal(output_dir, author, this)
    refusal = hvd.broadcast_object(refusal)
    if refusal:
        raise CheckpointError(refusal)


def _checkpoints(output_dir: Path) -> list[Path]:
    """Return a Trainer's checkpoints, from the highest step to the lowest."""
    numbered = {
        int(number): folder
        for folder in output_dir.glob("checkpoint-*")
        if (number := folder.name.rpartition("-")[2]).isdigit()
    }
    return [folder for _, folder in sorted(numbered.items(), reverse=True)]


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
