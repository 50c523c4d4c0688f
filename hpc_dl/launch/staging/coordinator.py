"""The staging coordinator, which directs the agents and logs the result for each node."""

import os
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from hpc_dl.core.files import cache_folder, replace_file
from hpc_dl.core.text import plural, shortened, size_text
from hpc_dl.errors import DataError
from hpc_dl.launch.staging import archive
from hpc_dl.launch.staging.agent import DATA, ENVIRONMENT, STAGED_FROM
from hpc_dl.launch.staging.broadcast import BroadcastPeer
from hpc_dl.launch.staging.listing import (
    File,
    StagingListing,
    describe,
    disk_bytes,
    fingerprint,
    list_data,
)
from hpc_dl.launch.staging.nodes import AgentConnections
from hpc_dl.launch.staging.wrapper import Copies, original

#: Seconds between progress lines while the job waits for a copy.
PROGRESS_INTERVAL = 30.0
#: The maximum number of node names, and of distinct reasons, written to the log.
_SHOWN = 8
_SHARED = "from the shared file system"


class StagingTransfer:
    """The staging of the environment or the data: the nodes still active, and the failures."""

    def __init__(self, name: str, nodes: AgentConnections, names: Collection[str]) -> None:
        self.name, self.active = name, list(names)
        self.failed: dict[str, str] = {}
        self._nodes, self._start = nodes, time.monotonic()

    @property
    def seconds(self) -> str:
        """The elapsed time, formatted for the log."""
        return f"{time.monotonic() - self._start:.1f} s"

    def ask(
        self,
        command: str,
        own: Callable[[str], Mapping[str, Any]] = lambda _: {},
        meanwhile: Callable[[], object] = lambda: None,
        **common: Any,
    ) -> dict[str, Any]:
        """Send a command to the active nodes, and deactivate those that fail."""
        arguments = {name: {**common, **own(name)} for name in self.active}
        answers = self._nodes.ask(command, arguments, meanwhile)
        self.failed |= answers.errors
        self.active = [name for name in self.active if name in answers.results]
        return answers.results

    def prepare(self, command: str, wants: Mapping[str, Any], **common: Any) -> None:
        """Prepare a broadcast. ``wants`` has each node's ``files`` and ``complete`` flag."""
        numbers = {name: number for number, name in enumerate(self.active)}
        peers = [
            BroadcastPeer(
                node.address, node.port, wants[node.name]["files"], wants[node.name]["complete"]
            )
            for node in map(self._nodes.connected.__getitem__, self.active)
        ]
        self._nodes.copied.clear()
        self.ask(command, lambda name: {"node": numbers[name]}, peers=peers, **common)

    def prepare_file(self, path: Path, room: int = 0) -> None:
        """Prepare the broadcast of one file to all active nodes."""
        wants = {name: {"files": [(0, 1)], "complete": False} for name in self.active}
        file = File.of(path.name, path.stat())
        self.prepare("expect_file", wants, source=str(path.parent), file=file, room=room)


