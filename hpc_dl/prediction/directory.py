"""The directory of ``predict(to=...)``: its continuation, and its completion by one rename.

docs/contributing/formats.md describes the files.
"""

import json
import logging
import os
import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa

from hpc_dl.checkpoint.format.files import (
    exists,
    make_folder,
    on_disk,
    read_file,
    remove_file,
    remove_folder,
    rename_folder,
    write_durably,
)
from hpc_dl.checkpoint.state import origin
from hpc_dl.checkpoint.storage.lock import Lock
from hpc_dl.cluster.launcher_env import real_path, scheduled_job
from hpc_dl.core.file_events import unwatched_files
from hpc_dl.core.files import PART, sync_folder
from hpc_dl.core.json_lines import parse_object
from hpc_dl.errors import CheckpointError, OptionError
from hpc_dl.prediction import journal, tables
from hpc_dl.prediction.batches import Indexed
from hpc_dl.prediction.journal import Piece
from hpc_dl.prediction.outputs import Outputs, name_of
from hpc_dl.prediction.team import Team
from hpc_dl.runs import admission, experiment, resuming
from hpc_dl.runs.run_files import RESUMES, SAVED

log = logging.getLogger("hpc_dl")

FORMAT = 1
#: Readers of Parquet directories skip the names that begin with an underscore.
MANIFEST = "_hpc_dl_prediction.json"
#: The suffix of the work directory, and its subdirectory that becomes the result.
WORK = ".partial"
RESULT = "result"
_JOURNAL = re.compile(rf"(\d+)-(\d+){re.escape(journal.SUFFIX)}")
_PARQUET = re.compile(r"batches-(\d+)-(\d+)\.parquet")


class _Found(NamedTuple):
    """The state in which rank 0 has found the directory."""

    manifest: dict[str, Any]
    """The manifest of the earlier starts; at most their number if none of their batches counts."""
    names: list[str]
    """The journals and Parquet files, in the order of their batches."""
    is_complete: bool
    lock: str
    """The token of the lock."""


