"""Compare strategies and compressors by test loss and bytes on the wire, or by time to a loss.

    python benchmarks/equal_loss.py [--task NAME ...] [--workers N ...] [--seeds N]
                                    [--method SPEC ... [--lr RATE]] [--beta1 B]
                                    [--results FILE] [--picture FILE] [--markdown FILE]
    python benchmarks/equal_loss.py --recommended [--task NAME ...] [--seeds N] [--results FILE]
    python benchmarks/equal_loss.py --time [--rate RATE ...] [--method SPEC ...]
                                    [--results FILE] [--markdown FILE]

In the task ``text``, a transformer of 80,192 parameters predicts the characters of Python's
documentation, with AdamW, 8.2 tokens per parameter and less than one epoch. In ``digits``, a
convolutional network of 151,306 parameters classifies distorted digits, with SGD and momentum.
``text-muon`` and ``digits-adamw`` change the optimizer. The learning rate warms up and then decays
linearly to zero. A seed fixes the initial weights and the global batches, which the workers divide
among them. ``alone`` is one of the workers, training on its share without communication.

Each worker is a rank on its own host, a network namespace of this machine (as root;
network_hosts.py). Bytes are those that a host's interface sends from wrapping the optimizer
to the end of ``finish()``, in packets of at most 1,500 bytes, with all headers, acknowledgments and
control messages. Compressors are applied to all matrices, however small, except in rows that say
"default rules", which show what a plain ``compression="eden"`` does.

The ``small-`` tasks have up to 32 workers, which are threads of one process and need no root. In
``small-text``, the transformer has 23,200 parameters, and the global batch 256 sequences.
``small-words`` predicts 3,072 words instead, and ``small-digits`` is ``digits``. Bytes are the
payloads that ``traffic()`` counts, for the mean worker, for the busiest, and with the default
rules, which leave tensors under 64 KB uncompressed. ``ddp`` is one process of torch's DDP with the
whole batch. ``ternary`` is the compressor of ``examples/plugin``. A ± is a standard error.

``classifier`` and ``rare-classes`` also run on threads. Each trains one linear layer, ``head``,
with AdamW's default β₂ of 0.999, where the other tasks have 0.95. ``classifier`` recognizes the 32
most common tokens of Python's documentation in the last hidden states of distilgpt2, a few of whose
features are very large; it downloads that model. Two variants have lower learning rates.
``rare-classes`` has 1,000 Gaussian classes with Zipf's frequencies. The column "norm" is the median
factor by which compression changes the norm of the averaged gradient, after any warm-up.

All bytes are those of the whole run, and so include a compressor's warm-up. The rows with
``eden:warmup=0`` show what ``eden`` sends after it.

``--recommended`` compares ``bf16``, ``fp8`` and ``auto`` on every task, with two workers that are
threads. The choice of ``auto`` depends on the link, so its row is its lossiest outcome: ``fp8``
under the default rules, after the 11 steps that it times. Noisy tasks get more seeds.

``--method`` replaces the table's rows; it is a strategy, ``alone``, ``compression=SPEC``, or a
strategy and a compression, as in ``"diloco:every=4 compression=int4"``. Combinations that hpc_dl
refuses are trained too, because these measurements are the reason for refusing them.
``--results`` names a file of JSON lines that keeps every finished run, so that a later invocation
trains only the missing ones. Delete it when the code changes.

``--time`` measures the time to the baseline's loss on two hosts with 100 Mbit/s and a one-way
latency of 20 ms. The link does not change the loss, so each method first trains on fast links, with
ever longer schedules until it reaches that loss. A stretch of steps of each method is then timed on
the slow link, and multiplied by the steps that the method needs. With ``--rate``, ``fp8`` and
``eden`` are compared instead, on four hosts with such links and no added latency.
"""

import argparse
import json
import math
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import printing

from hpc_dl.compress import make
from hpc_dl.launch.driver.request import Request, launch

sys.path.append(str(Path(__file__).parents[1] / "tests" / "support"))
from network_hosts import Hosts

TRAINING = Path(__file__).with_name("workloads") / "equal_loss_training.py"
THREADS = TRAINING.with_name("equal_loss_threads.py")
#: The data of the tasks whose workers are threads.
SMALL_TEXT = "small-text"
ON_THREADS = (SMALL_TEXT, "small-words", "small-digits", "classifier", "rare-classes")
WORKERS = (2, 4, 8, 16, 32)
BASELINE, ALONE = "allreduce", "alone"


