"""What the options of the jobs mean for one of several ranks."""

import click
import pytest
from click.testing import CliRunner

from hpc_dl.errors import OptionError
from hpc_dl.jobs.training.options import JobOptions, job_options, learning_rate

pytestmark = pytest.mark.system


def parse(*arguments: str) -> JobOptions:
    parsed: list[JobOptions] = []

    @click.command()
    @job_options(epochs=1, batch_size=8, lr=0.1)
    def job(**options: object) -> None:
        parsed.append(JobOptions(**options))  # type: ignore[arg-type]

    result = CliRunner().invoke(job, arguments)
    assert result.exit_code == 0, result.output
    return parsed[0]


@pytest.mark.parametrize(
    ("strategy", "expected"),
    [("allreduce", 0.4), ("local_sgd:every=8", 0.1)],
    ids=["a step has the batches of all ranks", "a step has one batch"],
)
def test_the_learning_rate_grows_with_the_batch_of_a_step(strategy: str, expected: float) -> None:
    assert learning_rate(parse("--strategy", strategy), size=4) == pytest.approx(expected)
    assert learning_rate(parse("--strategy", strategy, "--lr", "0.5"), size=1) == 0.5


def test_ranks_keep_the_batch_of_a_step_only_if_they_share_it() -> None:
    assert not parse().keeps_batch
    assert parse("--keep-batch").keeps_batch
    with pytest.raises(OptionError, match="--strategy parameter_server: only allreduce"):
        assert parse("--keep-batch", "--strategy", "parameter_server").keeps_batch
