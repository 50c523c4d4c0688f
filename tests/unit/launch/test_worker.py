"""What a rank does with its script."""

import functools
import sys
import weakref
from types import SimpleNamespace

import pytest

from hpc_dl.launch import worker

pytestmark = pytest.mark.system


class Model:
    """Stands for torch's DistributedDataParallel."""


class Other:
    """Any other object of a script."""


@pytest.mark.parametrize(("ranks", "stays"), [(0, True), (2, False)])
def test_models_that_outlive_their_process_group_are_never_freed(
    monkeypatch: pytest.MonkeyPatch, ranks: int, stays: bool
) -> None:
    """They would wait for threads of the group, which may wait for Python's lock."""
    parallel = SimpleNamespace(DistributedDataParallel=Model)
    monkeypatch.setitem(sys.modules, "torch.nn.parallel", parallel)
    monkeypatch.setattr(worker, "process_group_size", lambda: ranks)
    variables = {"model": Model(), "other": Other()}
    model, other = map(weakref.ref, variables.values())
    worker.keep_models(variables)
    variables.clear()
    assert (model() is not None) is stays
    assert other() is None


@pytest.mark.parametrize(("workers", "left"), [((0, 3), False), ((0, 1), True)])
def test_a_rank_that_was_to_leave_does_not_tell_that_the_run_has_finished(
    monkeypatch: pytest.MonkeyPatch, workers: tuple[int, ...], left: bool
) -> None:
    member = SimpleNamespace(number=3, view=SimpleNamespace(workers=workers))
    local_member = functools.cache(lambda: member)
    module = SimpleNamespace(local_member=local_member)
    monkeypatch.setitem(sys.modules, "hpc_dl.comm.tcp.member", module)
    assert not worker.has_left_early()  # It has not joined the job.
    local_member()
    assert worker.has_left_early() is left
