"""Keep the `Ledger` of a rank, for the goodput in ``hpc-dl status`` and ``report``.

At most `SAMPLED_RANKS` ranks of a job do so. A step only increments a counter; a thread reads the
step clock once a second and writes the file, so a slow file system cannot hold up training.
"""

import atexit
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from hpc_dl.cluster.launcher_env import ELASTIC, LAUNCHED, NEW_RUN_DIR, RUN_DIR, RankPlacement
from hpc_dl.core.files import replace_file
from hpc_dl.core.peak_flops import PEAK_TFLOPS, peak_flops, positive_variable
from hpc_dl.core.step_clock import REPORT, clock
from hpc_dl.errors import OptionError
from hpc_dl.health import instrumentation
from hpc_dl.health.instrumentation import median_low
from hpc_dl.health.ledger import FOLDER, Ledger, LedgerInterval, append_interval, encode
from hpc_dl.health.settings import ENABLED
from hpc_dl.health.threads import start_hidden

#: The model FLOPs of one step on one rank, for scripts that do not call ``set_flops``.
FLOPS_PER_STEP = "HPC_DL_FLOPS_PER_STEP"
SAMPLED_RANKS = 8
#: The seconds between two readings of the clock, and the maximum between two writes. A killed rank
#: loses at most these seconds or 1 % of its ledger, whichever is less.
INTERVAL = 1.0
MAX_WRITE_INTERVAL = 10.0
#: Seconds that an exiting rank waits for its last write.
_EXIT_TIMEOUT = 2.0


