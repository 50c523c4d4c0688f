"""Predict the steps of a measured run on more ranks, with any strategy and compression."""

import contextlib
import importlib
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from hpc_dl.cli.planning.layout import BUCKET_BYTES
from hpc_dl.cli.planning.strategies import Traffic, price
from hpc_dl.compress import Policy, make, policy_of
from hpc_dl.core.arrays import Parameter
from hpc_dl.strategies import Strategy
from hpc_dl.strategies import make as make_strategy
from hpc_dl.strategies.allreduce import AllReduce
from hpc_dl.sync.auto.cost import MeasuredCosts, StepLoad, predict
from hpc_dl.sync.auto.measure import casts_of, elements_of, measure_cast, measure_work, schemes_of
from hpc_dl.sync.auto.measured_step import MeasuredStep
from hpc_dl.sync.bucket_compression import compression_unit
from hpc_dl.sync.reducer import BucketPlan, plan_buckets

#: How often an exchange is timed: it is for each number of ranks, with which its messages change.
RUNS = 3
#: Flags of the gradients that a rank has, which are sent with them and not compressed.
FLAGS = "presence flags"

#: (spec of a compression) -> bytes that it keeps for each gradient.
KeptBytes = Callable[[str], int]


class Outlook(NamedTuple):
    """The predicted step of a run on other ranks."""

    ranks: int
    strategy: str
    compression: str
    step: float
    """Seconds."""
    efficiency: float
    """The part of a step in which a rank computes: its speed compared with that of one alone."""
    memory: float
    """Most bytes of a rank."""


@contextlib.contextmanager
def _one_thread() -> Iterator[None]:
    """Load torch, whose casts are used then, and let it have one thread meanwhile.

    On a busy login node threads wait for each other many times as long as they work.
    """
    try:
        torch = importlib.import_module("torch")
    except ImportError:
        yield
        return
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(before)


class Work:
    """What a rank does beside the network for each compression, measured on this machine."""

    def __init__(self, plans: Sequence[BucketPlan]):
        """Measure the casts of these plans, which take as long on any number of ranks."""
        self._elements, self._schemes = elements_of(plans), schemes_of(plans)
        casts = casts_of(plans)
        with _one_thread() if casts else contextlib.nullcontext():
            self._casts = {name: measure_cast(name, self._elements) for name in casts}

    def costs(self, measured: MeasuredStep, ranks: int) -> MeasuredCosts:
        """Measure the exchanges of so many ranks, and return all costs of their step."""
        elements = self._elements
        with _one_thread() if self._schemes else contextlib.nullcontext():
            exchanges = {s: measure_work(s, ranks, elements, runs=RUNS) for s in self._schemes}
        network = measured.links.network(ranks, min(ranks, measured.per_node))
        return MeasuredCosts(network, exchanges, self._casts)


def plan_of(measured: MeasuredStep, compression: str) -> BucketPlan:
    """Return the buckets of a run's gradients with some compression."""
    policy: Policy = policy_of(make(compression))
    last = measured.parameters[-1]
    flags = Parameter(FLAGS, (len(measured.parameters) + 1,), policy.wire_format(*last).dtype)
    return plan_buckets([*measured.parameters, flags], BUCKET_BYTES, policy, plain=(FLAGS,))


def predict_ranks(
    measured: MeasuredStep,
    ranks: Sequence[int],
    pairs: Sequence[tuple[str, str]],
    kept: KeptBytes,
) -> list[Outlook]:
    """Predict steps.

    Args:
        ranks: for each of these numbers, in full nodes of the measured size.
        pairs: for each of these strategies and compressions.
        kept: returns the bytes that a compression keeps for each gradient.

    Raises:
        OptionError: an unknown strategy or compression, or one whose messages are not known.
    """
    strategies = {name: make_strategy(name) for name, _ in pairs}
    for strategy in strategies.values():
        price(strategy)  # fails here and now if it has none
    plans = {spec: plan_of(measured, spec) for _, spec in pairs}
    work = Work([*plans.values()])
    costs = {size: work.costs(measured, size) for size in ranks}
    found = []
    for name, spec in pairs:
        for size in ranks:
            step, copies = _predict(measured, size, strategies[name], plans[spec], costs[size])
            bytes_kept = sum(p.size for p in measured.parameters) * (kept(spec) + 4 * copies)
            memory = measured.memory + bytes_kept
            found.append(Outlook(size, name, spec, step, measured.compute / step, memory))
    return found


def _predict(
    measured: MeasuredStep, ranks: int, strategy: Strategy, plan: BucketPlan, costs: MeasuredCosts
) -> tuple[float, float]:
    """Return the seconds of a step, and how many copies of the model the strategy keeps."""
    load = StepLoad(measured.compute, measured.backward, measured.spare_core, evenly=True)
    if strategy == AllReduce():
        return predict("", plan, load, costs).step, 0.0
    seconds, copies = price(strategy)
    # Others begin when the step is over.
    reduced = predict("", plan, StepLoad(load.compute, 0.0), costs)
    payload = sum(
        bucket.nbytes
        if scheme is None
        else scheme.compressor.payload_bytes(compression_unit(bucket), ranks)
        for bucket, scheme in zip(plan.layout.buckets, plan.schemes, strict=True)
    )
    weights = sum(p.nbytes for p in measured.parameters)
    sizes = ranks, min(ranks, measured.per_node)
    traffic = Traffic(*sizes, measured.links, weights, payload, reduced.kernels, load)
    return seconds(strategy, traffic, reduced), copies(strategy, ranks)
