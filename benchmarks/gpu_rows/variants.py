"""The ways to run a training step. Each is a context manager that yields the step."""

import inspect
import os
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path

import torch
from torch.nn.parallel import DistributedDataParallel

import hpc_dl.torch as hvd
from gpu_rows.models import Model, Step, Training
from hpc_dl.checkpoint import Checkpointer

#: A checkpoint interval, in steps, that no benchmark reaches.
NEVER = 10**9

#: DDP needs 11 steps before a capture, and hpc_dl checks the script in steps 8 to 10.
WARMUP_STEPS = 11


def ddp_options() -> dict[str, bool]:
    """Return the fastest options that this version of DDP has."""
    known = inspect.signature(DistributedDataParallel).parameters
    options = {"gradient_as_bucket_view": True}
    if "batched_grad_copy" in known:
        options["batched_grad_copy"] = True
    # This favors DDP, because hpc_dl does broadcast the batch norm statistics in each step.
    if "forward_sync_buffers" in known:
        options["forward_sync_buffers"] = False
    else:
        options["broadcast_buffers"] = False
    return options


@contextmanager
def plain(model: Model, folder: Path) -> Iterator[Step]:
    """Train without communication."""
    yield Training(model).step


@contextmanager
def ddp(model: Model, folder: Path) -> Iterator[Step]:
    """Train with ``DistributedDataParallel``."""
    training = Training(model)
    training.module = DistributedDataParallel(training.module, **ddp_options())
    yield training.step


@contextmanager
def ddp_in_graph(model: Model, folder: Path) -> Iterator[Step]:
    """Replay a CUDA graph of DDP's whole step, including the all-reduces and the update."""
    training = Training(model, capturable=True)
    graph = torch.cuda.CUDAGraph()
    stream = torch.cuda.Stream()
    stream.wait_stream(torch.cuda.current_stream())
    # Autograd accumulates gradients in the stream in which DDP was created.
    with torch.cuda.stream(stream):
        training.module = DistributedDataParallel(training.module, **ddp_options())
        for _ in range(WARMUP_STEPS):
            training.step()
        training.optimizer.zero_grad()
        torch.cuda.synchronize()
        # NCCL's watchdog polls finished collectives every 0.1 s, which can abort a capture.
        time.sleep(0.15)
        with torch.cuda.graph(graph, stream=stream, capture_error_mode="thread_local"):
            training.step()
    try:
        yield graph.replay
    finally:
        torch.cuda.synchronize()
        graph.reset()  # NCCL cannot shut down while a graph refers to its communicator.


@contextmanager
def hpc_dl(model: Model, folder: Path, **options: str) -> Iterator[Step]:
    """Train with a ``DistributedOptimizer`` that has these options."""
    training = Training(model)
    training.distribute(**options)
    yield training.step


@contextmanager
def hpc_dl_with_checkpointer(model: Model, folder: Path) -> Iterator[Step]:
    """Train with a ``DistributedOptimizer``, and a ``Checkpointer`` that is between two saves."""
    training = Training(model)
    training.distribute()
    # With async_save, it would spend seconds on pinning memory for a save that never comes.
    with Checkpointer(folder, every_steps=NEVER, async_save=False) as checkpoint:
        checkpoint.track(model=training.module, optimizer=training.optimizer).restore()
        checkpoint.holds_saves = True  # Do not save at the end either.

        def step() -> None:
            training.step()
            checkpoint.step()

        yield step


#: Variants are built in this order, so the first two alternate even if no third one fits.
VARIANTS: dict[str, Callable[[Model, Path], AbstractContextManager[Step]]] = {
    "ddp": ddp,
    "hpc_dl": hpc_dl,
    "hpc_dl+checkpointer": hpc_dl_with_checkpointer,
    "plain": plain,
    "ddp+graph": ddp_in_graph,
    "hpc_dl+fp8": partial(hpc_dl, compression="fp8"),
    "hpc_dl+eden": partial(hpc_dl, compression="eden:warmup=0"),  # as after its warm-up
    "hpc_dl+zero2": partial(hpc_dl, shard="gradients"),
}
NEED_SEVERAL_RANKS = ("hpc_dl+fp8", "hpc_dl+eden", "hpc_dl+zero2")
NEED_GRAPHS = ("ddp+graph",)
DEFAULT_VARIANTS = [name for name in VARIANTS if name not in NEED_SEVERAL_RANKS]


def why_not_run(variant: str, tiny: bool) -> str | None:
    """Return the reason why a variant cannot run in this job, or None if it can."""
    if variant in NEED_SEVERAL_RANKS and hvd.size() == 1:
        return "it needs several ranks"
    if variant in NEED_GRAPHS:
        if hvd.device().type != "cuda" or "MOCK_GPU_SOCKETS" in os.environ:
            return "it needs a real CUDA device"
        if tiny:
            return "--tiny captures no CUDA graphs"
    return None
