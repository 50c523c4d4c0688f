"""Retry the gradient reduction of a step after a rank failure, in elastic jobs."""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.comm.mailbox import PeerFailedError
from hpc_dl.core.arrays import is_device_tensor
from hpc_dl.sync.bucket_compression import BucketCompression


class RepeatableStep:
    """Repeats the reduction of a step if a rank fails before all ranks have the result.

    Buckets are reduced in place, so this keeps a copy of each, which doubles their memory. On an
    accelerator the copies stay on the device, and the host waits once, in ``finish``.
    """

    def __init__(
        self,
        comm: ElasticCommunicator,
        buffers: Sequence[Any],
        compression: BucketCompression | None,
        confirm: Callable[[bool], bool],
    ):
        """Track the given buckets; their copies are allocated on first use.

        Args:
            buffers: The flat buckets.
            confirm: Takes whether this rank has the result of a step, and returns whether all ranks
                have it. The answer is the same on every rank.
        """
        self._comm = comm
        self._buffers = buffers
        self._confirm = confirm
        self._compression = compression
        self._copies: dict[int, Any] = {}
        self._saved: Any = None
        """The compression state before the step."""
        self._members: tuple[int, ...] = ()
        """The members with which the first bucket of the step was reduced."""
        self._restarted_for = comm.members
        """The members for which the compression's shards were laid out."""
        self._failed = False

    def reduce(self, bucket: int, reduce: Callable[[int], None]) -> None:
        """Reduce a bucket; after a rank failure, ``finish`` reduces it again."""
        if not self._comm.retries_collectives:
            self._comm.attempt(lambda: reduce(bucket))  # without waiting for the device
            return
        if not self._members:
            self._begin()
        elif self._members != self._comm.members:  # Another call has detected a rank failure.
            self._failed = True
        self._keep(bucket)
        if not self._failed:
            try:
                self._comm.attempt(lambda: reduce(bucket))
            except PeerFailedError:
                self._failed = True

    def finish(self, reduce: Callable[[int], None]) -> None:
        """Block until all ranks have the result of the step, repeating it if necessary."""
        if not self._comm.retries_collectives:
            # An aborted collective leaves garbage, which must not reach the next commit.
            self._comm.complete(lambda: None)
            self._comm.steps += 1
            return
        while not self._confirm(not self._failed and self._members == self._comm.members):
            self._members = ()
            self._failed = False
            if self._compression is not None:
                self._compression.restart(self._saved)
                self._restarted_for = self._comm.members
            for bucket, copy in self._copies.items():
                self._buffers[bucket][...] = copy
            for bucket in range(len(self._buffers)):
                self.reduce(bucket, reduce)
        self._members = ()

    def _begin(self) -> None:
        """Snapshot the compression state, and adapt it to the current members."""
        self._members = self._comm.members
        if self._compression is not None:
            self._saved = self._compression.snapshot()
            if self._restarted_for != self._members:
                self._compression.restart(self._saved)
                self._restarted_for = self._members

    def _keep(self, bucket: int) -> None:
        buffer = self._buffers[bucket]
        if bucket not in self._copies:
            copy = buffer.clone() if is_device_tensor(buffer) else np.copy(buffer)
            self._copies[bucket] = copy
        else:
            self._copies[bucket][...] = buffer
        if self._compression is not None and self._compression.covers(bucket):
            # An exchange with a stream of its own must not overwrite the bucket before the copy.
            self._compression.note_gradient(bucket)
