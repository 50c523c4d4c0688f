"""The training script of ``equal_loss.py`` for many workers, which are threads of one process.

    equal_loss_threads.py RUNS RESULTS

The arguments are those of ``equal_loss_training.py``. Each thread runs hpc_dl's own reducer or
strategy. Gradients and optimizer steps are computed for all workers at once, on stacked parameters,
because a model this small would otherwise spend most of its time in Python.
"""

import functools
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
import torch.distributed as dist
from equal_loss_training import (
    Classifier,
    Digits,
    RareClasses,
    Text,
    adamw,
    evaluate,
    linear_schedule,
    local_optimizers,
    sgd,
)
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as powersgd
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.functional import cross_entropy, normalize

from hpc_dl import strategies
from hpc_dl.comm import Communicator, Op
from hpc_dl.comm.threads import run_threads
from hpc_dl.compress import Policy, Segment, Unit, only, policy_of
from hpc_dl.compress.policy import longest_warmup
from hpc_dl.core.arrays import Parameter
from hpc_dl.errors import OptionError
from hpc_dl.strategies.session import check_compression
from hpc_dl.sync.reducer import BUCKET_BYTES, Reducer, make_reducer
from hpc_dl.sync.traffic import allreduce_bytes
from hpc_dl.world import Group

PLUGIN = Path(__file__).parents[2] / "examples/plugin/hpc_dl_ternary/__init__.py"
#: Each creates a model and its data from a seed.
TASKS = {
    "text": Text,
    "digits": Digits,
    "small-text": functools.partial(Text, width=32, context=16, batch_size=256),
    "small-words": functools.partial(Text, width=32, context=16, batch_size=64, by_word=True),
    "small-digits": Digits,
    "classifier": Classifier,
    "rare-classes": RareClasses,
}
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
        self.task = TASKS[run.task](run.seed)
        self.stacks, _ = torch.func.stack_module_state([self.task.model] * count)
        self.norms: list[float] = []
        """For each step, the norm of the compressed average divided by that of the exact one."""
        self._count = count
        self._workers = run.workers
        stacks = list(self.stacks.values())
        if run.optimizer == "muon":
            hidden = {p: None for n, p in self.stacks.items() if "blocks" in n and p.ndim == 3}
            others = [p for p in stacks if p not in hidden]
            self.optimizers = [StackedMuon(list(hidden), run.lr), adamw(others, run)]
        elif run.optimizer == "adamw":
            self.optimizers = [adamw(stacks, run)]
        else:
            self.optimizers = [sgd(stacks, run.lr, policy)]
        self._schedules = [linear_schedule(each, run.steps) for each in self.optimizers]

    def backward(self) -> None:
        """Compute each worker's gradient on its share of the next batch."""
        batch = self.task.next_batch()
        inputs, targets = (x.unflatten(0, (self._workers, -1))[: self._count] for x in batch)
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

    def _make_reducer(self, policy: Policy, clock: Callable[[], int] | None = None) -> Reducer:
        parameters = [Parameter(s.name, s.shape, self.dtype) for s in reversed(self.unit.segments)]
        return make_reducer(
            self._comm, parameters, Op.AVERAGE, BUCKET_BYTES, policy=policy, clock=clock
        )

    def count_step(self, policy: Policy, step: int) -> int:
        """Return the bytes that a step sends under a policy, without training."""
        reducer = self._make_reducer(policy, lambda: step)
        for view in reducer.views().values():
            view[:] = np.random.default_rng(self._comm.rank).normal(size=view.shape)
        reducer.finish()
        return reducer.traffic().bytes_sent

    def train_synchronously(self, steps: int, policy: Policy) -> int:
        """Average the gradients in every step; return the bytes sent."""
        reducer = self._make_reducer(policy)
        views, stacks = reducer.views(), self._replicas.stacks
        for _ in range(steps):
            self.backward()
            gradients = {name: stacks[name].grad.numpy()[self._comm.rank] for name in views}
            for name, gradient in gradients.items():
                views[name][:] = gradient.reshape(-1)
            if self._comm.rank == 0:
                exact = math.hypot(*(stack.grad.mean(0).norm() for stack in stacks.values()))
            reducer.finish()
            if self._comm.rank == 0:
                self._replicas.norms.append(
                    math.hypot(*map(np.linalg.norm, views.values())) / exact
                )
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


