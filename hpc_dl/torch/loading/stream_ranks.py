"""What the ranks that read the shards of one stream agree on: its end, and that they differ."""

from collections import Counter
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from hpc_dl import world
from hpc_dl.core.collective_calls import calls
from hpc_dl.errors import OptionError
from hpc_dl.torch.loading.stream_reader import digest_of
from hpc_dl.training.loaded_batches import NotedBatch


def all_ranks(*flags: bool) -> list[bool]:
    """Return whether each flag is set on all ranks. Collective, and on the host."""
    row = np.array(flags, np.int64)
    group = world.current().group
    signature = world.CallSignature("DataLoader", "next batch")
    group.run(signature, lambda: group.comm.allreduce(row, world.Min))
    return [bool(x) for x in row]


class LoopActivity:
    """Tells whether a loop has had a backward pass or a collective, so that no rank may leave."""

    _own_passes = 0

    def __init__(self) -> None:
        self._before = self._count()
        self.own_calls = 0
        """The collectives that the loader itself has made since."""

    def is_idle(self) -> bool:
        """Return whether the script has made neither since this object was created."""
        return self._count() - self._before == self.own_calls

    @classmethod
    def _count(cls) -> int:
        # Autograd numbers its passes, but shows the number only within one.
        numbers: list[int] = []
        with torch.inference_mode(False):
            probe = torch.zeros((), device="cpu", requires_grad=True)
            probe.register_hook(lambda _: numbers.append(torch._C._current_graph_task_id()))
            torch.autograd.backward(probe)
        cls._own_passes += 1
        groups = dist.distributed_c10d._world.pg_map if dist.is_available() else ()
        backends: list[Any] = [
            group._get_backend(x) for group in groups for x in group._device_types
        ]
        of_torch = sum(
            backend._get_sequence_number_for_group()
            for backend in backends
            if backend.name() in ("gloo", "nccl", "ucc", "xccl")  # The others keep no count.
        )
        return numbers[0] - cls._own_passes + int(of_torch) + calls.count


class ShardCheck:
    """Refuses a stream that gives several ranks or workers the same batches.

    One equal batch may be a header, and a stream that repeats one batch has nothing to shard, so
    the proof is two different batches that both readers begin with.

    Args:
        rank: The number of this rank's shard.
        compares_ranks: Whether all ranks of the job read the stream.
        workers: The number of this rank's workers.
    """

    def __init__(self, rank: int, compares_ranks: bool, workers: int):
        self._rank = rank
        self._compares_ranks = compares_ranks
        self._compares_workers = workers > 1
        self._first: list[str] = []
        self._of_workers: tuple[list[str], list[str]] = [], []

    def begin(self) -> None:
        """Forget the batches of an earlier pass, which was too short to decide."""
        self._first = []
        self._of_workers = [], []

    def add(self, item: NotedBatch | None) -> None:
        """Check a pass's next batch, or None at its end. Collective at first.

        Raises:
            OptionError: The stream does not shard itself.
        """
        if not (self._compares_ranks or self._compares_workers):
            return
        digest = None if item is None else digest_of(item.batch)
        if self._compares_ranks:
            self._compare_ranks(digest)
        if self._compares_workers:
            first, second = self._of_workers
            if item is not None and digest is not None and item.note.worker < 2:
                self._of_workers[item.note.worker].append(digest)
            if item is None or len(second) == 2 or len(first) > 2:
                self._compares_workers = False
                if first == second and _is_proof(first):
                    raise OptionError(
                        "the workers of a rank get the same batches from the IterableDataset, "
                        "which has to shard itself. In its __iter__, add `worker = torch.utils."
                        "data.get_worker_info()`, and read only `files[worker.id :: "
                        "worker.num_workers]`"
                    )

    def _compare_ranks(self, digest: str | None) -> None:
        is_final = digest is None or bool(self._first)
        if digest is not None:
            self._first.append(digest)
        own = self._rank, tuple(self._first)
        shards = dict(world.allgather_object(own, name="hvd.DataLoader"))
        counts = Counter(shards.values())
        # Among thousands of ranks, two may begin alike by chance, but not every one with another.
        have_twins = all(count > 1 and _is_proof(list(x)) for x, count in counts.items())
        self._compares_ranks = have_twins and not is_final
        if have_twins and is_final:
            raise OptionError(
                "several ranks get the same batches from the IterableDataset, which has to shard "
                "itself: let it read only `files[hvd.rank() :: hvd.size()]`. If ranks are meant "
                "to read the same data, give the loader the numbers of the shard and of all "
                "shards, as in rank=mesh.data_rank, size=mesh.data_size, or rank=0, size=1"
            )


def _is_proof(digests: list[str]) -> bool:
    return bool(digests) and all(digests) and len(set(digests)) == len(digests)
