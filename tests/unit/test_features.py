"""Every combination in docs/reference/features.md behaves as the page says, on threads."""

from functools import partial

import pytest
from elastic_ranks import Job, kill
from features import OPTIONS, Cell, KerasTrainer, TorchTrainer, cells, outcome, train

from hpc_dl import world
from hpc_dl.comm import run_threads
from hpc_dl.core.step_clock import clock
from hpc_dl.data.sampling import speed

pytestmark = [
    pytest.mark.system,
    pytest.mark.filterwarnings("ignore:__array__ implementation:DeprecationWarning"),
]


@pytest.fixture(autouse=True)
def _time_in_reductions(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let ``balance`` count reductions instead of seconds.

    Ranks that are threads share one step clock, on which a step can take no time at all.
    """
    monkeypatch.setattr(speed, "compute_clock", lambda: float(clock.times().steps))


def run(trainer_class: type, framework: str, features: set[str]) -> None:
    """Train on a few ranks. In an elastic job, the last one dies after its second step."""

    def elastic_rank(comm, member):
        def after_step(step):
            if (member.number, step) == (2, 1):
                kill(member)

        train(trainer_class, features, after_step)

    def plain_rank(comm):
        world.init_framework(comm, framework=framework)
        train(trainer_class, features, lambda step: None)
        world.shutdown()

    if "Elastic" in features:
        assert set(Job(3, elastic_rank, framework).run()) == {0, 1}
    else:
        run_threads(4 if "Adasum" in features else 3, plain_rank)


@pytest.mark.parametrize("cell", cells("PyTorch"), ids=str)
def test_pytorch(cell: Cell, caplog: pytest.LogCaptureFixture) -> None:
    training = partial(run, TorchTrainer, "torch", {cell.row, cell.column})
    assert outcome(training, caplog) == cell.claim


@pytest.mark.slow  # Each cell traces a graph.
@pytest.mark.parametrize("cell", cells("Keras"), ids=str)
def test_keras(cell: Cell, caplog: pytest.LogCaptureFixture) -> None:
    training = partial(run, KerasTrainer, "tensorflow", {cell.row, cell.column})
    assert outcome(training, caplog) == cell.claim


@pytest.mark.parametrize("heading", ["PyTorch", "Keras"])
def test_every_feature_is_explained_and_in_the_table(heading: str) -> None:
    assert {name for cell in cells(heading) for name in cell[:2]} == set(OPTIONS)
    assert {cell.row for cell in cells("Features")} == set(OPTIONS)
