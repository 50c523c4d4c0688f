"""A Checkpointer makes no rank wait between the rounds of a strategy, and still saves and stops."""

import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer, Interrupted, Store
from hpc_dl.checkpoint.saving import save_session
from hpc_dl.checkpoint.scheduling import save_scheduler, status_exchange
from hpc_dl.checkpoint.scheduling.save_scheduler import SaveScheduler
from hpc_dl.checkpoint.scheduling.stop import Reason
from hpc_dl.errors import UnsupportedError
from unit.checkpoint.test_checkpointer import on_ranks

pytestmark = pytest.mark.system


STEP_SECONDS, EVERY = 0.25, 8


class Training:
    """One rank's model under a strategy, with a clock that only its steps advance."""

    local = threading.local()

    def __init__(self, folder: Path, strategy: str = f"local_sgd:every={EVERY}", **options: Any):
        self.local.now = 0.0
        self.model = torch.nn.Linear(4, 1, bias=False)
        torch.nn.init.ones_(self.model.weight)
        sgd = torch.optim.SGD(self.model.parameters(), 0.01, momentum=0.5)
        self.optimizer = hvd.DistributedOptimizer(
            sgd, self.model.named_parameters(), strategy=strategy
        )
        self.checkpoint = Checkpointer(folder, keep=None, **options)
        self.checkpoint.track(model=self.model, optimizer=self.optimizer)

    def run(self, steps: int, after: Callable[[int], object] = id) -> list[float]:
        with self.checkpoint as checkpoint:
            for step in range((checkpoint.restore() or 0) + 1, steps + 1):
                generator = torch.Generator().manual_seed(2 * step + hvd.rank())
                self.optimizer.zero_grad()
                (self.model(torch.randn(8, 4, generator=generator)) - 1).square().mean().backward()
                self.optimizer.step()
                self.local.now += STEP_SECONDS
                checkpoint.step(step)
                after(step)
            self.optimizer.finish()
        return self.model.weight.flatten().tolist()


@pytest.fixture(autouse=True)
def _clock(monkeypatch: pytest.MonkeyPatch) -> None:
    scheduler = partial(SaveScheduler, now=lambda: Training.local.now)
    monkeypatch.setattr(save_session, "SaveScheduler", scheduler)
    for module in (status_exchange, save_scheduler):  # Exchanges take no time.
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: 0.0, time=time.time))


def test_no_rank_waits_for_a_straggler_within_a_round(tmp_path: Path) -> None:
    begins = range(2 * EVERY + 1, 6 * EVERY, EVERY)
    has_run_ahead = {step: threading.Event() for step in begins}

    def after(step: int) -> None:
        if hvd.rank() == 0 and step - (EVERY - 2) in begins:
            has_run_ahead[step - (EVERY - 2)].set()
        if hvd.rank() == 1 and step in begins:
            assert has_run_ahead[step].wait(20), f"rank 0 waits in the round of step {step}"

    first, second = on_ranks(2, lambda _: Training(tmp_path).run(6 * EVERY, after))
    assert first == second


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["local_sgd:every=1000", "diloco:every=8"])
def test_a_stop_is_soon_and_resumes_exactly(tmp_path: Path, strategy: str) -> None:
    def stop(_: object) -> None:
        training = Training(tmp_path / "stopped", strategy)

        def after(step: int) -> None:
            if (hvd.rank(), step) == (1, 27):
                training.checkpoint._session.watcher._reason = Reason.SIGUSR1

        with pytest.raises(Interrupted):
            training.run(100, after)

    on_ranks(2, stop)
    (saved,) = Store(tmp_path / "stopped").entries()
    assert 27 < saved.step <= 27 + 4 / STEP_SECONDS
    resumed = on_ranks(2, lambda _: Training(tmp_path / "stopped", strategy).run(60))
    assert resumed == on_ranks(2, lambda _: Training(tmp_path / "whole", strategy).run(60))


@pytest.mark.parametrize("interval", [{"every_steps": 13}, {"every_seconds": 13 * STEP_SECONDS}])
def test_saves_keep_their_interval(tmp_path: Path, interval: dict[str, Any]) -> None:
    on_ranks(2, lambda _: Training(tmp_path, **interval).run(45))
    first, *later = sorted(entry.step for entry in Store(tmp_path).entries())
    assert later == [first + 13, first + 26, 45]


@pytest.mark.parametrize(
    ("strategy", "more"), [("local_sgd", 10), ("local_sgd", 40), ("gossip:kind=dpsgd", 40)]
)
def test_uneven_steps_are_refused_on_all_ranks(tmp_path: Path, strategy: str, more: int) -> None:
    def main(_: object) -> None:
        with pytest.raises(UnsupportedError, match="synchronised=True"):
            Training(tmp_path, strategy).run(20 + more * hvd.rank())

    on_ranks(2, main)
