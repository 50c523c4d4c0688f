"""Predict the steps of a measured run on more ranks, with any strategy and compression."""

import contextlib
import importlib
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from hpc_dl.cli.planning.layout import BUCKET_BYTES
from hpc_dl.compress import Policy, make, policy_of
from hpc_dl.core.arrays import Parameter
from hpc_dl.errors import OptionError
from hpc_dl.strategies import Strategy
from hpc_dl.strategies import make as make_strategy
from hpc_dl.strategies.allreduce import AllReduce
from hpc_dl.strategies.server.protocol import Rules
from hpc_dl.sync.auto.cost import MeasuredCosts, Prediction, StepLoad, predict
from hpc_dl.sync.auto.links import Links, rounds
from hpc_dl.sync.auto.measure import casts_of, elements_of, measure_cast, measure_work, schemes_of
from hpc_dl.sync.auto.step_recorder import MeasuredStep
from hpc_dl.sync.bucket_compression import compression_unit
from hpc_dl.sync.reducer import BucketPlan, plan_buckets

# FOLD IN:
# How long a rank waits in a step with each strategy, and what its arrays need.
#
# Strategies that send messages are priced by the link of the node that carries most.

#: Those that are compared where none is named.
STRATEGIES = (
    "allreduce",
    "allreduce:delayed=1",
    "local_sgd:every=8",
    "gossip:kind=sgp",
    "parameter_server",
)


class Traffic(NamedTuple):
    """What a model and its ranks mean for the network."""

    ranks: int
    per_node: int
    links: Links
    weights: float
    """Bytes of the weights."""
    payload: float
    """Bytes of them, or of the gradients, in a message."""
    encoding: float
    """Seconds to encode and decode a message."""
    load: StepLoad

    @property
    def nodes(self) -> int:
        """The number of nodes."""
        return self.ranks // self.per_node

    def messages(self, nbytes: float, ranks: int = 0) -> float:
        """Return the seconds in which a link carries so many bytes of each of its node's ranks.

        Args:
            ranks: how many send at a time; by default all of a node.
        """
        if self.nodes == 1:
            return nbytes / (self.links.node_bandwidth or math.inf)
        sent = (ranks or self.per_node) * nbytes
        return self.links.latency + sent / (self.links.bandwidth or math.inf)


#: Returns the seconds of a step with a strategy; the prediction is that of an all-reduce which is
#: not hidden.
Price = Callable[[Any, Traffic, Prediction], float]


def _allreduce(strategy: Any, traffic: Traffic, reduced: Prediction) -> float:
    hidden = traffic.load.compute if strategy.delayed else 0.0
    return max(traffic.load.compute, reduced.step - hidden) + _agreement(traffic)


def _periodic(strategy: Any, traffic: Traffic, reduced: Prediction) -> float:
    compute = traffic.load.compute
    return compute + (reduced.step - compute + _agreement(traffic)) / float(strategy.every)


def _agreement(traffic: Traffic) -> float:
    """Return the seconds in which ranks exchange their weights in an average, and agree on that."""
    return 2 * rounds(traffic.nodes) * traffic.links.latency


def _gossip(strategy: Any, traffic: Traffic, reduced: Prediction) -> float:
    if strategy.kind == "adpsgd":  # which waits for none
        return traffic.load.compute
    peers = _peers(strategy, traffic.ranks)
    return traffic.load.compute + traffic.messages(peers * traffic.payload) + traffic.encoding


def _peers(strategy: Any, ranks: int) -> int:
    """Return to how many others a rank sends in a step."""
    directed = {"torus": 2, "complete": ranks - 1}.get(strategy.topology, 1)
    both_ways = strategy.kind == "dpsgd" and strategy.topology not in ("random", "complete")
    return int(min(ranks - 1, 2 * directed if both_ways else directed))


def _parameter_server(strategy: Any, traffic: Traffic, reduced: Prediction) -> float:
    rules: Rules = strategy.rules()

    def exchange(ranks: int) -> float:
        """Return the seconds in which so many ranks send to the servers of a node, and fetch."""
        push = traffic.messages(traffic.payload / nodes, ranks) / rules.push_every
        pull = traffic.messages(traffic.weights / nodes, ranks) / rules.pull_every
        return push * rules.push_probability + pull

    nodes = -(-int(strategy.servers) // traffic.per_node)
    compute, together = traffic.load.compute, exchange(max(1, traffic.ranks - traffic.per_node))
    if rules.max_lead == 0:
        return compute + together + traffic.encoding
    # Workers come at different times, until the link of a server is the limit.
    return max(compute + exchange(1) + traffic.encoding, together)


def _round_robin(strategy: Any, traffic: Traffic, reduced: Prediction) -> float:
    # The common model goes on by one rank in each step.
    return max(traffic.load.compute, traffic.messages(traffic.payload, 1) + traffic.encoding)


def _hogwild(strategy: Any, traffic: Traffic, reduced: Prediction) -> float:
    return traffic.load.compute


#: Returns how many float32 arrays as large as the model a strategy keeps on so many ranks.
Copies = Callable[[Any, int], float]


def _fixed(number: float) -> Copies:
    return lambda strategy, ranks: number


def _copies_for_peers(strategy: Any, ranks: int) -> float:
    """Count the weights that a rank keeps of each peer, and those that each peer has of it."""
    distances = max(1, math.ceil(math.log2(ranks)))
    peers = {"exponential": distances, "random": ranks - 1, "ring": 1}
    ways = 1 if strategy.kind == "sgp" else 2
    known = min(ranks - 1, ways * peers.get(strategy.topology, _peers(strategy, ranks)))
    return 6 + 2 * (0 if strategy.kind == "adpsgd" else known)


def _copies_with_servers(strategy: Any, ranks: int) -> float:
    # Weights, sums and the state of the optimizer lie on the ranks that have a server.
    return 3 + 4 / int(strategy.servers)


PRICES: Mapping[str, tuple[Price, Copies]] = {
    "allreduce": (_allreduce, _fixed(3)),
    "local_sgd": (_periodic, _fixed(5)),
    "post_local": (_periodic, _fixed(5)),
    "diloco": (_periodic, _fixed(6)),
    "fedavg": (_periodic, _fixed(5)),
    "easgd": (_periodic, _fixed(5)),
    "round_robin": (_round_robin, _fixed(7)),
    "gossip": (_gossip, _copies_for_peers),
    "parameter_server": (_parameter_server, _copies_with_servers),
    "downpour": (_parameter_server, _copies_with_servers),
    "async_lock": (_parameter_server, _copies_with_servers),
    "hogwild": (_hogwild, _fixed(3)),
}


def price(strategy: Strategy) -> tuple[Price, Copies]:
    """Return the seconds of a strategy's steps, and the copies of the model that it keeps.

    Raises:
        OptionError: one of another package, whose messages are not known.
    """
    if strategy.name not in PRICES:
        raise OptionError(
            f"--strategy {strategy.name}: what it sends is not known; valid: {', '.join(PRICES)}"
        )
    return PRICES[strategy.name]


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
        network = measured.links.network(ranks, min(ranks, measured.per_node))
        with _one_thread() if self._schemes else contextlib.nullcontext():
            exchanges = {
                s: measure_work(s, network.for_scheme(s).size, elements, runs=RUNS)
                for s in self._schemes
            }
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
