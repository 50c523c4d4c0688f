"""The part that all communicators over Horovod share: process sets, call names and errors."""

from collections.abc import Callable
from typing import Any, Protocol

import numpy as np

from hpc_dl.comm.base import warn_once
from hpc_dl.comm.protocol import Array, Op, T
from hpc_dl.comm.stall import REMEDY
from hpc_dl.comm.through_host import ThroughHost
from hpc_dl.errors import MismatchError, MissingComponentError, UnsupportedError

#: The dtypes that Horovod's all-reduce supports.
REDUCIBLE = frozenset({"int32", "int64", "float16", "float32", "float64"})
#: Horovod counts the elements of a message in 32 bits.
MAX_COUNT = 2**31 - 1

ONE_JOIN = (
    "A loop with uneven batches must take its optimizer, its collectives and join() from one "
    "library. Change the remaining imports, or start the job with --as-horovod"
)
_SETS_END_TOGETHER = (
    "Horovod then shuts down all process sets, even those without that rank. Call hvd.barrier() "
    "before any rank exits"
)
#: The factor of the all-reduce that tests Horovod's GPU kernels. It causes no rounding.
TEST_SCALE = 0.5

#: Horovod refuses to register the same ranks twice, and keeps sets until it shuts down.
process_sets: dict[tuple[int, ...], Any] = {}


class Binding(Protocol):
    """Horovod's collectives for one framework, as blocking calls on NumPy arrays."""

    hvd: Any

    def allreduce(self, x: Array, op: Op, scale: float, name: str, group: Any) -> None:
        """Reduce ``x`` in place."""

    def broadcast(self, x: Array, root: int, name: str, group: Any) -> None:
        """Overwrite ``x`` with the values of the global rank ``root``."""

    def allgather(self, x: Array, name: str, group: Any) -> Array:
        """Concatenate every rank's rows."""

    def alltoall(self, x: Array, rows: Array, name: str, group: Any) -> tuple[Array, Array]:
        """Send ``rows[i]`` rows to rank ``i``; return the rows received and their counts."""


