"""Prefetch batches to a rank's device, overlapping the copies with earlier steps."""

from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hpc_dl.data import Images
from hpc_dl.data.batches import prefetched, read_batches
from hpc_dl.data.image_folder import DEVIATION, MEAN, DecodedImages
from hpc_dl.data.images import Indices

#: Batches in flight to an accelerator, besides the one in use.
AHEAD = 2


class TensorBatch(NamedTuple):
    """A `hpc_dl.data.Batch` as tensors on a device."""

    images: Tensor
    labels: Tensor


class DeviceReader:
    """Reads batches like `hpc_dl.data.batches.read_batches`, as tensors on a device.

    On an accelerator a background thread pins each batch and copies it in a side stream, so the
    copy overlaps with earlier steps and the host never waits for it. Decoded images travel as
    uint8, a quarter of the bytes, and are normalized on the device.
    """

    def __init__(self, device: torch.device):
        self._device = device
        if device.type != "cpu":
            self._module = getattr(torch, device.type)
            self._stream = self._module.Stream(device)
            self._mean, self._deviation = (
                torch.from_numpy(x).to(device) for x in (MEAN, DEVIATION)
            )

    def __call__(
        self, source: Images, parts: Iterable[Indices], epoch: int, ahead: int
    ) -> Iterator[TensorBatch]:
        """Yield a batch for each array of sample indices, ready for use in the current stream."""
        if self._device.type == "cpu":
            for batch in read_batches(source, parts, epoch, ahead):
                yield TensorBatch(*map(torch.from_numpy, batch))
            return
        # A subclass that overrides `batch` may do more than normalize.
        raw = getattr(type(source), "batch", None) is DecodedImages.batch
        upload = partial(self._upload, source, raw, epoch)
        for (images, labels), copied in prefetched(upload, parts, max(ahead, AHEAD)):
            stream = self._module.current_stream(self._device)
            stream.wait_event(copied)
            for tensor in (images, labels):  # They were allocated in the side stream.
                tensor.record_stream(stream)
            yield TensorBatch(self._normalize(images) if raw else images, labels)

    def _upload(
        self, source: Any, raw: bool, epoch: int, indices: Indices
    ) -> tuple[TensorBatch, Any]:
        """Start copying a batch in the background, and return it with its completion event."""
        arrays = source.raw_batch(indices, epoch) if raw else source.batch(indices, epoch)
        self._module.set_device(self._device)  # A new thread would open a context on GPU 0.
        with self._module.stream(self._stream):
            images, labels = (
                torch.from_numpy(x).pin_memory().to(self._device, non_blocking=True) for x in arrays
            )
            return TensorBatch(images, labels), self._stream.record_event()

    def _normalize(self, pixels: Tensor) -> Tensor:
        """Map uint8 (n, height, width, 3) to float32 (n, 3, height, width), channels-last."""
        return (pixels / 255).sub_(self._mean).div_(self._deviation).permute(0, 3, 1, 2)
