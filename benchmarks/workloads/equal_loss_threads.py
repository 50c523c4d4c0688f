"""The training script of ``equal_loss.py`` for many workers, which are threads of one process.

    equal_loss_threads.py RUNS RESULTS

The arguments are those of ``equal_loss_training.py``. Each thread runs hpc_dl's own reducer or
strategy. Gradients and optimizer steps are computed for all workers at once, on stacked parameters,
because a model this small would otherwise spend most of its time in Python.
"""

import json
import math
import runpy
import statistics
import sys
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from equal_loss_training import Text, adamw, evaluate, linear_schedule, sgd
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.functional import cross_entropy, normalize

from hpc_dl import strategies
from hpc_dl.comm import Communicator, Op
from hpc_dl.comm.threads import run_threads
from hpc_dl.compress import Policy, Segment, Unit, only, policy_of
from hpc_dl.compress.compatibility import OptimizerTraits, check_optimizer, family_of
from hpc_dl.core.arrays import Parameter
from hpc_dl.errors import OptionError
from hpc_dl.strategies.session import check_compression
from hpc_dl.sync.reducer import BUCKET_BYTES, make_reducer
from hpc_dl.world import Group

PLUGIN = Path(__file__).parents[2] / "examples/plugin/hpc_dl_ternary/__init__.py"
WIDTH, CONTEXT, BATCH_SIZE = 32, 16, 256
#: The strategies under which every worker takes a local step in every step, as stacking requires.
STRATEGIES = ("diloco", "sparseloco", "local_sgd")


class StackedMuon(torch.optim.Optimizer):
    """``torch.optim.Muon`` with ``match_rms_adamw``, for stacks of matrices and in float32."""

    def __init__(self, stacks: list[Tensor], lr: float):
        super().__init__(stacks, {"lr": lr})

    @torch.no_grad()
    def step(self) -> None:
        (group,) = self.param_groups
        for stack in group["params"]:
            momentum = self.state[stack].setdefault("momentum", torch.zeros_like(stack))
            update = stack.grad.lerp(momentum.lerp_(stack.grad, 0.05), 0.95)
            _, rows, columns = stack.shape
            x = normalize(update.mT if rows > columns else update, dim=(1, 2), eps=1e-7)
            for _ in range(5):
                gram = x @ x.mT
                x = x.baddbmm(gram.baddbmm(gram, gram, beta=-4.775, alpha=2.0315), x, beta=3.4445)
            rate = 0.2 * math.sqrt(max(rows, columns)) * group["lr"]
            stack.mul_(1 - 0.1 * group["lr"]).sub_(x.mT if rows > columns else x, alpha=rate)


class Replicas:
    """The models and optimizers of all workers. The first axis of each parameter is the worker."""

    def __init__(self, run: SimpleNamespace, count: int, policy: Policy):
        torch.manual_seed(run.seed)
        self.task = Text(run.seed, WIDTH, CONTEXT, BATCH_SIZE)
        self.stacks, _ = torch.func.stack_module_state([self.task.model] * count)
        self._count, self._share = count, BATCH_SIZE // run.workers
        stacks = list(self.stacks.values())
        if run.optimizer == "muon":
            hidden = {p: None for n, p in self.stacks.items() if "blocks" in n and p.ndim == 3}
            others = [p for p in stacks if p not in hidden]
            self.optimizers = [StackedMuon(list(hidden), run.lr), adamw(others, run.lr)]
        elif run.optimizer == "adamw":
            self.optimizers = [adamw(stacks, run.lr)]
        else:
            self.optimizers = [sgd(stacks, run.lr, policy)]
        self._schedules = [linear_schedule(each, run.steps) for each in self.optimizers]

    def backward(self) -> None:
        """Compute each worker's gradient on its share of the next batch."""
        batch = self.task.next_batch()
        inputs, targets = (x.unflatten(0, (-1, self._share))[: self._count] for x in batch)
        forward = torch.vmap(torch.func.functional_call, in_dims=(None, 0, 0))
        with sdpa_kernel(SDPBackend.MATH):  # The fused kernel has no batching rule on CPUs.
            logits = forward(self.task.model, self.stacks, inputs)
        (self._count * cross_entropy(logits.flatten(0, -2), targets.flatten())).backward()

    def step(self) -> None:
        """Take each worker's optimizer step."""
        for optimizer, schedule in zip(self.optimizers, self._schedules, strict=True):
            optimizer.step()
            optimizer.zero_grad()
            schedule.step()


