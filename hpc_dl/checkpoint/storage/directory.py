"""A run's checkpoint directory: its lock, its owner, and the facts that its manifests record."""

import errno
import logging
import os
import socket
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

from hpc_dl.checkpoint.format.manifest import facts
from hpc_dl.checkpoint.node_local.nodes import open_level
from hpc_dl.checkpoint.ranks.coordination import ranks_of
from hpc_dl.checkpoint.saving.planner import Planner
from hpc_dl.checkpoint.saving.save import Destination
from hpc_dl.checkpoint.scheduling.save_scheduler import GAP_KEY, recorded_gap
from hpc_dl.checkpoint.state.model_metadata import MODELS_KEY, PARAMETERS_KEY, SETTINGS_KEY
from hpc_dl.checkpoint.storage.lock import Lock
from hpc_dl.checkpoint.storage.ownership import AUTHOR_KEYS, Origin, check_owner, owner_facts
from hpc_dl.checkpoint.store import Store
from hpc_dl.comm import Communicator
from hpc_dl.core.launcher_env import find_deadline, scheduled_job
from hpc_dl.errors import CheckpointError
from hpc_dl.observe import edits

log = logging.getLogger("hpc_dl.checkpoint")


class Inherited(NamedTuple):
    """The consequences of the newest checkpoint that a job has found in its directory."""

    refusal: str = ""
    """The error for any save, if the checkpoints are another run's or are read-only."""
    step: int | None = None
    foreign_result: str = ""
    """The error for ending at that step, which would make another run's result this one's."""
    longest_gap: float = 0.0
    """The `SaveScheduler.longest_gap` of the earlier starts."""


class CheckpointDirectory:
    """A run's checkpoint directory, which rank 0 locks; it is reopened when the ranks change."""

    def __init__(
        self,
        root: str | os.PathLike[str],
        node_local: str | os.PathLike[str] | None,
        redundancy: str | None,
    ):
        self.root, self._redundancy = Path(root), redundancy
        self.lock: Lock | None = None
        """The directory's lock, on rank 0."""
        self.hosts: list[str] = []
        self.deadline: float | None = None
        """The job's time limit, as a Unix time."""
        self._node_local = node_local
        self._owner = ""
        self._read_only = ""
        """The reason why this job cannot write to the directory, which it then does not lock."""
        # This runs git, so do it once: all ranks would wait for it at every reopening.
        self._facts = facts()
        self._provenance: dict[str, Any] = {}
        self._owner_facts: dict[str, Any] = {}
        self.inherited = Inherited()
        self.origin: Origin | None = None
        """The checkpoint that was loaded last, until training continues."""
        self.models: dict[str, Any] = {}
        """The configurations of the tracked models, which `track` may add after the opening."""
        self._facts[MODELS_KEY] = self.models
        self.parameters: dict[str, dict[str, bool]] = {}
        """The parameters of the tracked torch modules, with which an export names an average."""
        self._facts[PARAMETERS_KEY] = self.parameters
        self.settings: dict[str, Any] = {}
        """The script's optimizer options and batch sizes, with which a resumed run compares."""
        self._facts[SETTINGS_KEY] = self.settings

    def open(self, comm: Communicator, redundant: bool = True) -> Destination:
        """Open the directory. Collective: every rank of ``comm`` must call it.

        Args:
            redundant: If False, ignore the ``redundancy`` option.

        Raises:
            OptionError: The redundancy scheme is unknown or needs more nodes.
            MissingComponentError: The scheme needs a library that is not installed.
            CheckpointError: The directory cannot be created or is in use. Raised on every rank.
        """
        ranks = ranks_of(comm)

        def lock() -> tuple[str, str, float | None, str]:
            if ranks.rank == 0 and not self.hosts:
                self._read_only = _why_read_only(self.root)
            if ranks.rank == 0 and self.lock is None and not self._read_only:
                # If another rank of this job holds the lock, that rank has failed.
                self.lock = Lock(self.root, *scheduled_job(), lost=self._owner)
            if ranks.rank == 0 and self.deadline is None:
                self.deadline = find_deadline(time.time())
            token = "" if self.lock is None else self.lock.owner.token
            return socket.gethostname(), token, self.deadline, self._read_only

        def merge(found: list[Any]) -> Any:
            # After a membership change, the job may have saved here, and need not look again.
            inherited = Inherited(self.inherited.refusal) if self.hosts else self._inspect()
            hosts = sorted({host for host, *_ in found})
            return hosts, *found[0][1:], list(inherited), owner_facts()

        opened = ranks.run_on_all_ranks(f"opening {self.root}", lock, merge)
        self.hosts, self._owner, self.deadline, self._read_only, inherited, owner = opened
        self.inherited = Inherited(*inherited)
        self._owner_facts = owner
        store = Store(self.root, self.lock)
        redundancy = self._redundancy if redundant else None
        # A restore from the nodes may have to write to the directory.
        level = None if self._read_only else open_level(self._node_local, redundancy, store, ranks)
        self._provenance = self._facts | owner | {"hosts": self.hosts, GAP_KEY: 0}
        return Destination(store, ranks, self._provenance, level, Planner())

    def _inspect(self) -> Inherited:
        entries = Store(self.root).entries()
        read_only = ""
        if self._read_only:
            problem = f"cannot write to {self.root} ({self._read_only})"
            log.warning("%s, so its checkpoints can be restored, but none can be saved", problem)
            read_only = f"{problem}; to train, copy it to a directory that you may write to"
        if not entries:
            return Inherited(read_only)
        newest, saved = entries[0], entries[0].manifest.facts
        refusal = check_owner(self.root, newest)
        foreign_result = edits.describe_foreign_result(self.root, saved, newest.manifest.created)
        return Inherited(read_only or refusal, newest.step, foreign_result, recorded_gap(saved))

    def record_origin(self, step: int) -> None:
        """Let the next manifest name the run and the files that have trained ``step``."""
        if self.origin is not None and not self.origin.is_origin_of(step):
            self.origin = None
        author = self._facts | self._owner_facts if self.origin is None else self.origin.facts
        for key in AUTHOR_KEYS:
            if key in author:
                self._provenance[key] = author[key]
            else:
                self._provenance.pop(key, None)

    def record_gap(self, seconds: float) -> None:
        """Set the longest gap between steps that the next manifest records."""
        self._provenance[GAP_KEY] = round(seconds)

    def check_writable(self) -> None:
        """Raise a `CheckpointError` if the checkpoints may only be read."""
        if self.inherited.refusal:
            raise CheckpointError(self.inherited.refusal)


def _why_read_only(root: Path) -> str:
    """Return why this user cannot write to an existing directory, or "".

    It tries, because ``os.access`` can be wrong on network file systems.
    """
    try:
        tempfile.TemporaryFile(dir=root).close()
    except OSError as error:
        if error.errno in (errno.EACCES, errno.EPERM, errno.EROFS):  # The lock reports the others.
            return os.strerror(error.errno)
    return ""
