"""Save on the nodes' own disks first, then copy the checkpoint to the folder that all ranks see."""

import json
import logging
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from hpc_dl.checkpoint.coordination import Ranks, RanksOverMessages
from hpc_dl.checkpoint.divergence import earliest_divergence
from hpc_dl.checkpoint.files import pieces_of, write_durably
from hpc_dl.checkpoint.levels.nodes import Level
from hpc_dl.checkpoint.levels.rebuild import write_parity
from hpc_dl.checkpoint.levels.redundancy import LAYOUT_KEY, Layout
from hpc_dl.checkpoint.manifest import DIVERGED_KEY, FileRecord, Manifest
from hpc_dl.checkpoint.planner import Planner
from hpc_dl.checkpoint.save import Saved, divide_state, read_back, save, write_checkpoint
from hpc_dl.checkpoint.store import Store
from hpc_dl.checkpoint.tree import Flat
from hpc_dl.errors import CheckpointError
from hpc_dl.observe.divergence import Divergence

log = logging.getLogger("hpc_dl.checkpoint")

#: Steps whose checkpoints are kept on the nodes, besides the one that is being written.
KEEP = 1


def save_on_nodes_first(
    step: int,
    state: Callable[[], Flat],
    store: Store,
    ranks: Ranks,
    facts: Mapping[str, Any],
    level: Level,
    planner: Planner | None = None,
) -> Saved:
    """Write one checkpoint to ``level``, then copy it to ``store``; otherwise like `save`.

    If the nodes have no room it goes to ``store`` only, with a warning.

    Raises:
        CheckpointError: on all ranks: it is not in ``store``. It may be on the nodes.
    """
    attempt = next(level.attempts)
    try:
        own, manifest = _save_on_nodes(step, attempt, state, ranks, facts, level, planner)
    except CheckpointError as error:
        if ranks.rank == 0:
            log.warning("%s. Step %d goes to %s only", error, step, store.root)
        return save(step, state, store, ranks, facts, attempt, planner)
    return _copy_to_shared(step, attempt, own, manifest, store, ranks, level)


def _save_on_nodes(
    step: int,
    attempt: int,
    state: Callable[[], Flat],
    ranks: Ranks,
    facts: Mapping[str, Any],
    level: Level,
    planner: Planner | None,
) -> tuple[FileRecord, Manifest | None]:
    """Return this rank's file and, only on the node leaders, the manifest."""
    leads = level.nodes.leads(ranks.rank)
    folder = level.store.folder(step, attempt)

    def begin() -> None:
        if leads:
            level.store.begin(step, attempt)

    layout = Layout(level.nodes.ranks, level.sets, level.lost)
    own: list[FileRecord] = []
    texts, manifests = [""], list[Manifest]()

    def write() -> FileRecord:
        record = share.write(folder, ranks)
        assert isinstance(record, FileRecord)
        own.append(record)
        return record

    def to_leaders(what: str, call: Callable[[], Any], encode: Callable[[list[Any]], str]) -> str:
        """Gather results on rank 0; only the node leaders receive their O(n) encoding."""
        ranks.run_on_all_ranks(what, call, lambda found: texts.append(encode(found)))
        return ranks.multicast(texts[-1], leads)

    def add_parity() -> FileRecord | None:
        if not leads or not level.sets:
            return None
        assert isinstance(ranks, RanksOverMessages)
        leaders = [members[0] for members in level.nodes.ranks]
        return write_parity(folder, files, layout, leaders, ranks)

    def describe(parity: list[Any]) -> str:
        written = [FileRecord(*record) for record in parity if record is not None]
        with_layout = {**facts, LAYOUT_KEY: layout._replace(parity=written)._asdict()}
        return share.manifest(step, files, with_layout).encode().decode()

    def commit() -> None:
        if leads:
            manifests.append(Manifest.decode(text.encode()))
            level.store.commit(folder, manifests[0])

    try:
        ranks.run_and_reduce(f"beginning step {step} on the nodes", begin)
        share, _ = divide_state(state, ranks, planner=planner)
        listed = to_leaders(f"saving step {step} on the nodes", write, json.dumps)
        files = [FileRecord(*record) for record in json.loads(listed or "[]")]
        text = to_leaders(f"protecting step {step}", add_parity, describe)
        ranks.run_and_reduce(f"completing step {step} on the nodes", commit)
    except CheckpointError:
        if leads:
            level.store.discard(folder)
        raise
    return own[0], next(iter(manifests), None)


def _copy_to_shared(
    step: int,
    attempt: int,
    own: FileRecord,
    manifest: Manifest | None,
    store: Store,
    ranks: Ranks,
    level: Level,
) -> Saved:
    """Copy a checkpoint from the nodes to the folder that all ranks see."""
    source = level.store.folder(step, attempt) / own.name

    def prune() -> None:
        if level.nodes.leads(ranks.rank):
            level.store.prune(KEEP)

    def copy() -> FileRecord:
        written = write_durably(folder / own.name, pieces_of(source))
        if written != own[1:]:
            raise CheckpointError(f"{source} is not what was written a moment ago: the disk fails")
        return own

    def describe(*_: object) -> Manifest:
        assert manifest is not None  # Rank 0 leads its node.
        return manifest

    what = f"copying step {step} from the nodes"
    folder = Path(ranks.run_on_all_ranks(what, prune, lambda _: str(store.begin(step, attempt))))
    return write_checkpoint(step, folder, store, ranks, copy, describe)


class Retention(NamedTuple):
    """Which checkpoints are kept."""

    newest: int | None
    """Those of so many steps; None: of all."""
    every: int | None
    """Those of multiples of so many steps are never removed."""


class Destination(NamedTuple):
    """Where some ranks write together."""

    store: Store
    """The folder that all of them see."""
    ranks: Ranks
    facts: Mapping[str, Any]
    """What manifests say of the run."""
    level: Level | None = None
    """The nodes' own disks, which are written first."""
    planner: Planner | None = None
    """Keeps the plan from one save to the next."""

    def save(
        self, step: int, state: Callable[[], Flat], divergence: Divergence | None = None
    ) -> Saved:
        """Write one checkpoint, marked as diverged if any rank passes a ``divergence``.

        Collective: every rank must call it.
        """
        found = self.ranks.run_and_reduce(
            f"checking step {step}", lambda: divergence, lambda *both: earliest_divergence(both)
        )
        agreed = None if found is None else Divergence(*found)
        facts = self.facts if agreed is None else {**self.facts, DIVERGED_KEY: agreed._asdict()}
        if self.level is None:
            saved = save(step, state, self.store, self.ranks, facts, planner=self.planner)
        else:
            saved = save_on_nodes_first(
                step, state, self.store, self.ranks, facts, self.level, self.planner
            )
        return saved._replace(divergence=agreed)

    def remove_old(self, saved: Saved, retention: Retention) -> None:
        """Remove old checkpoints once the new one has been read back."""
        newest, every = retention
        self.ranks.run_and_reduce(
            f"reading back step {saved.step}",
            lambda: read_back(saved),
            finish=lambda _: len(self.store.prune(newest, keep_every=every)),
        )