class Task(NamedTuple):
    """A model and its data, with an optimizer and the baseline's tuned learning rate."""

    data: str
    optimizer: str
    steps: int
    lr: float
    beta1: float = 0.9
    """The momentum of AdamW."""
    beta2: float = 0.95


TASKS = {
    "text": Task("text", "adamw", 1024, 0.024),
    "text-muon": Task("text", "muon", 1024, 0.024),
    "digits": Task("digits", "sgd", 512, 0.1),
    "digits-adamw": Task("digits", "adamw", 512, 0.01),
    "small-text": Task(SMALL_TEXT, "adamw", 360, 0.06, beta1=0.8),
    "small-words": Task("small-words", "adamw", 256, 0.04, beta1=0.8),
    "small-digits": Task("small-digits", "sgd", 512, 0.1),
    "small-text-muon": Task(SMALL_TEXT, "muon", 360, 0.12),
    "small-text-sgd": Task(SMALL_TEXT, "sgd", 360, 1.0),
    "classifier": Task("classifier", "adamw", 400, 0.1, beta2=0.999),
    "classifier-0.01": Task("classifier", "adamw", 400, 0.01, beta2=0.999),
    "classifier-0.001": Task("classifier", "adamw", 400, 0.001, beta2=0.999),
    "rare-classes": Task("rare-classes", "adamw", 600, 0.1, beta2=0.999),
}


class Method(NamedTuple):
    """A row of a table."""

    strategy: str
    compression: str = "none"
    lr: float | None = None
    """The learning rate of the workers' optimizer, if it is not the baseline's."""
    seeds: int = 1
    monitor: bool = True
    """Whether the step monitor runs, as by default. It may probe the links of three or more hosts.
    """
    vectors: bool = False
    """Whether vectors are compressed too; only for workers that are threads."""
    beta1: float | None = None
    """The momentum of AdamW, if it is not the task's."""
    head: str = ""
    """The compression of the output layer, if it has a rule of its own; only on threads."""
    default_rules: bool = False
    """Whether tensors under 64 KB stay uncompressed, as by default; only on threads."""
    threads: bool = False
    """Whether the workers are threads, even if the task would run on hosts."""

    def __str__(self) -> str:
        parts = [self.strategy] if self.compression == "none" or self.strategy != BASELINE else []
        parts += [self.compression] * (self.compression != "none")
        if self.lr:
            parts.append(f"inner rate {self.lr:g}")
        if self.vectors:
            parts.append("vectors too")
        if self.default_rules:
            parts.append("default rules")
        if self.head:
            parts.append(f"{self.head} for the head")
        if not self.monitor:
            parts.append("no monitor")
        return ", ".join(parts)