@functools.cache
def train_with_ddp(**fields: Any) -> tuple[dict[str, float], int]:
    """Train one process on the whole batch; return its metrics and the bytes that it all-reduced.

    An all-reduce and torch's PowerSGD hook are linear in the workers' gradients, so their number
    changes only the rounding. The hook starts after a tenth of the steps, as its manual advises.
    """
    run = SimpleNamespace(**fields)
    torch.manual_seed(run.seed)
    task = TASKS[run.task](run.seed)
    if not dist.is_initialized():
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    model = torch.nn.parallel.DistributedDataParallel(task.model)
    state = powersgd.PowerSGDState(None, start_powerSGD_iter=max(2, run.steps // 10))
    if run.compression != "none":
        state.matrix_approximation_rank = int(run.compression.removeprefix("powersgd:rank="))
        model.register_comm_hook(state, powersgd.powerSGD_hook)
    optimizers = local_optimizers(run, task.model)
    schedules = [linear_schedule(each, run.steps) for each in optimizers]
    for _ in range(run.steps):
        inputs, targets = task.next_batch()
        cross_entropy(model(inputs).flatten(0, -2), targets.flatten()).backward()
        for optimizer, schedule in zip(optimizers, schedules, strict=True):
            optimizer.step()
            optimizer.zero_grad()
            schedule.step()
    _, before, after = state.compression_stats()
    values = run.steps * sum(p.numel() for p in model.parameters()) - before + after
    return evaluate(task), 4 * values


def train(run: SimpleNamespace) -> dict[str, Any]:
    """Train one run, and return the fields of ``equal_loss.Outcome``."""
    if run.strategy == "ddp":
        metrics, reduced = train_with_ddp(**vars(run) | {"workers": 1})
        traffic = dict.fromkeys(("sent", "busiest"), allreduce_bytes(reduced, run.workers))
        return traffic | metrics
    count = 1 if run.strategy == "alone" else run.workers
    compression = run.compression
    if compression == "ternary":  # The example plugin need not be installed.
        compression = runpy.run_path(str(PLUGIN))["Ternary"]()
    rules = [("head.*", run.head)] if run.head else []
    rules.append(("*", compression))
    if run.default_rules:
        policy = policy_of(rules)
    else:
        min_ndim = 0 if run.vectors else 2
        policy = policy_of([only(*rule, min_bytes=0, min_ndim=min_ndim) for rule in rules])
    replicas = Replicas(run, count, policy)
    strategy = None if run.strategy in ("allreduce", "alone") else strategies.make(run.strategy)
    if strategy is not None:
        if strategy.name not in STRATEGIES:
            sys.exit(f"{strategy.name!r} does not run on threads; valid: {', '.join(STRATEGIES)}")
        if run.compression != "none":
            check_compression(strategy, policy)

    def on_rank(comm: Communicator) -> int:
        worker = Worker(replicas, comm)
        if strategy is None:
            return worker.train_synchronously(run.steps, policy)
        return worker.train_locally(run.steps, policy, strategy)

    sent = run_threads(count, on_rank)
    traffic = {"sent": statistics.fmean(sent), "busiest": max(sent)}
    if strategy is None:
        default = policy_of(rules)
        warmup = min(run.steps, longest_warmup(policy))

        def count_run(comm: Communicator) -> int:
            first, later = (Worker(replicas, comm).count_step(default, n) for n in (0, warmup))
            return warmup * first + (run.steps - warmup) * later

        traffic["by_default"] = statistics.fmean(run_threads(count, count_run))
        traffic["norm"] = statistics.median(replicas.norms[warmup:] or [1.0])
    replicas.task.model.load_state_dict({name: p[0] for name, p in replicas.stacks.items()})
    return traffic | evaluate(replicas.task)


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