def is_sampled(rank: int, size: int) -> bool:
    """Return whether a rank of a fixed-size job keeps a ledger.

    The ranks are spread over the job, with an odd stride so that their local ranks differ.
    """
    return rank % (-(-size // SAMPLED_RANKS) | 1) == 0


def start(place: RankPlacement, environ: Mapping[str, str] = os.environ) -> None:
    """Begin to account for this rank's time, if it is sampled and the job has a run directory."""
    has_folder = environ.get(RUN_DIR) or environ.get(NEW_RUN_DIR)
    if not has_folder or environ.get(ENABLED) == "0":
        return
    if not (ELASTIC in environ or is_sampled(place.rank, place.size or 1)):
        return
    accountant = Accountant(place, environ)
    try:
        start_hidden(accountant.run)
    except RuntimeError as error:  # The limit on threads has been reached.
        accountant.warn(f"goodput is not recorded: {error}")
        return
    accountant.script.is_starting = True
    instrumentation.watch_steps()
    instrumentation.watch_loaders()
    instrumentation.watch_checkpoints()
    clock.on_step = accountant.count
    atexit.register(accountant.close, os.getpid())


class Accountant:
    """Counts one rank's steps, and turns readings of the step clock into its ledger."""

    def __init__(self, place: RankPlacement, environ: Mapping[str, str]) -> None:
        self._size, self._elastic = place.size or 1, ELASTIC in environ
        self._given, self._proposed = environ.get(RUN_DIR), environ.get(NEW_RUN_DIR)
        per_node: float = place.local_size or self._size
        launched, nodes = None, int(-(-self._size // per_node))
        if place.local_size is None and "SLURM_STEP_NUM_NODES" in environ:  # srun exports none.
            nodes = int(environ["SLURM_STEP_NUM_NODES"])
            per_node = self._size / nodes
        with suppress(ValueError):
            at, hosts = environ.get(LAUNCHED, "").split()
            launched = float(at)
            if not self._elastic:  # The hosts may have different numbers of ranks.
                nodes, per_node = int(hosts), self._size / int(hosts)
        now = time.time()
        self._header = Ledger(
            place.rank, place.node, now, now, False, launched, nodes, per_node, self._elastic
        )
        self.script = instrumentation.observed
        self._counts: dict[object, int] = {}
        """The steps since the last reading, by who has counted them."""
        self._first_step: float | None = None
        self._last_step: float | None = None
        self._has_exact_steps = self._samples_ddp = self._closed = self._warned = False
        self._totals = _read_clock()
        self._samples, self._batches = 0, deque[int](maxlen=15)
        self._intervals: list[LedgerInterval] = []
        self._sizes = deque[tuple[float, int]](maxlen=1024)
        self._folder: Path | None = None
        self._writes = not self._elastic
        self._wake, self._done = threading.Event(), threading.Event()
        self._flops: float | None = None

    def count(self, source: object, steps: int) -> None:
        """Count steps, on the training thread. Several sources may count the same step."""
        self._last_step = time.time()
        if self._first_step is None:
            self._end_start_up(self._last_step)
            return
        counts = self._counts
        counts[source] = counts.get(source, 0) + steps
        if clock.samples != self._samples:
            self._batches.append(clock.samples - self._samples)
            self._samples = clock.samples
        if self._samples_ddp and isinstance(source, int):
            self._samples_ddp = False
            self.script.sample_ddp()

    def _end_start_up(self, now: float) -> None:
        if self._position()[0] is not None:  # A new rank warms up before it is admitted.
            self._totals, self._samples = _read_clock(), clock.samples
            self._first_step, self.script.is_starting = now, False
            instrumentation.note_training()
            self._wake.set()

    def _position(self) -> tuple[int | None, int]:
        """Return this rank's current number, or None if it is not admitted, and the world size."""
        if self._elastic and self.script.rank_and_size is not None:
            return self.script.rank_and_size()
        return self._header.rank, self._size

    def read(self, now: float) -> Ledger:
        """End an interval, and return the ledger so far."""
        if self.script.has_compiled_step:
            self.script.has_compiled_step, self._last_step = False, now
            if self._first_step is None:
                self._end_start_up(now)
        rank, size = self._position()
        # The lowest ranks of an elastic job are its oldest, so the sample rarely changes.
        self._writes |= rank is not None and rank < SAMPLED_RANKS
        first = self._first_step
        if first is not None and rank is not None:
            if not self._sizes or self._sizes[-1][1] != size:
                self._sizes.append((now if self._sizes else first, size))
            if now > (self._intervals[-1].end if self._intervals else first):
                append_interval(self._intervals, first, self._interval(now))
        sampled = "" if self.script.ddp_reduction is None else "sampled"
        return self._header._replace(
            time=now,
            closed=self._closed,
            first_step=first,
            last_step=self._last_step,
            intervals=self._intervals,
            sizes=list(self._sizes),
            saves=list(clock.saves),
            restores=list(clock.restores),
            loaded=self.script.loaded,
            waits="measured" if clock.times().steps else sampled,
        )

    def _interval(self, now: float) -> LedgerInterval:
        counts, self._counts, self._samples_ddp = self._counts, {}, True
        counts = dict(counts)  # The training thread may still be adding to it.
        reported = counts.pop(REPORT, 0)
        self._has_exact_steps |= bool(counts)
        steps = max(counts.values(), default=0) if self._has_exact_steps else reported
        # A total drops for a moment while a step ends.
        before, self._totals = self._totals, tuple(map(max, self._totals, _read_clock()))
        data, saving, waiting, reduction = (
            a - b for a, b in zip(self._totals, before, strict=True)
        )
        if not clock.times().steps:
            reduction = steps * (self.script.ddp_reduction or 0.0)
        # The median ignores the batches of a validation.
        samples = steps * median_low(list(self._batches) or [0])
        flops = steps * (clock.flops or self._flops or 0.0)
        return LedgerInterval(now, data, saving, waiting, reduction, steps, samples, flops)

    def run(self) -> None:
        """Read the clock and write the ledger until `close`. No error reaches the script."""
        has_valid_settings = self._read_settings()
        due = 0.0
        saves = None
        is_last = False
        while not is_last:
            self._wake.clear()
            is_last = self._closed
            try:
                ledger = self.read(time.time())
                if ledger.first_step is not None and has_valid_settings:
                    ledger = ledger._replace(peak_flops=peak_flops())
                # A restart must find the save from which it resumes.
                state = ledger.first_step, ledger.saves[-1:]
                if self._writes and (is_last or ledger.time >= due or state != saves):
                    pause = min(MAX_WRITE_INTERVAL, (ledger.time - ledger.began) / 100)
                    due, saves = ledger.time + pause, state
                    self._write(ledger)
            except Exception as error:
                remedy = "; pass a writable --run-dir" if isinstance(error, OSError) else ""
                self.warn(f"goodput is not recorded: {error}{remedy}")
            if not self._closed:
                self._wake.wait(INTERVAL)
        self._done.set()

    def _read_settings(self) -> bool:
        try:
            self._flops = positive_variable(FLOPS_PER_STEP)
            positive_variable(PEAK_TFLOPS)
        except OptionError as error:
            self.warn(f"MFU is not recorded: {error}")
            return False
        return True

    def _write(self, ledger: Ledger) -> None:
        run = self._folder or clock.run_folder or Path(self._given or self._proposed or "")
        if ledger.first_step is not None and self._folder is None:
            self._folder = run
            if ledger.rank == 0:  # A script that never trains leaves no directory behind.
                run.mkdir(parents=True, exist_ok=True)
        if run.is_dir():
            (run / FOLDER).mkdir(exist_ok=True)
            path = run / FOLDER / f"{ledger.began:.3f}-rank-{ledger.rank}.json"
            replace_file(path, [encode(ledger)], durable=False)

    def warn(self, text: str) -> None:
        """Print the first warning of rank 0."""
        if not self._warned and self._header.rank == 0:
            self._warned = True
            with suppress(OSError, ValueError):
                print(f"hpc-dl: {text}", file=sys.stderr)

    def close(self, process: int) -> None:
        """Have the thread write the final ledger. A forked child has no such thread."""
        if os.getpid() == process:
            self._closed = True
            self._wake.set()
            self._done.wait(_EXIT_TIMEOUT)


def _read_clock() -> tuple[float, ...]:
    """Return the total seconds of each phase of an `LedgerInterval`, including the current step."""
    times = clock.times()
    data, checkpoint = times.data + clock.data, times.checkpoint + clock.checkpoint
    return data, checkpoint, times.waiting, times.reduction
