"""Every strategy learns the digits on four ranks, with and without compression."""

from collections.abc import Callable
from functools import cache
from pathlib import Path

import pytest
from every_strategy import GOAL, VARIANTS, summary
from job_runs import FRAMEWORKS, TIMEOUT, Finished, RunJob

from hpc_dl.strategies import make, names

#: One job trains with all selected variants, and may take this much longer for each.
SECONDS_PER_VARIANT = 40

pytestmark = [
    pytest.mark.system,
    pytest.mark.needs("mpirun"),
    pytest.mark.timeout(TIMEOUT + SECONDS_PER_VARIANT * len(VARIANTS) + 60),
]


CASES = [
    pytest.param(
        framework.values[0],
        number,
        marks=framework.marks,
        id=f"{', '.join(variant)}-{framework.values[0]}",
    )
    for framework in FRAMEWORKS
    for number, variant in enumerate(VARIANTS)
]


@pytest.fixture(scope="module")
def trained(run_job: RunJob, request: pytest.FixtureRequest) -> Callable[[str], Finished]:
    """Return a function that runs all selected variants of a framework, in one job."""
    script = Path(__file__).with_name("every_strategy.py")
    here = [item for item in request.session.items if item.path == request.path]
    chosen = [item.callspec.params for item in here if hasattr(item, "callspec")]

    @cache
    def trained(framework: str) -> Finished:
        options = ("--framework", framework, "--checkpoint-every", 0)
        numbers = [str(each["number"]) for each in chosen if each["framework"] == framework]
        timeout = TIMEOUT + SECONDS_PER_VARIANT * len(numbers)
        return run_job("digits", *options, ranks=4, by=[script, ",".join(numbers)], timeout=timeout)

    return trained


def test_every_strategy_has_a_variant() -> None:
    assert {make(variant.strategy).name for variant in VARIANTS} == set(names())


@pytest.mark.parametrize(("framework", "number"), CASES)
@pytest.mark.slow
def test_four_ranks_learn_the_digits(
    framework: str, number: int, trained: Callable[[str], Finished]
) -> None:
    runs, variant = trained(framework), VARIANTS[number]
    found = summary(variant.folder(runs.folder))
    assert found, runs.out + runs.err
    assert (found["framework"], found["world_size"]) == (framework, 4)
    assert found["test_accuracy"] >= GOAL
