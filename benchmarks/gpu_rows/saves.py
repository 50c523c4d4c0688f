"""The training time that is lost to a save, and the time of a restore."""

import gc
import shutil
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist

import hpc_dl.torch as hvd
from gpu_rows.models import LanguageModel, Model, Step, Training
from gpu_rows.report import Report
from gpu_rows.timing import seconds_per_call, synchronize
from gpu_rows.variants import NEVER, WARMUP_STEPS
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.checkpoint.store import MANIFEST

#: GPT-2 medium. Its weights and Adam's two moments take 4.25 GB.
MODEL = LanguageModel(batch_size=4, context=512, width=1024, layers=24)

#: Returns whether this rank's part of a save is on the disk.
IsComplete = Callable[[], bool]
#: The label and the text of each result.
Rows = Iterator[tuple[str, str]]


class SaveBenchmark:
    """Saves one model in several ways while it trains. Each way is a method that yields rows."""

    def __init__(self, model: Model, repeats: int, baseline_steps: int):
        """Build the model, and create the optimizer's state.

        Args:
            repeats: The number of timed saves of each variant.
            baseline_steps: The number of steps that measure the step time without a save.
        """
        self._model = model
        self._repeats = repeats
        self._baseline_steps = baseline_steps
        self.training = self._build()
        for _ in range(min(baseline_steps, WARMUP_STEPS)):
            self.training.step()

    def _build(self) -> Training:
        training = Training(self._model)
        training.distribute()
        return training

    def _state(self) -> dict[str, object]:
        return {
            "model": self.training.module.state_dict(),
            "optimizer": self.training.optimizer.state_dict(),
        }

    def _time_save(self, save: Callable[[], IsComplete], step: Step) -> str:
        """Train until a save is complete, and compare that with equally many steps without one."""

        def step_and_ask(is_complete: IsComplete) -> bool:
            step()
            synchronize()
            return all(hvd.allgather_object(is_complete()))

        baseline = seconds_per_call(lambda: step_and_ask(lambda: True), self._baseline_steps)
        start = time.perf_counter()
        is_complete = save()
        call = time.perf_counter() - start
        steps = 1
        while not step_and_ask(is_complete):
            steps += 1
        total = time.perf_counter() - start
        return (
            f"lost {(total - steps * baseline) * 1e3:5.0f} ms  call {call * 1e3:5.0f} ms  "
            f"complete after {total:.1f} s and {steps} steps of {baseline * 1e3:.1f} ms"
        )

    def checkpointer(self, folder: Path) -> Rows:
        """Save with a ``Checkpointer``, and restore into a new model."""
        training = self.training
        with Checkpointer(folder, every_steps=NEVER, keep=1) as checkpoint:
            checkpoint.track(model=training.module, optimizer=training.optimizer).restore()
            checkpoint.holds_saves = True  # Do not save again at the end.

            def step() -> None:
                training.step()
                checkpoint.step()

            def save() -> IsComplete:
                earlier = set(folder.glob(f"step-*/{MANIFEST}"))
                checkpoint.save()
                return lambda: not earlier.issuperset(folder.glob(f"step-*/{MANIFEST}"))

            # The first agreement pins the host memory, long before a real job's first save.
            training.step()
            checkpoint.step(synchronised=True)
            for _ in range(self._repeats):
                yield "hpc_dl save", self._time_save(save, step)
                checkpoint.wait()

        restarted = self._build()
        with Checkpointer(folder, every_steps=NEVER, may_change=["model"]) as checkpoint:
            checkpoint.track(model=restarted.module, optimizer=restarted.optimizer)
            yield "hpc_dl restore", time_restore(checkpoint.restore, restarted)

    def pinned_stager(self, folder: Path) -> Rows:
        """Copy to reused pinned memory, and write with ``torch.distributed.checkpoint``.

        ``async_save`` does the same with a ``DefaultStager``, but in torch 2.11 that frees its
        memory after the first save and fails in the second.
        """
        import torch.distributed.checkpoint as dcp
        from torch.distributed.checkpoint._state_dict_stager import StateDictStager

        is_cuda = hvd.device().type == "cuda"
        stager = StateDictStager(pin_memory=is_cuda)
        group = dist.new_group(backend="gloo")

        def stage() -> dict[str, object]:
            staged: dict[str, object] = stager.stage(self._state(), non_blocking=is_cuda)
            synchronize()
            return staged

        with ThreadPoolExecutor(max_workers=1) as thread:

            def save() -> IsComplete:
                # As in async_save. With copy-ahead, the writer would wait for the training stream.
                writer = dcp.FileSystemWriter(folder, per_thread_copy_ahead=0)
                done = thread.submit(dcp.save, stage(), storage_writer=writer, process_group=group)
                return lambda: done.done() and done.result() is not None

            stage()  # This allocates and pins the memory that the timed saves reuse.
            for _ in range(self._repeats):
                yield "torch's pinned stager", self._time_save(save, self.training.step)
                remove(folder)
        stager.close()

    def torch_save(self, folder: Path) -> Rows:
        """Save with ``torch.save`` on rank 0, and load into a new model on all ranks."""
        path = folder / "state.pt"

        def save() -> IsComplete:
            if hvd.rank() == 0:
                folder.mkdir(parents=True, exist_ok=True)
                torch.save(self._state(), path)
            return lambda: True

        def load(training: Training, mmap: bool) -> None:
            state = torch.load(path, map_location=hvd.device(), mmap=mmap)
            training.module.load_state_dict(state["model"])
            training.optimizer.load_state_dict(state["optimizer"])

        for _ in range(self._repeats):
            yield "torch.save, without fsync", self._time_save(save, self.training.step)
        for label, mmap in (("torch.load", False), ("torch.load with mmap", True)):
            restarted = self._build()
            yield label, time_restore(partial(load, restarted, mmap), restarted)