class Directory:
    """The stored batches of a prediction. Its methods are collective, unless they say otherwise.

    Args:
        to: The directory of the result.
        source: The batches.
        verify: Whether to compare the values of a stored batch with those of this start.
        may_change: See `hpc_dl.runs.admission.accepted_patterns`.
    """

    def __init__(
        self, to: str | os.PathLike[str], source: Indexed, verify: bool, may_change: Iterable[str]
    ):
        # The script may change its working directory, and a link may lead to another file system.
        self.path = Path(real_path(Path(to)))
        if not self.path.name:
            raise OptionError(f"predict(to={os.fspath(to)!r}): name a new directory")
        self._work = self.path.with_name(self.path.name + WORK)
        self._batches = source.batches
        self._layout = {**source.layout, "batches": source.batches}
        self._verify = verify
        self._may_change = admission.accepted_patterns(may_change)
        self._harmless = list(may_change)
        """Unlike ``HPC_DL_MAY_CHANGE``, the argument says that a setting affects no output."""
        self._lock: Lock | None = None
        self._verdict = admission.Admission(experiment.Decision(), "", {})
        self._found = _Found({}, [], False, "")
        self._pieces: list[Piece] = []
        self._has_noted_progress = False

    # --- opening ----------------------------------------------------------------------

    def open(self, team: Team, seed: int) -> None:
        """Lock the directory, and find the batches that earlier starts have stored.

        Args:
            seed: The seed of a new prediction. A continuation keeps its own.

        Raises:
            CheckpointError: It is in use, cannot be written, or belongs to another prediction.
        """
        self._team = team
        self._found = team.on_first("open", self._inspect)
        if team.rank == 0:
            resuming.report(RESUMES)
        self.seed: int = self._found.manifest.get("seed", seed)
        self._start: int = self._found.manifest.get("starts", 0) + 1
        self.writer = journal.JournalWriter(self._work, self._start)
        self._pieces = []
        if self._found.names:
            own = team.on_all("scan", self._scan)
            for piece in sorted(x for pieces in team.allgather("stored", own) for x in pieces):
                if not self._pieces or piece.first >= self._pieces[-1].stop:
                    self._pieces.append(piece)
        if self._found.is_complete and self.missing:
            raise CheckpointError(
                f"{self.path} has lost the file with batch {self.missing[0].start}; remove the "
                "directory to predict again"
            )

    def _inspect(self) -> _Found:
        """Lock the work directory unless the result is complete, and judge this start."""
        if not exists(self.path / MANIFEST):
            self._check_vacant()
        if exists(self._work) or not exists(self.path / MANIFEST):
            self._lock_work()
        is_complete = exists(self.path / MANIFEST)
        folder = self.path if is_complete else self._work / RESULT
        names = _list_pieces(folder) if is_complete else _list_pieces(self._work, folder)
        manifest = _read_manifest(folder / MANIFEST) if names or is_complete else {}
        where = self.path if is_complete else self._work
        self._verdict = admission.judge(
            where, manifest.get("facts"), self._may_change, is_finished=is_complete
        )
        decision, refusal, facts = self._verdict
        # A start that the Checkpointer has admitted must not fail at the end of its training.
        if refusal and not origin.is_continued(manifest.get("checkpoint")):
            script = experiment.Experiment.from_facts(facts)
            edited = [x for x in script.files if Path(x).name == script.script]  # by that advice
            names = list(dict.fromkeys([*decision.refused, *edited]))
            raise _refusal(
                where,
                f"differs in {', '.join(decision.refused)}",
                f"keep its batches, pass may_change={json.dumps(names)} to predict()",
            )
        if manifest and (changes := self._changes(manifest)):
            log.warning("replacing %s, which differs in %s", where, ", ".join(changes))
            self._verdict = admission.Admission(experiment.Decision(), "", facts)
            return _Found({"starts": manifest["starts"]}, [], False, self._lock_work())
        if manifest and manifest["layout"] != self._layout:
            old, new = (_describe(x) for x in (manifest["layout"], self._layout))
            raise _refusal(where, f"had {old}, whereas this one has {new}")
        token = "" if self._lock is None else self._lock.owner.token
        return _Found(manifest, names, is_complete, token)

    def _changes(self, manifest: dict[str, Any]) -> list[str]:
        """Return the differences that may affect the outputs, whatever one batch shows."""
        decision, _, facts = self._verdict
        changes = decision._replace(may_change=self._harmless).refused
        if decision.start is experiment.Relation.RESTART:
            # Only files can have been edited. An argument with the time would differ in each start.
            changes = [name for name in changes if name in facts[experiment.SOURCES_KEY]]
        if origin.current() not in (None, manifest.get("checkpoint")):
            changes.append("the checkpoint")
        return changes

    def _check_vacant(self) -> None:
        if exists(self.path) and (not self.path.is_dir() or _list(self.path)):
            raise CheckpointError(
                f"predict(to=...): {self.path} exists, and is not the result of a prediction; name "
                "a new directory"
            )
        if os.path.ismount(self.path) or self.path == Path(real_path(os.curdir)):
            raise CheckpointError(
                f"predict(to=...): the result would replace {self.path}, which is a mount point or "
                "the working directory; name a new directory within it"
            )

    def _lock_work(self) -> str:
        """Lock the work directory unless it is the user's, and return the lock's token."""
        if self._lock is None:
            names = _list(self._work)
            if names and not any(re.fullmatch(r"lock(\.\d+|-[0-9a-f]{16})", x) for x in names):
                raise CheckpointError(
                    f"predict(to=...) works in {self._work}, which holds other files; move it "
                    "away, or name another directory"
                )
            # In an elastic job, the lock may be that of a lost rank.
            self._lock = Lock(self._work, *scheduled_job(), lost=self._found.lock)
        return self._lock.owner.token

    def _scan(self) -> list[Piece]:
        """Return this rank's part of the stored pieces."""
        names = self._found.names
        pieces = []
        for position in range(self._team.rank, len(names), self._team.size):
            name = names[position]
            if match := _PARQUET.fullmatch(name):
                rows, schema = self._read_parquet(tables.describe_parquet, name)
                pieces.append(Piece(int(match[1]), int(match[2]) + 1, rows, name, schema))
                continue
            # A rank that was cut off from its job may have gone on writing into the next piece.
            limit = _first(names[position + 1]) if position + 1 < len(names) else self._batches
            if (piece := journal.scan(self._work / name, _first(name), limit)) is not None:
                pieces.append(piece)
            else:
                remove_file(self._work / name)
        return pieces

    def _read_parquet(self, read: Callable[[Path], Any], name: str) -> Any:
        path = (self.path if self._found.is_complete else self._work / RESULT) / name
        try:
            return on_disk("read", path, partial(read, path))
        except pa.ArrowInvalid as error:
            lost = path.parent if self._found.is_complete else path
            raise CheckpointError(
                f"{path} is damaged ({error}); remove {lost}, and run the same command again"
            ) from error

    @property
    def missing(self) -> list[range]:
        """The batches that no earlier start has stored. Local."""
        stops = [0, *(x.stop for x in self._pieces)]
        firsts = [*(x.first for x in self._pieces), self._batches]
        return [range(a, b) for a, b in zip(stops, firsts, strict=True) if a < b]

    @property
    def stored_batch(self) -> int | None:
        """The batch that a continuation recomputes, or None for a new prediction. Local."""
        return self._pieces[0].first if self._pieces else None

    # --- the first batch --------------------------------------------------------------

    def begin(self, first: Outputs, computed: Outputs | None) -> None:
        """Compare this start with the earlier ones, and record it.

        Args:
            first: Shows the structure of the outputs.
            computed: On one rank, the outputs of the first batch that it has computed.

        Raises:
            CheckpointError: The outputs differ from the stored ones.
        """
        tables.check_names(first)
        kinds = {name_of(path): str(kind) for path, kind in first.kinds.items()}
        self._team.on_all("verify", partial(self._compare, kinds, computed))
        self._team.on_first("admit", partial(self._admit, kinds))

    def _compare(self, kinds: dict[str, str], computed: Outputs | None) -> None:
        if computed is None:
            return
        if not self._pieces:
            tables.to_table([computed])  # It may refuse the outputs.
            return
        where = self.path if self._found.is_complete else self._work
        stored = self._found.manifest["outputs"]
        for name in {**kinds, **stored}:
            old, new = (x.get(name, "missing") for x in (stored, kinds))
            if old != new:
                raise _refusal(where, f"has other outputs: {name} was {old}, and is now {new}")
        if not self._verify:
            return
        piece = self._pieces[0]
        if _PARQUET.fullmatch(piece.name):
            table = self._read_parquet(tables.read_parquet_start, piece.name)
        else:
            table = next(journal.read_tables(self._work / piece.name, piece))
        if difference := tables.find_difference(table, computed):
            raise _refusal(
                where,
                f"has other results: in batch {piece.first}, {difference}. The weights or the data "
                "have changed, or the model is not in eval() mode",
                "keep its batches, as for a function that samples, pass verify=False",
            )

    def _admit(self, kinds: dict[str, str]) -> None:
        decision, _, facts = self._verdict
        if self._found.is_complete:
            admission.report_changes(self.path, decision)
            log.info("%s is already complete", self.path)
            return
        if not self._found.names:
            self._remove_outdated()
        admission.admit(self._work, decision, facts)
        manifest = {
            "format": FORMAT,
            "layout": self._layout,
            "seed": self.seed,
            "starts": self._start,
            "outputs": kinds,
            "checkpoint": origin.current(),
            "facts": facts,
        }
        make_folder(self._work / RESULT)
        write_durably(self._work / RESULT / MANIFEST, [json.dumps(manifest).encode(), b"\n"])
        if self._pieces:
            stored = self._batches - sum(map(len, self.missing))
            log.info("continuing %s after %d of %d batches", self.path, stored, self._batches)

    def _remove_outdated(self) -> None:
        """Remove the batches of earlier starts, while their manifest still describes them."""
        if exists(self.path / MANIFEST):
            remove_folder(self._work / RESULT)
            rename_folder(self.path, self._work / RESULT)
        for folder in (self._work, self._work / RESULT):
            for name in _list(folder):
                if _JOURNAL.fullmatch(name) or _PARQUET.fullmatch(name):
                    remove_file(folder / name)

    def note_progress(self) -> None:
        """Tell the launcher or supervisor, on rank 0, that a restart would get further. Local."""
        if self._team.rank or self._has_noted_progress:
            return
        self._has_noted_progress = True
        resuming.report(SAVED)

    # --- completion -------------------------------------------------------------------

    def complete(self, between_files: Callable[[], None]) -> None:
        """Convert the journals to Parquet, and rename the result.

        Args:
            between_files: A collective call that may stop the job.
        """
        team = self._team
        if not self._found.is_complete:
            team.on_all("flush", self.writer.flush)
            written = team.allgather("written", self.writer.pieces)
            pieces = sorted([*self._pieces, *(x for own in written for x in own)])
            assert all(a.stop == b.first for a, b in pairwise(pieces)), pieces
            schema = tables.common_schema(x.schema for x in pieces)
            indices = accumulate((x.rows for x in pieces), initial=0)
            work = [x for x in zip(pieces, indices, strict=False) if _JOURNAL.fullmatch(x[0].name)]
            for begin in range(0, len(work), team.size):
                if begin:
                    between_files()
                own = work[begin + team.rank : begin + team.rank + 1]
                team.on_all("convert", partial(self._convert, own, schema))
                self.note_progress()
        team.on_first("rename", self._publish)

    def _convert(self, work: Sequence[tuple[Piece, int]], schema: pa.Schema) -> None:
        for piece, index in work:
            source = self._work / piece.name
            target = (
                self._work / RESULT / f"batches-{piece.first:012d}-{piece.stop - 1:012d}.parquet"
            )
            on_disk(
                "write", target, partial(_journal_to_parquet, source, piece, schema, index, target)
            )
            remove_file(source)

    def _publish(self) -> None:
        if self._lock is None:
            return
        if not self._found.is_complete:
            self._lock.check()
            rename_folder(self._work / RESULT, self.path)
            if exists(self._work / RESULT):
                raise CheckpointError(
                    f"{self.path} has appeared during the prediction; move it away, and run the "
                    "same command again"
                )
        self.release()
        for name in _list(
            self._work
        ):  # The lock goes last, because it marks the directory as ours.
            if not name.startswith("lock") and not (self._work / name).is_dir():
                remove_file(self._work / name)
        remove_folder(self._work)

    @unwatched_files()
    def release(self) -> None:
        """Release the lock. Local."""
        if self._lock is not None:
            self._lock.release()
            self._lock = None


