"""Keep the checkpoints that Lightning finds by itself from passing between runs.

In a Slurm job, Lightning loads the highest ``hpc_ckpt_N.ckpt`` in its ``default_root_dir``, which
is usually the working directory of many runs. So a hidden file beside each one names its run, and a
run is shown only those that it may continue. Every checkpoint also names its run inside, which is
checked when it is loaded.
"""

import json
import logging
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

from hpc_dl.core.files import replace_file
from hpc_dl.core.launcher_env import STARTED_BEFORE
from hpc_dl.core.retries import retry
from hpc_dl.core.run_identity import (
    Author,
    current_author,
    describe_refusal,
    is_own,
    may_continue,
    read_object,
)
from hpc_dl.errors import CheckpointError
from hpc_dl.observe.edits import SOURCES_KEY, modification_time, note_resume
from hpc_dl.observe.sources import source_checksums

log = logging.getLogger("hpc_dl")

#: The entry of a checkpoint that holds its `Author`.
KEY = "hpc_dl_run"
_CHECKPOINT = re.compile(r"hpc_ckpt_(\d+)\.ckpt")
this_run = cache(current_author)


def owner_facts(is_rank_0: bool) -> dict[str, object]:
    """Return the entry `KEY` of a new checkpoint. Only rank 0 reads the script's files for it."""
    return {**this_run().facts(), SOURCES_KEY: source_checksums() if is_rank_0 else {}}


def reserve(folder: Path) -> Path:
    """Return the path for a new requeue checkpoint, and mark it as this run's."""
    retry(lambda: folder.mkdir(parents=True, exist_ok=True), folder)
    number = max(_find(folder), default=0)
    while True:
        number += 1
        mark = _mark(folder, number)
        # The jobs of a sweep reach their time limits together.
        with suppress(FileExistsError):
            retry(lambda: mark.touch(exist_ok=False), mark)  # noqa: B023
            break
    retry(lambda: replace_file(mark, [json.dumps(this_run().facts()).encode()]), mark)
    return folder / f"hpc_ckpt_{number}.ckpt"


def newest(folder: Path) -> Path | None:
    """Return the requeue checkpoint to load: this run's own, if it has one."""
    ranked = [
        (author is not None and is_own(author, this_run()), author is not None, number, path)
        for number, (path, author) in _find(folder).items()
        if not _is_closed(path) and (author is None or may_continue(path, author, this_run()))
    ]
    return max(ranked)[-1] if ranked else None


def retire(folder: Path, with_unmarked: bool) -> None:
    """Rename the requeue checkpoints that this run would load, and leave those of other runs."""
    for number, (path, author) in _find(folder).items():
        if _is_closed(path):
            continue
        if author is None:
            should_retire = with_unmarked
        else:
            should_retire = may_continue(path, author, this_run())
        if should_retire:
            with suppress(FileNotFoundError):
                path.replace(folder / f"used_requeue_{number}.ckpt")
            _mark(folder, number).unlink(missing_ok=True)


def check(path: str, checkpoint: Mapping[str, Any], is_named: bool, is_rank_0: bool) -> None:
    """Check a checkpoint that Lightning has read, and log whose it is unless it is this run's.

    Args:
        path: Its file.
        checkpoint: Its contents.
        is_named: Whether the script has named the file, rather than let Lightning find one.
        is_rank_0: Whether this rank logs.

    Raises:
        CheckpointError: Lightning has found a checkpoint of another run.
    """
    this, is_marked = this_run(), isinstance(checkpoint.get(KEY), dict)
    author = Author.from_facts(checkpoint[KEY] if is_marked else {})
    if is_marked:
        is_allowed = is_named or may_continue(Path(path), author, this)
    elif _CHECKPOINT.fullmatch(os.path.basename(path)) and not is_named:
        # A run of an earlier release, whose ID is a path, did not mark its requeue checkpoints.
        may_be_own = os.path.isabs(this.run_id) and STARTED_BEFORE in os.environ
        is_allowed = may_be_own or may_continue(Path(path), author, this)
    else:
        return
    if not is_allowed:
        raise CheckpointError(describe_refusal(Path(path), author, this))
    if is_rank_0 and (author.run, author.run_id) != (this.run, this.run_id):
        log.warning("continuing from %s, which was saved by %s", path, author)
    if is_rank_0 and is_marked and not is_named:
        note_resume(Path(path), checkpoint[KEY], modification_time(Path(path)))


def _find(folder: Path) -> dict[int, tuple[Path, Author | None]]:
    """Return the requeue checkpoints by number, each with its run if it is marked."""
    found: dict[int, tuple[Path, Author | None]] = {}
    with suppress(FileNotFoundError, NotADirectoryError):
        for name in retry(lambda: os.listdir(folder), folder):
            if match := _CHECKPOINT.fullmatch(name):
                facts = read_object(_mark(folder, int(match[1])))
                found[int(match[1])] = folder / name, Author.from_facts(facts) if facts else None
    return found


def _is_closed(path: Path) -> bool:
    """Return whether a checkpoint is the private file of another user, as its mark then is."""
    with suppress(OSError):
        return not os.access(path, os.R_OK) and path.stat().st_uid != os.geteuid()
    return False


def _mark(folder: Path, number: int) -> Path:
    # Lightning takes every file with "hpc_ckpt_" in its name for a checkpoint.
    return folder / f".hpc_dl-requeue-{number}.json"