#: ``eden`` in every step. Its default warm-up would be a large part of these short runs.
EDEN_AT_ONCE = "eden:warmup=0"
#: The methods that show what that warm-up is for.
WARMUPS = [Method(BASELINE, x, seeds=3) for x in ("none", EDEN_AT_ONCE, "eden")]
#: The methods that are compared on 8 and 32 workers.
MANY_WORKERS = [
    Method("ddp", seeds=3),
    Method(BASELINE, "eden", seeds=3, default_rules=True),
    Method(BASELINE, EDEN_AT_ONCE, seeds=3),
    Method(BASELINE, "int4"),
    Method("ddp", "powersgd:rank=4", seeds=3),
]
#: The rows for each task and number of workers. The first is the baseline.
ROWS = {
    ("text", 2): [
        Method(BASELINE, seeds=3),
        Method(ALONE, lr=0.012),
        Method("sparseloco", seeds=3),
        Method("sparseloco:every=6,lr=1.4,density=0.08", seeds=3),
        Method("sparseloco:density=0.02"),
        Method("sparseloco:fragments=2,delay=2"),
        Method("diloco"),
        Method("diloco:every=32"),
        Method(BASELINE, "int4"),
        Method(BASELINE, "powersgd"),
    ],
    ("text", 4): [
        Method(BASELINE, seeds=3),
        Method(ALONE, lr=0.012),
        Method("sparseloco", seeds=3),
        Method("sparseloco:every=4,lr=2,density=0.02,error_decay=0.88", seeds=3, monitor=False),
    ],
    ("digits", 2): [
        Method(BASELINE, seeds=3),
        Method(ALONE, lr=0.05),
        Method("sparseloco", seeds=3),
        Method("diloco"),
    ],
    ("digits", 4): [Method(BASELINE), Method(ALONE, lr=0.05), Method("sparseloco")],
    ("text-muon", 2): [Method(BASELINE), Method("sparseloco")],
    ("small-text", 8): [
        *MANY_WORKERS,
        *(Method(BASELINE, x, seeds=3) for x in ("bf16", "fp8", "int8")),
    ],
    ("small-text", 32): [*MANY_WORKERS, Method(BASELINE, EDEN_AT_ONCE, seeds=3, vectors=True)],
    **{(name, size): MANY_WORKERS for name in ("small-words", "small-digits") for size in (8, 32)},
    ("small-text-sgd", 8): [Method(BASELINE), Method(BASELINE, "dgc:ratio=0.001")],
    ("small-text-sgd", 32): [Method(BASELINE), Method(BASELINE, "dgc:ratio=0.001")],
    **{(name, 2): WARMUPS for name in ("classifier", "classifier-0.01", "classifier-0.001")},
    ("rare-classes", 2): [*WARMUPS, Method(BASELINE, "eden", seeds=3, head="fp8")],
}
#: The rows of ``--recommended``. The last is ``auto`` on a slow link.
RECOMMENDED = [
    *(Method(BASELINE, x, threads=True) for x in ("none", "bf16", "fp8")),
    Method(BASELINE, "fp8:warmup=11", default_rules=True, threads=True),
]
#: The seeds of ``--recommended`` for the tasks that need more than three.
MORE_SEEDS = {"digits": 24, "small-digits": 24, "digits-adamw": 24, "classifier": 64}
#: The rows of ``--time``. The first is the baseline.
TIMED = [
    Method("ddp"),
    Method("ddp", "powersgd:rank=4"),
    Method("sparseloco"),
    Method("sparseloco:delay=8"),
    Method("sparseloco:every=16,delay=16"),
]
#: The rows of ``--time --rate``.
TIMED_BY_RATE = [Method(BASELINE), Method(BASELINE, "fp8"), Method(BASELINE, EDEN_AT_ONCE)]
#: The link of ``--time``: its rate, and its one-way latency in seconds.
RATE, LATENCY = "100mbit", 0.02
#: The schedules that ``--time`` tries, relative to the baseline's. All are within one epoch.
LENGTHS = (1, 1.125, 1.25, 1.5)
#: The steps that ``--time`` trains on the slow link, of which the first 32 are not timed.
STRETCH = 128


class Run(NamedTuple):
    """The settings of one training run."""

    task: str
    optimizer: str
    workers: int
    strategy: str
    compression: str
    lr: float
    seed: int
    steps: int
    stop: int = 0
    """The step at which to leave the schedule, or 0 to complete it."""
    monitor: bool = True
    vectors: bool = False
    beta1: float = 0.9
    beta2: float = 0.95
    head: str = ""
    default_rules: bool = False
    threads: bool = False


class Outcome(NamedTuple):
    """The measurements of one training run."""

    loss: float = math.nan
    accuracy: float = math.nan
    sent: float = math.nan
    """The bytes that a host sent during the whole run."""
    seconds: float = math.nan
    """The duration of a step."""
    waiting: float = math.nan
    """The seconds per step that a worker waited for communication, by ``optimizer.traffic()``."""
    refused: str = ""
    """The error with which hpc_dl rejected these settings."""
    busiest: float = math.nan
    """The bytes of the worker that sent the most."""
    by_default: float = math.nan
    """The bytes that a worker would send under the default rules of compression."""
    norm: float = math.nan
    """The median ratio of the norms of the compressed and the exact average, after any warm-up."""


Outcomes = dict[Run, Outcome]


def runs_of(name: str, workers: int, method: Method) -> list[Run]:
    """Return a method's run for each of its seeds."""
    task = TASKS[name]
    settings = (task.data, task.optimizer, workers, method.strategy, method.compression)
    first = Run(*settings, method.lr or task.lr, 0, task.steps, monitor=method.monitor)
    beta1 = task.beta1 if method.beta1 is None else method.beta1
    first = first._replace(vectors=method.vectors, beta1=beta1, beta2=task.beta2, head=method.head)
    first = first._replace(default_rules=method.default_rules, threads=method.threads)
    return [first._replace(seed=seed) for seed in range(method.seeds)]


