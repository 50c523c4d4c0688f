"""A trial of Hydra's ``--multirun`` that continues another one gets a warning."""

import sys
from argparse import Namespace

import pytest

from hpc_dl.checkpoint import Checkpointer

pytestmark = pytest.mark.system


@pytest.mark.parametrize(
    ("job", "overrides", "warns"),
    [
        (Namespace(num=1), ["lr=2"], True),
        (Namespace(num=0), ["lr=1"], False),
        (Namespace(num=1), ["lr=1"], False),
        (Namespace(num=0), ["lr=1", "epochs=9"], False),
        (Namespace(), ["lr=1", "evaluate=true"], False),
    ],
    ids=["another trial", "a restart", "a larger grid", "more epochs", "a single run"],
)
def test_the_other_trial_is_named(job, overrides, warns, tmp_path, monkeypatch, caplog):
    # Hydra is not among the test dependencies, so this stands in for its configuration.
    config = Namespace(job=Namespace(num=0), overrides=Namespace(task=["lr=1"]))
    module = Namespace(HydraConfig=Namespace(initialized=lambda: True, get=lambda: config))
    monkeypatch.setitem(sys.modules, "hydra.core.hydra_config", module)
    with Checkpointer(tmp_path).track(values={"best": 1}) as checkpoint:
        checkpoint.save(1)
    config.job = job
    config.overrides.task = overrides
    with Checkpointer(tmp_path).track(values={"best": 0}) as checkpoint:
        assert checkpoint.restore() == 1
    assert ("the trial ['lr=1'] has saved" in caplog.text) == warns


def test_a_manifest_hides_the_secrets_among_the_overrides(tmp_path, monkeypatch):
    config = Namespace(job=Namespace(num=0), overrides=Namespace(task=["lr=1", "hub_token=s3cr3t"]))
    module = Namespace(HydraConfig=Namespace(initialized=lambda: True, get=lambda: config))
    monkeypatch.setitem(sys.modules, "hydra.core.hydra_config", module)
    with Checkpointer(tmp_path).track(values={"best": 1}) as checkpoint:
        checkpoint.save(1)
    (manifest,) = tmp_path.glob("step-*/manifest.json")
    assert "['lr=1', 'hub_token=(hidden)']" in manifest.read_text()
