"""Rank 0's share of saving and restoring 300 tensors that are sharded over all ranks."""

import copy
import functools
import pickle
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace

import numpy as np

from hpc_dl.arrays import TensorShard
from hpc_dl.checkpoint.format.manifest import Manifest
from hpc_dl.checkpoint.format.reader import CheckpointFiles
from hpc_dl.checkpoint.format.tree import flatten
from hpc_dl.checkpoint.ranks.coordination import RanksOverMessages, _encoded
from hpc_dl.checkpoint.saving.planner import Planner
from hpc_dl.checkpoint.saving.save import Destination, Retention
from hpc_dl.checkpoint.store import MANIFEST, Store
from scale.harness import PER_NODE, measured

TENSORS, SHAPES, ROWS = 300, 10, 32


class SimulatedRoot(RanksOverMessages):
    """Rank 0, whose children send what their subtrees would for `sharded_state`.

    ``overhead`` is the CPU time spent on making up their messages.
    """

    def __init__(self, size):
        super().__init__(SimpleNamespace(rank=0, size=size), PER_NODE)
        self.reset()

    def reset(self):
        self.peers, self.messages, self.sent, self.received, self.overhead = set(), 0, 0, 0, 0.0

    def reduce(self, value, combine):
        begin = time.thread_time()
        self._inbox = {
            child: _encoded({"result": _of_subtree(copy.deepcopy(value["result"]), below)})
            for child, below in self._below.items()
        }
        self.overhead += time.thread_time() - begin
        return super().reduce(value, combine)

    def receive(self, source):
        self.received += len(self._inbox[source])
        return self._inbox.pop(source)

    def _send(self, data, dest):
        self.peers.add(dest)
        self.messages, self.sent = self.messages + 1, self.sent + len(data)


def _of_subtree(own, ranks):
    """Turn rank 0's message of any round into the combined message of ``ranks``."""
    if own is None:
        return None
    if isinstance(own, list):  # no copies to compare, and no other structure
        return [{}, [], False]
    if "entries" in own:
        return {**own, "entries": dict.fromkeys(own["entries"], ranks[0])}
    if "written" in own:
        ((_, (_, nbytes, digest), _),) = own["written"]
        files = [[r, [f"shard-{r:05d}-of-08192.safetensors", nbytes, digest], None] for r in ranks]
        return {**own, "written": files}
    ((key, (tensors, _, row)),) = own.items()
    rows = np.tile(np.reshape(row, (-1, 4)), (len(ranks), 1, 1))
    rows[:, :, 0] = ROWS * np.array(ranks)[:, None]
    return {key: [tensors, ranks, rows.reshape(-1).tolist()]}


def _columns(number, shapes):
    return 32 + number % shapes


def sharded_state(size, shapes=SHAPES):
    """Return rank 0's state, whose tensors have ``shapes`` different shapes."""
    boxes = (np.zeros((ROWS, _columns(n, shapes)), np.float32) for n in range(TENSORS))
    return flatten(
        {f"w{n}": TensorShard(x, (0, 0), (ROWS * size, x.shape[1])) for n, x in enumerate(boxes)}
    )


def save_twice(size, folder, shapes=SHAPES, lines=False):
    """Return the figures of a first save and of the next, including reading back and pruning."""
    ranks, state = SimulatedRoot(size), sharded_state(size, shapes)
    destination, figures = Destination(Store(folder), ranks, {}, None, Planner()), []
    for step in (1, 2):
        ranks.reset()
        with measured(lines=lines) as usage:
            saved = destination.save(step, lambda: state)
            destination.remove_old(saved, Retention(2, None))
        figures.append(
            {
                "cpu_s": usage.cpu - ranks.overhead,
                "peers": len(ranks.peers),
                "messages": ranks.messages,
                "bytes": ranks.sent + ranks.received,
                "manifest_bytes": (saved.folder / MANIFEST).stat().st_size,
                **({"lines": usage.lines} if lines else {}),
            }
        )
    return figures


@functools.cache
def torch_planner(size):
    """Return the CPU seconds of torch.distributed.checkpoint's planning for a save and a restore.

    It is run on fewer tensors in large jobs, and its time is scaled up to 300. That also
    multiplies its fixed cost per rank, so the result is an overestimate.
    """
    import torch
    from torch.distributed.checkpoint import DefaultSavePlanner, metadata, planner, planner_helpers

    count = max(1, min(TENSORS, 8192 // size))
    shape, whole = torch.Size([ROWS, 32]), torch.Size([ROWS * size, 32])

    def item(name, rank):
        offsets = torch.Size([ROWS * rank, 0])
        chunk = metadata.ChunkStorageMetadata(offsets, shape)
        data = planner.TensorWriteData(chunk, metadata.TensorProperties(torch.float32), whole)
        index = metadata.MetadataIndex(name, offsets)
        return planner.WriteItem(index, planner.WriteItemType.SHARD, tensor_data=data)

    names = [f"w{number}" for number in range(count)]
    sent = [pickle.dumps(planner.SavePlan([item(n, r) for n in names])) for r in range(size)]
    with measured() as saving:
        coordinator = DefaultSavePlanner(flatten_state_dict=False)
        plans, described = coordinator.create_global_plan(list(map(pickle.loads, sent)))
        *_, stored = map(pickle.dumps, [*plans, described])
    with measured() as loading:
        own = [metadata.ChunkStorageMetadata(torch.Size([0, 0]), shape)]
        for name, tensor in pickle.loads(stored).state_dict_metadata.items():
            planner_helpers.create_read_items_for_chunk_list(name, tensor, own)
    return saving.cpu * TENSORS / count, loading.cpu * TENSORS / count


def save(size):
    with tempfile.TemporaryDirectory() as folder:
        first, second = save_twice(size, Path(folder))
    return {**first, "cached_cpu_s": second["cpu_s"], "torch_dcp_scaled_s": torch_planner(size)[0]}


def read_own_boxes(folder, lines=False):
    """Decode the newest manifest and read rank 0's boxes; return the usage."""
    entry = Store(folder).entries()[0]
    text = (entry.folder / MANIFEST).read_bytes()
    with measured(folder, lines=lines) as usage:
        for tensor in CheckpointFiles(entry.folder, Manifest.decode(text)).state(0).values():
            assert not tensor.read((0, 0), (ROWS, tensor.shape[1])).any()
    return usage


def restore(size):
    with tempfile.TemporaryDirectory() as folder:
        save_twice(size, Path(folder))
        usage = read_own_boxes(Path(folder))
    theirs = torch_planner(size)[1]
    return {"cpu_s": usage.cpu, "opens": usage.files["open"], "torch_dcp_scaled_s": theirs}


PHASES = {"save": save, "restore": restore}