def read(results: Path) -> Outcomes:
    """Return the runs in a file of results, which need not exist."""
    lines = map(json.loads, results.read_text().splitlines() if results.exists() else [])
    return {Run(**line["run"]): Outcome(**line["outcome"]) for line in lines}


def train(hosts: Hosts, runs: list[Run], results: Path) -> None:
    """Train runs in one job on the hosts, and append their outcomes to a file."""
    # All ranks share the cores of this machine: one that waits must not spin.
    environment = {"OMP_NUM_THREADS": "1", "OMPI_MCA_mpi_yield_when_idle": "1"}
    if not runs[0].monitor:
        environment["HPC_DL_STEP_TIMES_SECONDS"] = "0"
    request = Request(
        script=str(TRAINING),
        arguments=[json.dumps([run._asdict() for run in runs]), str(results), hosts.address(0)],
        ranks=len(hosts.names),
        timeout=600 * len(runs),
        mpirun_options=hosts.mpirun_options(1),
        environment=environment,
    )
    code = launch(request, sys.stdout.buffer, sys.stderr.buffer).code
    if code:
        sys.exit(code)


def train_on_threads(runs: list[Run], results: Path) -> None:
    """Train runs in one process, and append their outcomes to a file."""
    # The step monitor has one clock per process, so it cannot time ranks that are threads.
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "HPC_DL_STEP_TIMES_SECONDS": "0"}
    command = [sys.executable, THREADS, json.dumps([run._asdict() for run in runs]), results]
    code = subprocess.call(command, env=environment, timeout=600 * len(runs))
    if code:
        sys.exit(code)


def complete(runs: Iterable[Run], results: Path) -> Outcomes:
    """Train the runs that a file of results lacks, on unthrottled links; return all outcomes."""
    known = read(results)
    jobs: dict[tuple[int, bool], list[Run]] = {}
    on_threads = []
    for run in dict.fromkeys(runs):
        if run in known:
            continue
        if run.threads or run.task in ON_THREADS:
            on_threads.append(run)
        else:
            jobs.setdefault((run.workers, run.monitor), []).append(run)
    if on_threads:
        train_on_threads(on_threads, results)
    for (workers, _), missing in jobs.items():
        with Hosts(workers, rate=None) as hosts:
            for number in range(workers):
                # With segmentation offload, the counters would see one header for each 64 KB.
                inside = ("ip", "-n", hosts.network(number).name)
                command = (*inside, "link", "set", "eth0", "gso_max_segs", "1")
                subprocess.run(command, check=True, timeout=30)
            train(hosts, missing, results)
    return read(results)


class Point(NamedTuple):
    """A method's means over its seeds, and how they compare with the baseline's."""

    method: Method
    losses: list[float]
    accuracy: float
    sent: float
    excess: float
    """The relative difference from the baseline's loss with the same seeds."""
    saving: float
    """The baseline's bytes divided by this method's."""
    error: float = math.nan
    """The standard error of ``excess``."""
    other_savings: tuple[float, ...] = (math.nan, math.nan)
    """``saving`` for the busiest worker, and under the default rules."""
    norm: float = math.nan


def points(name: str, workers: int, methods: list[Method], outcomes: Outcomes) -> list[Point]:
    """Compare methods with the first, which has at least as many seeds as any other."""
    baseline = [outcomes[run] for run in runs_of(name, workers, methods[0])]
    found = []
    for method in methods:
        own = [outcomes[run] for run in runs_of(name, workers, method)]
        losses, sent = [each.loss for each in own], statistics.fmean(each.sent for each in own)
        excess = sum(losses) / sum(each.loss for each in baseline[: len(own)]) - 1
        saving = statistics.fmean(each.sent for each in baseline) / sent if sent else math.inf
        accuracy = statistics.fmean(each.accuracy for each in own)
        error = standard_error([a.loss / b.loss for a, b in zip(own, baseline, strict=False)])
        others = [baseline[0].sent / (x or math.nan) for x in (own[0].busiest, own[0].by_default)]
        point = Point(method, losses, accuracy, sent, excess, saving, error, tuple(others))
        found.append(point._replace(norm=statistics.fmean(each.norm for each in own)))
    return found


def standard_error(values: list[float]) -> float:
    """Return the standard error of a mean; NaN for a single value, or after a divergence."""
    if len(values) < 2 or not all(map(math.isfinite, values)):
        return math.nan
    return statistics.stdev(values) / math.sqrt(len(values))


