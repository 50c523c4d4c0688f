"""Run a state machine with a fixed seed, or with ever new seeds for a given time.

=========================  ==================================================================
``HPC_DL_TEST_SECONDS=N``  Keep drawing new seeds for N seconds. Use ``pytest -s`` to see them.
``HPC_DL_TEST_SEED=N``     Use this seed, to repeat a failure that a long run has printed.
``HPC_DL_TEST_SHRINK=0``   Report the first failing sequence as it is, without shortening it.
=========================  ==================================================================
"""

import os
import secrets
import time
from collections import Counter
from collections.abc import Iterator

import hypothesis
from hypothesis import HealthCheck, Phase
from hypothesis.stateful import RuleBasedStateMachine, run_state_machine_as_test

SECONDS = float(os.environ.get("HPC_DL_TEST_SECONDS") or 0)
SEED = int(os.environ.get("HPC_DL_TEST_SEED") or 0)
SHRINK = os.environ.get("HPC_DL_TEST_SHRINK") != "0"

_totals: Counter[str] = Counter()


def count(event: str) -> None:
    """Count an event in the totals that ``explore`` returns, and in Hypothesis's statistics."""
    if hypothesis.currently_in_test_context():
        hypothesis.event(event)
    _totals[event] += 1


def explore(machine: type[RuleBasedStateMachine], *, examples: int, steps: int) -> Counter[str]:
    """Run ``examples`` sequences of up to ``steps`` rules for each seed.

    Returns:
        How often each event was counted, and the number of sequences under ``"examples"``.
    """
    settings = hypothesis.settings(
        max_examples=examples,
        stateful_step_count=steps,
        phases=[Phase.generate, Phase.shrink] if SHRINK else [Phase.generate],
        database=None,
        deadline=None,
        derandomize=False,  # the seed below does that, and does not change with the test's source
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
    )

    def start() -> RuleBasedStateMachine:
        _totals["examples"] += 1
        return machine()

    _totals.clear()
    try:
        for seed in _seeds():
            print(f"HPC_DL_TEST_SEED={seed} after {_totals['examples']} examples", flush=True)
            run_state_machine_as_test(hypothesis.seed(seed)(start), settings=settings)
    finally:
        for event, number in sorted(_totals.items()):
            print(f"{number:9,}  {event}")
    return _totals.copy()


def _seeds() -> Iterator[int]:
    if not SECONDS:
        yield SEED
        return
    end = time.monotonic() + SECONDS
    while time.monotonic() < end:
        yield secrets.randbits(32)
