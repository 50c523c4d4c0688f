"""Open the folder of a run's checkpoints with all ranks, of which the first one locks it."""

import os
import socket
import time
from pathlib import Path
from typing import Any

from hpc_dl.checkpoint.coordination import ranks_of
from hpc_dl.checkpoint.levels.nodes import open_level
from hpc_dl.checkpoint.lock import Lock
from hpc_dl.checkpoint.manifest import facts
from hpc_dl.checkpoint.planner import Planner
from hpc_dl.checkpoint.store import Store
from hpc_dl.checkpoint.writer import Destination
from hpc_dl.comm import Communicator
from hpc_dl.core.launcher_env import find_deadline, scheduled_job


class RunFolder:
    """The folder, which may be opened again by the ranks that are left, or with new ones."""

    def __init__(
        self,
        root: str | os.PathLike[str],
        node_local: str | os.PathLike[str] | None,
        redundancy: str | None,
    ):
        """Remember the options of ``Checkpointer``."""
        self.root, self._redundancy = Path(root), redundancy
        self.lock: Lock | None = None
        """That of this process, which the first rank has."""
        self.hosts: list[str] = []
        self.deadline: float | None = None
        """When the job will be ended, in seconds since 1970."""
        self._node_local, self._owner = node_local, ""
        # This asks git. When the folder is opened again, all ranks would wait for that.
        self._facts = facts()

    def open(self, comm: Communicator, redundant: bool = True) -> Destination:
        """Open it with all ranks of ``comm``, which all call this.

        Args:
            redundant: False: nodes keep no copies of each other's files, whatever the option.

        Raises:
            OptionError: an unknown redundancy, or too few nodes for it.
            MissingComponentError: ``redundancy`` needs a library.
            CheckpointError: on all ranks: it cannot be written, or another job uses it.
        """
        ranks = ranks_of(comm)

        def lock() -> tuple[str, str, float | None]:
            if ranks.rank == 0 and self.lock is None:
                # If a rank of this job has locked it, that one is lost.
                self.lock = Lock(self.root, *scheduled_job(), lost=self._owner)
            if ranks.rank == 0 and self.deadline is None:
                self.deadline = find_deadline(time.time())
            token = "" if self.lock is None else self.lock.owner.token
            return socket.gethostname(), token, self.deadline

        def merge(found: list[Any]) -> Any:
            return sorted({host for host, _, _ in found}), *found[0][1:]

        what = f"opening {self.root}"
        self.hosts, self._owner, self.deadline = ranks.run_on_all_ranks(what, lock, merge)
        store = Store(self.root, self.lock)
        redundancy = self._redundancy if redundant else None
        level = open_level(self._node_local, redundancy, store, ranks)
        return Destination(store, ranks, self._facts | {"hosts": self.hosts}, level, Planner())
