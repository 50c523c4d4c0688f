"""What the tables of recommended options share: their format, their pairs, and their checks.

The tables are in cuda_jobs/test_recommended_options.py and parallel/test_keras_recommended.py.
"""

import itertools
import logging
from types import SimpleNamespace

import numpy as np
import pytest

from hpc_dl import world
from hpc_dl.sync import options
from hpc_dl.sync.auto import choose

#: The smallest square matrix of float32 that the default rules compress has this many rows.
WIDTH = 128
#: A case saves this many steps before its end, and is resumed from there.
RESUMED_STEPS = 10
#: A clipping threshold that shortens every step.
MAX_NORM = 0.1
#: The factor by which each compression cuts the bytes of two such layers.
RATIOS = {"none": 1, "bf16": 2, "fp8": 3.9, "eden": 18, "rules": 6.3}
#: The relative error of an update that is computed in each precision, or sent in each format.
ERRORS = {
    "float32": 0.001,
    "bfloat16": 0.05,
    "float16": 0.01,
    "none": 0,
    "bf16": 0.01,
    "fp8": 0.05,
    "eden": 0.5,
    "rules": 0.5,
}


class Case(SimpleNamespace):
    """A row of a table, with an attribute for each column."""

    def __str__(self):
        return "-".join(map(str, vars(self).values()))

    def but(self, **values):
        return Case(**vars(self) | values)

    @property
    def scheme(self):
        """The compression that is in effect at the end; see ``prefer_the_last_candidate``."""
        if self.compression != "auto":
            return self.compression
        return "bf16" if self.accumulation == "reduced" else "fp8"

    @property
    def is_unchecked(self):
        """Whether the case quantizes earlier passes again, which is refused by default."""
        return self.accumulation == "reduced" and self.compression in ("fp8", "eden", "rules")

    @property
    def passes(self):
        return 1 if self.accumulation == "off" else 2

    @property
    def saved_step(self):
        return self.steps - RESUMED_STEPS

    @property
    def overflows(self):
        """The steps in which one rank's gradients overflow: one before the save, and one after."""
        return (self.saved_step - 4, self.saved_step + 4) if self.precision == "float16" else ()


def in_its_suite(case):
    """Leave a row to the slow suite, unless it combines ``fp8`` with ZeRO or DDP."""
    in_ci = case.compression == "fp8" and case.layout != "plain"
    return pytest.param(case, id=str(case), marks=[] if in_ci else pytest.mark.slow)


def table(text):
    """Return the cases of a table whose first line names its columns."""
    header, *rows = (line.split() for line in text.strip().splitlines())
    rows = [[int(word) if word.isdigit() else word for word in row] for row in rows]
    return [Case(**dict(zip(header, row, strict=True))) for row in rows]


def missing_pairs(cases, refused):
    """Return the pairs of values from two columns that are neither in a case nor refused."""
    rows = [{k: v for k, v in vars(case).items() if k != "steps"} for case in cases]
    values = sorted({item for row in rows for item in row.items()})
    pairs = [dict(pair) for pair in itertools.combinations(values, 2) if pair[0][0] != pair[1][0]]
    known = [*rows, *refused]
    return [pair for pair in pairs if not any(pair.items() <= row.items() for row in known)]


def prefer_the_last_candidate(monkeypatch):
    """Let ``auto`` measure everything, but then choose as on a very slow network.

    Between the ranks of one machine it would nearly always choose not to compress. Returns a list
    that receives each chooser.
    """
    choosers = []

    class Recorded(choose.Chooser):
        def __init__(self, *arguments):
            super().__init__(*arguments)
            choosers.append(self)

    monkeypatch.setattr(choose, "Chooser", Recorded)
    monkeypatch.setattr(choose, "best", lambda predictions, gain: predictions[-1])
    return choosers


def record_replica_checks(monkeypatch, module):
    """Return a list that receives each step after which a module compares the replicas."""
    steps = []
    check = module.check_replicas

    def recorded(comm, named, when, *others):
        steps.append(when)
        check(comm, named, when, *others)

    monkeypatch.setattr(module, "check_replicas", recorded)
    return steps


def regression_data(batches, rows):
    """Return the inputs and targets of a linear problem, each of shape (batches, rows, WIDTH)."""
    generator = np.random.default_rng(0)
    x = generator.standard_normal((batches, rows, WIDTH), np.float32)
    return x, x @ generator.standard_normal((WIDTH, WIDTH), np.float32) / np.float32(WIDTH**0.5)


def assert_compressed(case, before, after, scattered):
    """Check the traffic between two moments.

    ``scattered`` has the ratios of the compressions with which ZeRO reduce-scatters.
    """
    ratio = (after.bytes_dense - before.bytes_dense) / (after.bytes_sent - before.bytes_sent)
    ratios = RATIOS | scattered if case.layout.startswith("zero") else RATIOS
    # On the host, a rank sends no payload in a step in which its gradients overflow.
    assert ratio == pytest.approx(ratios[case.scheme], rel=0.15), ratio


def assert_periodic_checks(case, steps):
    """Check that the replicas were compared up to the last step at which that was due."""
    assert (1000 if case.steps > 1000 else 100) in steps


def assert_same_update(case, update, expected):
    """Compare the change of the weights in the last steps with that in a single process."""
    error = np.linalg.norm(update - expected) / np.linalg.norm(expected)
    assert error < ERRORS[case.precision] + ERRORS[case.scheme], error


def forget_warnings():
    """Let a case warn of its optimizer again, if an earlier test in this process has done so."""
    options._warn.cache_clear()


def assert_only_expected_warnings(case, caplog):
    """Check that the compression has warned as the guide says, and of nothing else.

    The guard warns if it suspends compression, and a resume if it drops a residual.
    """
    expected = set()
    if case.compression in ("eden", "rules") and case.optimizer == "sgd" and not case.is_unchecked:
        expected.add("Use 'fp8' unless")
    # Other loggers also warn of a slow rank or disk, which depends on the machine's load.
    records = [r for r in caplog.records if r.name in ("hpc_dl.compress", "hpc_dl.omissions")]
    logged = [r.getMessage() for r in records if r.levelno >= logging.WARNING]
    found = {next((part for part in expected if part in text), text) for text in logged}
    assert found == (expected if world.rank() == 0 else set())