def table(name: str, workers: int, found: list[Point]) -> printing.Results:
    """Return the table of a task."""
    rows = []
    for method, losses, accuracy, sent, excess, saving, error, others, _ in found:
        if math.isnan(sent):
            rows.append([str(method), "", "refused", *[""] * 6])
            continue
        quality = [f"{statistics.fmean(losses):.3f}", f"{excess:+.1%}", f"{accuracy:.1%}"]
        if math.isfinite(error):
            quality[0] += f" ± {standard_error(losses):.3f}"
            quality[1] += f" ± {error:.1%}"
        megabytes = "" if method.strategy == ALONE else f"{sent / 1e6:.2f}"
        savings = [f"{x:,.1f}" if megabytes and x < math.inf else "" for x in (saving, *others)]
        rows.append([str(method), str(len(losses)), *quality, megabytes, *savings])
    columns = (
        *("method", "seeds", "test loss", "vs. baseline", "accuracy"),
        *("MB/host", "fewer bytes", "busiest", "default rules"),
    )
    if any(math.isfinite(point.norm) for point in found):
        columns += ("norm",)
        for row, point in zip(rows, found, strict=True):
            row.append(f"{point.norm:.2f}" if math.isfinite(point.norm) else "")
    title = f"{name}, {workers} workers; bytes include any warm-up"
    return printing.Results(title, columns, rows)


def draw(panels: dict[tuple[str, int], list[Point]], path: Path) -> None:
    """Plot the loss against the bytes, with one panel for each task and number of workers."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot as plt

    columns = min(2, len(panels))
    rows = math.ceil(len(panels) / columns)
    figure, axes = plt.subplots(rows, columns, figsize=(7 * columns, 5.4 * rows), squeeze=False)
    for axis in axes.flat[len(panels) :]:
        axis.remove()
    colors: dict[str, str] = {BASELINE: "black"}
    for axis, ((name, workers), found) in zip(axes.flat, panels.items(), strict=False):
        axis.axhline(0, color="black", linewidth=0.8)
        if TASKS[name].data == "text":
            axis.axhspan(0, 1, color="0.88")
        markers: dict[str, list[str]] = {}
        for method, losses, _, sent, excess, *_ in found:
            if method.strategy == ALONE:
                axis.axhline(100 * excess, color="0.4", linestyle="--", label="one worker alone")
                continue
            family = method.strategy.split(":")[0] if method.compression == "none" else "compressed"
            color = colors.setdefault(family, f"C{len(colors) - 1}")
            marker = markers.setdefault(family, list("os^Dv<>PX*") * len(found)).pop(0)
            mean = statistics.fmean(losses)
            low, high = (abs(loss / mean - 1) * (1 + excess) for loss in (min(losses), max(losses)))
            spread = [[100 * low], [100 * high]]
            axis.errorbar(sent / 1e6, 100 * excess, spread, fmt=marker, c=color, label=str(method))
        axis.set(title=f"{name}, {workers} workers", xscale="log", xlabel="MB sent per host")
        axis.set_ylabel("test loss above the baseline's, %")
        axis.grid(alpha=0.3)
        axis.legend(fontsize=7.5, loc="upper center", bbox_to_anchor=(0.5, -0.17), ncols=2)
    figure.tight_layout()
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path, dpi=100)


def time_to_loss(
    methods: list[Method], results: Path, workers: int, rate: str, latency: float
) -> printing.Results:
    """Find the steps that each method needs for the baseline's loss, and time them."""
    runs = {method: runs_of("text", workers, method)[0] for method in methods}
    baseline = runs[methods[0]]
    outcomes = complete(runs.values(), results)
    target = outcomes[baseline].loss
    for length in LENGTHS[1:]:
        for method, run in runs.items():
            if not outcomes[run].loss <= target:
                runs[method] = run._replace(steps=int(length * baseline.steps))
        outcomes = complete(runs.values(), results)

    stretches = {method: run._replace(stop=STRETCH) for method, run in runs.items()}
    with tempfile.TemporaryDirectory() as folder, Hosts(workers, rate, latency) as hosts:
        train(hosts, list(stretches.values()), Path(folder, "times.jsonl"))
        times = read(Path(folder, "times.jsonl"))

    rows = []
    for method, run in runs.items():
        loss, timed = outcomes[run].loss, times[stretches[method]]
        over = "" if loss <= target else "over "
        waiting = "" if method.strategy == "ddp" else f"{timed.waiting / timed.seconds:.1%}"
        speed = [f"{timed.seconds * 1e3:.1f}", waiting, f"{over}{run.steps * timed.seconds:.0f}"]
        rows.append([str(method), f"{over}{run.steps}", f"{loss:.3f}", *speed])
    title = f"time to a test loss of {target:.3f}, {workers} hosts, {rate}"
    if latency:
        title += f", {latency * 1e3:g} ms one way"
    columns = ("method", "steps", "test loss", "ms/step", "waiting", "seconds")
    return printing.Results(title, columns, rows)