def time_restore(restore: Callable[[], object], restarted: Training) -> str:
    """Return the time that the slowest rank needs to load a checkpoint into a new model."""
    torch.get_device_module().empty_cache()  # A restarted job has to allocate its GPU memory.
    hvd.barrier()
    seconds = max(hvd.allgather_object(seconds_per_call(restore)))
    if not restarted.optimizer.state:
        raise RuntimeError("the optimizer's state was not restored")
    return f"{seconds:.2f} s"


def remove(folder: Path) -> None:
    """Delete a directory, if it exists, once all ranks are done with it."""
    hvd.barrier()
    if hvd.rank() == 0 and folder.exists():
        shutil.rmtree(folder)
    hvd.barrier()


def copy_speed(nbytes: int) -> float:
    """Return the GB/s of a copy to pinned host memory, which bounds the time of a snapshot."""
    source = torch.ones(nbytes, dtype=torch.uint8, device=hvd.device())
    target = torch.empty(nbytes, dtype=torch.uint8, pin_memory=True)
    times = [seconds_per_call(lambda: target.copy_(source, non_blocking=True)) for _ in range(3)]
    return nbytes / min(times) / 1e9


def run(report: Report, repeats: int, folder: Path, tiny: bool) -> None:
    """Print a row for each save and restore."""
    small = SaveBenchmark(MODEL.tiny(), repeats if tiny else 1, baseline_steps=1)
    benchmark = small if tiny else SaveBenchmark(MODEL, repeats, baseline_steps=20)
    gigabytes = 3 * benchmark.training.parameter_bytes() / 1e9
    report.line(f"A checkpoint has {gigabytes:.2f} GB. Restores may read from the page cache.")
    with report.attempt("copy to pinned memory"):
        report.row("copy to pinned memory", f"{copy_speed(1 << (16 if tiny else 28)):.1f} GB/s")
    # torch.save comes last, because the kernel is still writing its file after it has returned.
    for way in (SaveBenchmark.checkpointer, SaveBenchmark.pinned_stager, SaveBenchmark.torch_save):
        with report.attempt(way.__name__):
            if not tiny:  # Keep the imports of a first save out of the times.
                list(way(small, folder / "warm-up" / way.__name__))
            for label, text in way(benchmark, folder / way.__name__):
                report.row(label, text)
        remove(folder / way.__name__)
        gc.collect()