def _journal_to_parquet(
    source: Path, piece: Piece, schema: pa.Schema, index: int, target: Path
) -> None:
    # An incomplete file must not lie in the result, where readers would find it.
    temporary = source.with_name(source.name + PART)
    tables.write_parquet(temporary, journal.read_tables(source, piece), schema, index)
    with open(temporary, "r+b") as file:
        os.fsync(file.fileno())
    os.rename(temporary, target)
    sync_folder(target.parent)


def _list(folder: Path) -> list[str]:
    return on_disk("read", folder, partial(os.listdir, folder)) if exists(folder) else []


def _first(name: str) -> int:
    match = _JOURNAL.fullmatch(name) or _PARQUET.fullmatch(name)
    assert match is not None
    return int(match[1])


def _list_pieces(*folders: Path) -> list[str]:
    """Return one file for each first batch: the Parquet file, or else the newest journal."""
    names = [name for folder in folders for name in _list(folder)]
    journals = sorted((int(x[2]), x[0]) for x in map(_JOURNAL.fullmatch, names) if x)
    preferred_last = [name for _, name in journals] + list(filter(_PARQUET.fullmatch, names))
    by_first = {_first(name): name for name in preferred_last}
    return [by_first[first] for first in sorted(by_first)]


def _read_manifest(path: Path) -> dict[str, Any]:
    problem = "is missing or damaged"
    with suppress(FileNotFoundError, ValueError, TypeError, KeyError):
        manifest = parse_object(read_file(path))
        kinds = {"layout": dict, "seed": int, "starts": int, "outputs": dict, "facts": dict}
        if manifest["format"] > FORMAT:
            problem = "was written by a newer version of hpc_dl"
        elif all(isinstance(manifest[key], kind) for key, kind in kinds.items()):
            return manifest
    raise CheckpointError(f"{path} {problem}; pass another directory as to=")


def _describe(layout: dict[str, Any]) -> str:
    return ", ".join(f"{name}={value}" for name, value in layout.items())


def _refusal(path: Path, how: str, alternative: str = "") -> CheckpointError:
    return CheckpointError(
        f"{path} holds another prediction, which {how}.\n"
        "- To predict from the start, pass another directory as to=, or remove this one."
        + (f"\n- To {alternative}" if alternative else "")
    )
