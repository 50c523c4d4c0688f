"""A training step against DDP and Horovod, and ``hvd.predict`` against a loop and Accelerate."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import adapter
import inference
import torch
from plain_horovod import YIELD

import hpc_dl.torch as hvd
from call_rows import OURS, Row, Variant, Variants


class Training:
    """One of the models of ``adapter.py``, with a batch."""

    def __init__(self, name: str):
        size = adapter.SIZES[name]
        self.model = adapter.model_of(name)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1e-4, momentum=0.9)
        self._inputs = torch.randn(size.batch, *size.shape)
        self._targets = torch.randint(size.classes, (size.batch,))

    def step(self) -> None:
        """Train on the batch."""
        self.optimizer.zero_grad()
        torch.nn.functional.cross_entropy(self.model(self._inputs), self._targets).backward()
        self.optimizer.step()


def steps(name: str, with_horovod: bool) -> Variants:
    """Return a step of each library."""
    ours = Training(name)
    ours.optimizer = hvd.DistributedOptimizer(ours.optimizer, ours.model.named_parameters())
    ddp = Training(name)
    ddp.model = adapter.fastest_ddp(ddp.model)
    for _ in range(adapter.WARM_UP_STEPS - 1):
        ours.step()
        ddp.step()
    variants: dict = {OURS: ours.step, "DDP": ddp.step}
    if with_horovod:
        horovod = Training(name)

        @contextmanager
        def running() -> Iterator[None]:
            # The hooks of the last turn's optimizer would stay on the parameters.
            horovod.model = adapter.model_of(name)
            peer = "horovod.torch, one group, 0.1 ms"
            with adapter.distributed(peer, horovod.model, store="") as (_, horovod.optimizer):
                horovod.step()
                yield

        variants["Horovod"] = Variant(horovod.step, running)
    return variants


def predictions(accelerator: object, samples: int, widths: tuple[int, int]) -> Variants:
    """Return the methods of ``inference.py``. The plain loop does not gather its outputs."""
    methods = inference.methods_for(accelerator, samples, widths, Path("out"))
    return {
        OURS: methods["hvd.predict"],
        "plain loop": methods["plain loop"],
        "Accelerate": methods["Accelerate"],
    }


def rows() -> Iterator[Row]:
    """Yield the rows."""
    os.environ.update(YIELD)
    hvd.init("mpi")
    torch.set_num_threads(1)
    accelerator = inference.start_accelerate()  # DDP uses its process group too.
    yield Row("training step, small convnet", partial(steps, "digits", True))
    yield Row("training step, 300 small layers", partial(steps, "small-layers", True))
    yield Row("training step, ResNet-50", partial(steps, "resnet50", False), calls=1)
    for samples, widths in [(256, (512, 10)), (32_768, (512, 10)), (32_768, (512, 384))]:
        setup = partial(predictions, accelerator, samples, widths)
        yield Row(f"hvd.predict, {samples:,} samples with {widths[1]} outputs", setup)
    torch.distributed.destroy_process_group()