class Worker:
    """One worker's replica, with the part of ``strategies.Model`` that ``STRATEGIES`` use."""

    dtype = np.dtype(np.float32)

    def __init__(self, replicas: Replicas, comm: Communicator):
        self._replicas, self._comm = replicas, comm
        self._arrays = {n: p.detach().numpy()[comm.rank] for n, p in replicas.stacks.items()}
        segments, size = [], 0
        for name, array in self._arrays.items():
            segments.append(Segment(name, array.shape, size))
            size += array.size
        self.unit = Unit(tuple(segments), size)

    def weights(self) -> np.ndarray:
        """Return a flat copy of the weights."""
        return np.concatenate(list(self._arrays.values()), axis=None)

    def assign(self, weights: np.ndarray) -> None:
        """Replace the weights."""
        for segment in self.unit.segments:
            self._arrays[segment.name][...] = segment.of(weights).reshape(segment.shape)

    def backward(self) -> None:
        """Compute the next gradient. Collective."""
        self._once(self._replicas.backward)

    def apply(self) -> None:
        """Take an optimizer step. Collective."""
        self._once(self._replicas.step)

    def _once(self, function: Callable[[], None]) -> None:
        self._comm.barrier()
        if self._comm.rank == 0:
            function()
        self._comm.barrier()

    def train_synchronously(self, steps: int, policy: Policy) -> int:
        """Average the gradients in every step; return the bytes sent."""
        parameters = [Parameter(s.name, s.shape, self.dtype) for s in reversed(self.unit.segments)]
        reducer = make_reducer(self._comm, parameters, Op.AVERAGE, BUCKET_BYTES, policy=policy)
        views, stacks = reducer.views(), self._replicas.stacks
        for _ in range(steps):
            self.backward()
            gradients = {name: stacks[name].grad.numpy()[self._comm.rank] for name in views}
            for name, gradient in gradients.items():
                views[name][:] = gradient.reshape(-1)
            reducer.finish()
            for name, gradient in gradients.items():
                gradient[...] = views[name].reshape(gradient.shape)
            self.apply()
        return reducer.traffic().bytes_sent

    def train_locally(self, steps: int, policy: Policy, strategy: strategies.Strategy) -> int:
        """Train under a strategy; return the bytes sent."""
        runner = strategy.begin(strategies.Setting(self, Group(self._comm), policy, "equal_loss"))
        for _ in range(steps):
            self.backward()
            runner.step(1.0)
        runner.finish()
        return runner.traffic().bytes_sent


def train(run: SimpleNamespace) -> dict[str, Any]:
    """Train one run, and return the fields of ``equal_loss.Outcome``."""
    count = 1 if run.strategy == "alone" else run.workers
    compression = run.compression
    if compression == "ternary":  # The example plugin need not be installed.
        compression = runpy.run_path(str(PLUGIN))["Ternary"]()
    policy = policy_of([only("*", compression, min_bytes=0)])
    replicas = Replicas(run, count, policy)
    strategy = None if run.strategy in ("allreduce", "alone") else strategies.make(run.strategy)
    if strategy is None:
        for optimizer in replicas.optimizers:
            name, momentum = type(optimizer).__name__, optimizer.defaults.get("momentum", 0.0)
            check_optimizer(OptimizerTraits(name, family_of([name]), momentum), policy)
    elif strategy.name not in STRATEGIES:
        sys.exit(f"{strategy.name!r} does not run on threads; valid: {', '.join(STRATEGIES)}")
    elif run.compression != "none":
        check_compression(strategy, policy)

    def on_rank(comm: Communicator) -> int:
        worker = Worker(replicas, comm)
        if strategy is None:
            return worker.train_synchronously(run.steps, policy)
        return worker.train_locally(run.steps, policy, strategy)

    sent = statistics.fmean(run_threads(count, on_rank))
    replicas.task.model.load_state_dict({name: p[0] for name, p in replicas.stacks.items()})
    return {"sent": sent, **evaluate(replicas.task)}


def main() -> None:
    """Train the runs in turn."""
    runs, results = sys.argv[1:]
    for fields in json.loads(runs):
        try:
            outcome = train(SimpleNamespace(**fields))
        except OptionError as error:
            outcome = {"refused": str(error)}
        with Path(results).open("a") as file:
            print(json.dumps({"run": fields, "outcome": outcome}), file=file)


if __name__ == "__main__":
    main()