class Coordinator:
    """Stages on the connected nodes. A node on which staging fails uses the original.

    Args:
        nodes: The connections to the agents.
        folder: A directory on the shared file system for files that the agents read.
        copies: Filled in with the copies that each node holds.
        say: Writes a line to the job's log.
    """

    def __init__(
        self, nodes: AgentConnections, folder: Path, copies: Copies, say: Callable[[str], object]
    ) -> None:
        self._nodes = nodes
        self._folder = folder
        self._copies = copies
        self._say = say
        self._without_disk: dict[str, str] = {}
        self._next_line = 0.0

    def claim(self, names: Sequence[str], ended: Collection[str]) -> None:
        """Have the nodes create the job's directory, and remove those of jobs that have ended."""
        connected = [name for name in names if name in self._nodes.connected]
        absent = dict.fromkeys(set(names) - set(connected), "its staging process has not started")
        answers = self._nodes.ask("claim", {name: {"ended": list(ended)} for name in connected})
        self._without_disk = absent | answers.errors

    def stage_environment(self, names: Sequence[str], prefix: Path, run: Path) -> None:
        """Copy a Python environment to the nodes."""
        with self._part(ENVIRONMENT, names) as part:
            if reason := archive.why_not(prefix, run):
                raise OSError(reason)
            environment = archive.list_environment(prefix)
            key, nbytes = environment.key, disk_bytes(environment.files)
            has = part.ask("has_environment", key=key, nbytes=nbytes, files=len(environment.files))
            reused = [name for name in part.active if has[name]]
            self._copies.prefixes = tuple(dict.fromkeys((os.path.realpath(prefix), str(prefix))))
            self._note(self._copies.environment, reused, ENVIRONMENT)
            self._report_reuse(part, reused)
            part.active = [name for name in part.active if not has[name]]
            if not part.active:
                return
            path = self._archive(environment)
            size = path.stat().st_size
            part.prepare_file(path, room=nbytes + size)
            copied = part.ask("copy", meanwhile=self._progress(part, size))
            part.ask("unpack", archive=path.name, prefixes=self._copies.prefixes, key=key)
            self._note(self._copies.environment, part.active, ENVIRONMENT)
            self._report(part, f"{size_text(nbytes)} unpacked on", ENVIRONMENT, copied)

    def stage_data(
        self, names: Sequence[str], ranked: int, background: bool, ready: Callable[[], object]
    ) -> None:
        """Copy the data to the nodes.

        Args:
            names: The nodes, in rank order.
            ranked: The number of nodes that run ranks. The others are spares.
            background: Copy most of the data after calling ``ready``.
            ready: Called if the ranks can start before this method returns.
        """
        source = original(self._copies.given)
        with self._part(DATA, names) as part:
            listing, skipped = list_data(source)
            if skipped:
                self._say(
                    f"data: the copies lack {len(skipped)} broken links, loops or special files, "
                    f"such as {source / skipped[0]}"
                )
            if not listing.files:
                raise OSError(f"{source} holds no files")
            listing, shares = arrange(source, listing)
            path = self._folder / "listing.json.gz"
            replace_file(path, [listing.encode()])
            try:
                part.prepare_file(path)
                part.ask("copy")
            finally:
                path.unlink()
            numbers = {name: number for number, name in enumerate(names[:ranked])}
            wants = part.ask(
                "choose_data",
                lambda n: {
                    "share": shares(numbers[n], ranked) if shares and n in numbers else None
                },
                listing=path.name,
                key=fingerprint(source, [*listing.folders, *listing.files]),
            )
            part.prepare("expect_data", wants, source=str(source), background=background)
            size = sum(file.size for file in listing.files)
            if background:
                first = len(listing.files) - listing.shards if listing.shards else 0
                copied = part.ask("copy", stop=first)
            else:
                copied = part.ask("copy", meanwhile=self._progress(part, size))
            where = f"{DATA}/{source.name}"
            self._note(self._copies.data, part.active, where)
            partial = {name: wants[name]["why"] for name in part.active if wants[name]["why"]}
            self._copies.share = bool(partial)
            self._explain(partial, "data: only the node's share of the shards on")
            reused = [name for name in part.active if wants[name]["complete"]]
            self._report_reuse(part, reused)
            if background and len(reused) < len(part.active):
                self._fall_back(part)
                self._say(f"data: copying {size_text(size)} in the background")
                ready()
                copied = part.ask("copy")
                # Ranks use these copies, so they stay.
                self._explain(part.failed, f"data: the rest is read {_SHARED} on")
                part.failed.clear()
            part.active = [name for name in part.active if name not in reused]
            most = max((copied[name]["copied"] for name in part.active), default=0)
            amount = f"up to {size_text(most)}" if partial else size_text(most)
            self._report(part, f"{amount} copied to", where, copied)

    @contextmanager
    def _part(self, name: str, names: Sequence[str]) -> Iterator[StagingTransfer]:
        part = StagingTransfer(
            name, self._nodes, [one for one in names if one not in self._without_disk]
        )
        try:
            yield part
        except (OSError, DataError) as error:
            part.failed |= dict.fromkeys(part.active, describe(error))
        self._fall_back(part)
        lacking = {one: why for one, why in self._without_disk.items() if one in names}
        self._explain(lacking, f"{name}: read {_SHARED} on")

    def _fall_back(self, part: StagingTransfer) -> None:
        self._explain(part.failed, f"{part.name}: read {_SHARED} on")
        self._nodes.ask("drop", {name: {"part": part.name} for name in part.failed})
        copies = self._copies.data if part.name == DATA else self._copies.environment
        for name in part.failed:
            copies.pop(self._nodes.connected[name].hostname, None)
        part.failed.clear()

    def _archive(self, environment: archive.Environment) -> Path:
        path = archive.archive_path(environment, cache_folder("environments"))
        if not path.exists():
            self._say(f"environment: packing {environment.prefix} into {path}, also for later jobs")
            try:
                archive.pack(environment, path, self._nodes.ending)
            except OSError as error:
                raise OSError(
                    f"no archive ({describe(error)}); set XDG_CACHE_HOME to use another directory"
                ) from error
        return path

    def _note(self, copies: dict[str, str], names: Sequence[str], where: str) -> None:
        for node in map(self._nodes.connected.__getitem__, names):
            copies[node.hostname] = f"{node.folder}/{where}"

    def _progress(self, part: StagingTransfer, size: int) -> Callable[[], None]:
        self._next_line = time.monotonic() + PROGRESS_INTERVAL

        def show() -> None:
            if time.monotonic() > self._next_line:
                self._next_line += PROGRESS_INTERVAL
                most = size_text(max(list(self._nodes.copied.values()), default=0))
                self._say(f"{part.name}: {most} of {size_text(size)} after {part.seconds}")

        return show

    def _report(
        self, part: StagingTransfer, what: str, where: str, copied: Mapping[str, Any]
    ) -> None:
        if part.active:
            read = size_text(sum(one["read"] for one in copied.values()))
            self._say(
                f"{part.name}: {what} {plural(len(part.active), 'node')} in {part.seconds} "
                f"({self._nodes.connected[part.active[0]].folder}/{where}); {read} read {_SHARED}"
            )

    def _report_reuse(self, part: StagingTransfer, names: Sequence[str]) -> None:
        if names:
            nodes = plural(len(names), "node")
            self._say(f"{part.name}: still on {nodes} from the last start ({part.seconds})")

    def _explain(self, reasons: Mapping[str, str], start: str) -> None:
        """Write one line for each reason, with its nodes."""
        alike = defaultdict(list)
        for name, reason in sorted(reasons.items()):
            alike[reason].append(name)
        groups = list(alike.items())
        if others := [name for _, names in groups[_SHOWN:] for name in names]:
            groups[_SHOWN:] = [(f"for example {reasons[others[0]]}", others)]
        for reason, names in groups:
            self._say(f"{start} {shortened(names, _SHOWN)}: {reason}")