def given_methods(options: argparse.Namespace) -> list[Method]:
    """Return the methods of ``--method``."""
    parts = (spec.partition("compression=") for spec in options.method or [])
    return [
        Method(strategy.strip() or BASELINE, compression or "none", options.lr)
        for strategy, _, compression in parts
    ]


def chosen_rows(options: argparse.Namespace) -> dict[tuple[str, int], list[Method]]:
    """Return the rows that the command line selects."""
    rows = ROWS
    if options.recommended:
        rows = {
            (name, 2): [method._replace(seeds=MORE_SEEDS.get(name, 3)) for method in RECOMMENDED]
            for name in TASKS
        }
    elif options.method:
        methods = [Method(BASELINE), *given_methods(options)]
        names, sizes = options.task or ["text"], options.workers or [2]
        rows = {(name, workers): methods for name in names for workers in sizes}
    return {
        (name, workers): [
            m._replace(seeds=options.seeds or m.seeds, beta1=options.beta1) for m in methods
        ]
        for (name, workers), methods in rows.items()
        if name in (options.task or TASKS) and workers in (options.workers or [workers])
    }


def main() -> None:
    """Train what is missing, print the tables, and plot them."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--task", action="append", choices=TASKS, help="may be repeated")
    parser.add_argument("--workers", action="append", type=int, choices=WORKERS, help="likewise")
    parser.add_argument("--seeds", type=int, help="seeds of every row (default: 3 or 1)")
    parser.add_argument("--method", action="append", metavar="SPEC", help="may be repeated")
    parser.add_argument("--lr", type=float, help="rate of each --method (default: the baseline's)")
    parser.add_argument("--recommended", action="store_true", help="bf16, fp8 and auto")
    parser.add_argument("--time", action="store_true", help="measure the time on a slow link")
    parser.add_argument("--rate", action="append", help="a link of --time; may be repeated")
    parser.add_argument("--beta1", type=float, help="AdamW's momentum (default: the task's)")
    parser.add_argument("--results", type=Path, help="reuse and extend this file of runs")
    parser.add_argument("--picture", type=Path)
    parser.add_argument("--markdown", type=Path)
    options = parser.parse_args()
    if options.lr and not options.method:
        parser.error("--lr needs --method")
    if options.time and any((options.task, options.workers, options.seeds, options.beta1)):
        parser.error("--time trains one seed of text; use only --method and --rate to select")
    if options.time and any(make(m.compression).warmup for m in given_methods(options)):
        parser.error("--time would time the uncompressed warm-up; add warmup=0 to the compression")
    if options.rate and not options.time:
        parser.error("--rate needs --time")
    with tempfile.TemporaryDirectory() as folder:
        results = (options.results or Path(folder, "results.jsonl")).resolve()
        if options.rate:
            methods = (
                [TIMED_BY_RATE[0], *given_methods(options)] if options.method else TIMED_BY_RATE
            )
            tables = [time_to_loss(methods, results, 4, rate, 0) for rate in options.rate]
        elif options.time:
            methods = [TIMED[0], *given_methods(options)] if options.method else TIMED
            tables = [time_to_loss(methods, results, 2, RATE, LATENCY)]
        else:
            rows = chosen_rows(options)
            if not rows:
                parser.error("no table has this --task and --workers; give rows with --method")
            if any(workers > 4 and TASKS[name].data not in ON_THREADS for name, workers in rows):
                parser.error("only the tasks on threads have batches for more than 4 workers")
            runs = (run for key in rows for method in rows[key] for run in runs_of(*key, method))
            outcomes = complete(runs, results)
            panels = {key: points(*key, methods, outcomes) for key, methods in rows.items()}
            tables = [table(*key, found) for key, found in panels.items()]
            if options.picture:
                draw(panels, options.picture)
    for each in tables:
        printing.show(each, width=160)
    if options.markdown:
        options.markdown.write_text("\n".join(map(printing.markdown, tables)))


if __name__ == "__main__":
    main()