class OverHorovod(ThroughHost):
    """Base class of the communicators whose ranks form one of Horovod's process sets."""

    name = "horovod"

    def _attach(self, binding: Binding, group: Any, ranks: list[int], label: str) -> None:
        """Use a process set.

        Args:
            binding: The binding for the framework whose Horovod build is used.
            group: Horovod's process set.
            ranks: The global ranks of the set, in ascending order.
            label: Prefix of the collectives' names. It must be equal on all ranks of the set.
        """
        self.hvd = binding.hvd
        self.binding = binding
        self.process_set = group
        self.global_ranks = ranks
        self._label = label
        self._splits = 0
        self._are_graphs_checked = False

    def call_name(self, collective: str) -> str:
        """Return Horovod's name for a call. Calls run one at a time, so they can reuse names."""
        return f"hpc_dl.{self._label}.{collective}"

    def call_horovod(self, function: Callable[..., T], collective: str, *arguments: Any) -> T:
        """Call ``function`` with a name and the process set, and translate Horovod's errors."""
        try:
            return function(*arguments, self.call_name(collective), self.process_set)
        except Exception as error:
            self.raise_if_mismatch(error)
            raise

    def raise_if_mismatch(self, error: Exception) -> None:
        """Raise a ``MismatchError`` if an error of Horovod means that the ranks' calls differ."""
        text = str(error)
        for line in text.splitlines():  # TensorFlow puts stacks around Horovod's sentence.
            if "Mismatched" in line:
                raise MismatchError(f"ranks called different collectives: {line}") from error
        # Only Horovod's shutdown removes the process sets that are registered here.
        if "has been shut down" in text or "Process set provided does not exist" in text:
            remedy = REMEDY
            if self.process_set is not self.hvd.global_process_set:
                remedy = f"{_SETS_END_TOGETHER}. {REMEDY}"
            raise MismatchError(
                f"another rank ended the program or called shutdown(), while rank {self.rank} "
                f"waits for it in {self.watchdog.describe_call()}. {remedy}"
            ) from error

    def watch_for_mixed_join(self) -> None:
        """End the job if the script's own calls of Horovod deadlock with a ``join()``.

        That takes messages beside Horovod's, so this does nothing without a shared MPI library.
        """

    def note_widening(self) -> None:
        """Log once that bfloat16 is not sent as it is."""
        warn_once(
            self.rank,
            "this Horovod cannot sum bfloat16, so these tensors travel as float32, in four bytes "
            "instead of two. To avoid that, use hvd.init('torch')",
        )

    def allreduce_zeros(self, kinds: Any, op: Op, scale: float, collective: str) -> None:
        """Contribute zeros to the operations in the TensorFlow graphs of the other ranks."""
        self.check_graph_kernels()
        binding: Any = self.binding
        self.call_horovod(binding.allreduce_zeros, collective, kinds, op, scale)

    def check_graph_kernels(self) -> None:
        """Test Horovod's GPU kernels before the first all-reduce in a TensorFlow graph.

        Collective. ``init`` cannot do it, because the script may still select its GPU.
        """
        if self._are_graphs_checked:
            return
        self._are_graphs_checked = True
        if self.size > 1 and (self.hvd.cuda_built() or self.hvd.rocm_built()):
            binding: Any = self.binding
            self.check_scaled_sum(self.call_horovod(binding.sum_ones, "kernels", TEST_SCALE))

    def check_scaled_sum(self, result: float) -> None:
        """Check the result of summing a 1 from each rank's GPU, with the factor `TEST_SCALE`.

        Horovod scales with kernels of its own, and does not notice if they fail to start.

        Raises:
            MissingComponentError: The result is wrong.
        """
        if result != self.size * TEST_SCALE:
            raise MissingComponentError(
                f"Horovod's kernels do not run on the GPU of rank {self.hvd.rank()}, so averages "
                f"would be wrong: a scaled all-reduce gave {result:g} instead of "
                f"{self.size * TEST_SCALE:g}. Run `hpc-dl horovod build` with this GPU's compute "
                "capability in HOROVOD_BUILD_CUDA_CC_LIST, or set HPC_DL_COMM=torch"
            )

    def _broadcast_over_horovod(self, flat: Array, root: int) -> None:
        # Horovod has few dtypes, and a broadcast needs only the bytes.
        data = flat.view(np.uint8)
        for start in range(0, len(data), MAX_COUNT):
            piece = data[start : start + MAX_COUNT]
            self.call_horovod(self.binding.broadcast, "broadcast", piece, self.global_ranks[root])

    def _split_process_set(self, color: int | None, key: int) -> tuple[Any, list[int], str] | None:
        """Register a process set for each color. Collective.

        Returns:
            This rank's set, its global ranks and its label, or None if it has no color.

        Raises:
            UnsupportedError: On all ranks, if Horovod cannot form these sets.
        """
        self._check_color(color)
        if self.size < self.hvd.size():
            raise UnsupportedError(
                "Horovod registers a process set with all ranks of the job, so a group of some "
                "of them cannot be split; use the communicator 'mpi' or 'torch'"
            )
        own_color = -1 if color is None else color
        table = self.allgather_into_array(np.array([own_color, key], np.int64))
        members: dict[int, list[int]] = {}
        for rank in np.argsort(table[:, 1], kind="stable"):
            members.setdefault(int(table[rank, 0]), []).append(int(rank))
        members.pop(-1, None)
        for ranks in members.values():
            if ranks != sorted(ranks):
                raise UnsupportedError(
                    "Horovod keeps the ranks of a process set in ascending order, but the keys "
                    f"order them as {ranks}. Leave the keys out, or use the communicator 'mpi'"
                )
        groups = {each: self._register(ranks) for each, ranks in members.items()}
        self._splits += 1
        if color is None:
            return None
        return groups[color], members[color], f"{self._label}.{self._splits}.{color}"

    def _register(self, ranks: list[int]) -> Any:
        if len(ranks) == self.size:
            return self.process_set
        if tuple(ranks) not in process_sets:
            process_sets[tuple(ranks)] = self.hvd.add_process_set(ranks)
        return process_sets[tuple(ranks)]
