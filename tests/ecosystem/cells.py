"""Run the programs on the ranks of one launch, and compare each run with one process.

    hpc-dl launch -n 2 cells.py DIRECTORY COLUMN... [--only LIBRARY...]

Rank 0 appends a line to DIRECTORY/cells.jsonl for each run. With ``--kill``, the ranks finally
train each program half way, and are killed. The columns ``resumed`` and ``resized`` continue that.
"""

import argparse
import json
import logging.handlers
import os
import shutil
import signal
import tempfile
import time
import traceback
from contextlib import ExitStack
from pathlib import Path

import torch
from programs import GLOBAL_BATCH, PROGRAMS, SAMPLES

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.data import ShardedSampler
from hpc_dl.errors import HpcDlError

STEPS, KILLED_AT = 6, 3
ROUND, OUTER = 2, {"lr": 0.8, "momentum": 0.3}
OPTIONS = {
    "shard": {"shard": "gradients"},
    # This sends indices and values and keeps residuals like any top-k, but loses nothing.
    "compression": {"compression": "topk:ratio=1"},
    "diloco": {"strategy": f"diloco:every={ROUND},lr={OUTER['lr']},momentum={OUTER['momentum']}"},
}


class Run:
    """A program as a user would distribute it."""

    def __init__(self, library, column, backend):
        self.program = program = PROGRAMS[library]()
        program.write(Path(tempfile.mkdtemp(dir=arguments.directory)))
        named = program.model.named_parameters()
        options = OPTIONS.get(column, {})
        program.optimizer = hvd.DistributedOptimizer(program.optimizer, named, **options)
        hvd.broadcast_parameters(program.model.state_dict(), root_rank=0)
        self.batches = program.batches(hvd.rank(), hvd.size())
        self.model = program.model
        if column == "compiled":
            torch.compiler.reset()
            self.model = torch.compile(program.model, backend=backend)
        self.step = 0

    def track(self, checkpoint):
        program = self.program
        checkpoint.track(model=program.model, optimizer=program.optimizer, **program.state)
        self.step = checkpoint.restore() or 0

    def train(self, steps):
        program = self.program
        while self.step < steps:
            program.optimizer.zero_grad()
            program.loss(self.model, next(self.batches)).backward()
            program.optimizer.step()
            program.after_step()
            self.step += 1


def global_batches(program, size):
    """Yield the batches of all ranks in each step, from memory."""
    options = {"batch_size": GLOBAL_BATCH, "global_batch": True, "shuffle": program.shuffle}
    samplers = [ShardedSampler(SAMPLES, rank, size, **options) for rank in range(size)]
    for _ in range(STEPS):
        yield [program.x[next(iter(sampler.batches))] for sampler in samplers]
        for sampler in samplers:
            sampler.advance()


def one_process(library, backend=None):
    program = PROGRAMS[library]()
    model = torch.compile(program.model, backend=backend) if backend else program.model
    for (x,) in global_batches(program, 1):
        program.optimizer.zero_grad()
        program.loss(model, x).backward()
        program.optimizer.step()
        program.after_step()
    return program


def diloco_in_one_process(library):
    """Train a replica for each rank as the paper does, and return this rank's."""
    replicas = [PROGRAMS[library]() for _ in range(hvd.size())]
    shared = [p.detach().clone() for p in replicas[0].model.parameters()]
    outer = torch.optim.SGD(shared, nesterov=True, **OUTER)
    for step, batches in enumerate(global_batches(replicas[0], hvd.size()), 1):
        for replica, x in zip(replicas, batches, strict=True):
            replica.optimizer.zero_grad()
            replica.loss(replica.model, x).backward()
            replica.optimizer.step()
        if step % ROUND == 0:
            copies = list(zip(*(replica.model.parameters() for replica in replicas), strict=True))
            with torch.no_grad():
                for weight, local in zip(shared, copies, strict=True):
                    weight.grad = weight - torch.stack(local).mean(0)
                outer.step()
                for weight, local in zip(shared, copies, strict=True):
                    for each in local:
                        each.copy_(weight)
        for replica in replicas:
            replica.after_step()
    return replicas[hvd.rank()]


def compare(library, column):
    run = Run(library, column, arguments.backend)
    if column in ("resumed", "resized"):
        own = arguments.directory / column / library
        if hvd.rank() == 0:
            shutil.copytree(arguments.directory / "killed" / library, own)
        hvd.barrier()
        with Checkpointer(own) as checkpoint:
            run.track(checkpoint)
        assert run.step == KILLED_AT
    run.train(STEPS)
    run.program.optimizer.finish()
    found = run.program.result(hvd.rank(), hvd.size())
    control = diloco_in_one_process(library) if column == "diloco" else one_process(library)
    expected, untrained = control.result(0, 1), PROGRAMS[library]().model.named_parameters()
    assert any((expected[name] - p).abs().max() > 1e-3 for name, p in untrained)
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-5)


def outcome(library, column):
    """Return "yes", "refused", "warns", "n/a" or "failed", and the message."""
    logged.buffer.clear()
    try:
        compare(library, column)
    except HpcDlError as error:
        return "refused", str(error)
    except Exception as error:
        said = max(hvd.allgather_object(" ".join(r.getMessage() for r in logged.buffer)))
        if isinstance(error, AssertionError) and said:
            return "warns", said
        is_torchs = column == "compiled" and fails_to_compile_alone(library, type(error))
        return "n/a" if is_torchs else "failed", traceback.format_exc()
    return "yes", ""


def fails_to_compile_alone(library, kind):
    torch.compiler.reset()
    try:
        one_process(library, arguments.backend)
    except kind:
        return True
    return False


def train_and_die(libraries):
    with ExitStack() as stack:
        for library in libraries:
            run = Run(library, "plain", None)
            checkpoint = stack.enter_context(Checkpointer(arguments.directory / "killed" / library))
            run.track(checkpoint)
            run.train(KILLED_AT)
            checkpoint.save(run.step)
            checkpoint.wait()
            run.train(KILLED_AT + 1)  # This step is lost.
        hvd.barrier()
        os.kill(os.getpid(), signal.SIGKILL)


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("directory", type=Path)
parser.add_argument("columns", nargs="*")
parser.add_argument("--only", nargs="+", default=list(PROGRAMS))
parser.add_argument("--backend", default="aot_eager", help="the backend of torch.compile")
parser.add_argument("--kill", action="store_true")
arguments = parser.parse_args()

hvd.init(process_group=True)
logged = logging.handlers.BufferingHandler(capacity=1000)
logged.setLevel(logging.WARNING)
logging.getLogger("hpc_dl").addHandler(logged)
for column in arguments.columns:
    for library in arguments.only:
        began = time.monotonic()
        outcomes = hvd.allgather_object(outcome(library, column))
        results = {result for result, _ in outcomes}
        cell = {
            "library": library,
            "column": column,
            "result": results.pop() if len(results) == 1 else "failed",
            "error": max(error for _, error in outcomes),
            "seconds": round(time.monotonic() - began, 1),
        }
        if hvd.rank() == 0:
            with (arguments.directory / "cells.jsonl").open("a") as file:
                print(json.dumps(cell), file=file)
if arguments.kill:
    train_and_die(arguments.only)
