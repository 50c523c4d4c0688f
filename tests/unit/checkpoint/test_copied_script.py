"""A renamed copy of a training script does not end with the result of the original's run."""

import sys

import pytest

from hpc_dl.checkpoint import Checkpointer, CheckpointError

torch = pytest.importorskip("torch")
hvd = pytest.importorskip("hpc_dl.torch")

pytestmark = pytest.mark.system


@pytest.fixture
def train(tmp_path, monkeypatch):
    """Return a function that runs a script, and returns its loader and the epochs it trained."""

    def run(script, epochs, **options):
        monkeypatch.setattr(sys, "argv", [script])
        loader = hvd.DataLoader(torch.arange(4), batch_size=2, seed=0)
        trained = []
        with Checkpointer(tmp_path, **options).track(loader=loader) as checkpoint:
            checkpoint.restore()
            for epoch in loader.epochs(epochs):
                trained.append(epoch)
                for _ in loader:
                    checkpoint.step()
        return loader, trained

    hvd.init()
    assert run("train.py", 2)[1] == [0, 1]
    yield run
    hvd.shutdown()


def test_a_copy_is_refused_although_no_epoch_is_left(train):
    with pytest.raises(CheckpointError, match="another experiment, which differs in script"):
        train("train_v2.py", 2)
    assert train("train.py", 2)[1] == []
    assert train("train_v2.py", 3, may_change=["script"])[1] == [2]


def test_another_script_may_load_and_go_on_without_the_directory(train):
    loader, trained = train("evaluate.py", 0)
    assert trained == []
    assert list(loader.epochs(3)) == [2]