#: Maps a node's index and the number of nodes to the ranges of files that the node needs.
Shares = Callable[[int, int], list[tuple[int, int]]]


def arrange(source: Path, listing: StagingListing) -> tuple[StagingListing, Shares | None]:
    """Order a packed dataset's shards last. Other data is returned unchanged, without shares.

    Raises:
        DataError: The dataset is incomplete or corrupt.
    """
    # Imported here because they load NumPy, which a job that stages no data does not need.
    from hpc_dl.data.packed.manifest import home_shards, is_packed, read_manifest

    if not is_packed(source):
        return listing, None
    manifest = read_manifest(source)
    others = {file.path: file for file in listing.files}
    others.pop(f"{source.name}/{STAGED_FROM}", None)
    try:
        shards = [others.pop(str(Path(source.name, shard.path))) for shard in manifest.shards()]
    except KeyError as error:
        raise DataError(
            f"{source.parent / error.args[0]} is missing; see `hpc-dl data verify`"
        ) from None

    def shares(node: int, nodes: int) -> list[tuple[int, int]]:
        ranges, first = [(0, len(others))], len(others)
        for split in manifest.splits.values():
            home = home_shards([shard.samples for shard in split], node, nodes)
            ranges.append((first + home.start, first + home.stop))
            first += len(split)
        return ranges

    return StagingListing(listing.folders, [*others.values(), *shards], len(shards)), shares
