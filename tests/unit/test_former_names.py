"""Programs written for a release still find its modules and names."""

import importlib
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

pytestmark = pytest.mark.system

GOLDEN = Path(__file__).parents[1] / "golden"
IMPORT_ALL = """
import importlib, json, sys
for path in sys.argv[1:]:
    for module, names in json.load(open(path)).items():
        try:
            found = importlib.import_module(f"hpc_dl.{module}".rstrip("."))
            lost = [name for name in names.split() if not hasattr(found, name)]
        except ImportError as error:
            lost = [error]
        for name in lost:
            print("lost:", module, name)

import hpc_dl.torch, hpc_dl.training
assert callable(hpc_dl.torch.comm_hook) and callable(hpc_dl.training.session)
"""


def test_every_name_of_the_releases_can_be_imported() -> None:
    """In a process of its own, because importing some modules initializes MPI."""
    command = [sys.executable, "-c", IMPORT_ALL, *sorted(GOLDEN.glob("names_of_*.json"))]
    done = subprocess.run(command, capture_output=True, text=True, timeout=280, check=False)
    assert done.returncode == 0, done.stderr
    assert [line for line in done.stdout.splitlines() if line.startswith("lost:")] == []


@pytest.mark.parametrize(
    ("former", "name", "current"),
    [
        ("spec", "parse", "core.spec"),
        ("strategies.periodic", "LocalSgd", "strategies.local_sgd"),
        ("comm.tcp.door", "Door", "comm.tcp.door"),
    ],
)
def test_a_star_import_has_the_former_names(former: str, name: str, current: str) -> None:
    names = {}
    exec(f"from hpc_dl.{former} import *", names)
    assert names[name] is getattr(importlib.import_module(f"hpc_dl.{current}"), name)


def test_a_former_name_is_the_thing_itself() -> None:
    from hpc_dl.comm.tcp import door, patience
    from hpc_dl.comm.tcp.connection import AuthenticatedListener
    from hpc_dl.comm.tcp.failure_detector import FailureDetector

    assert door.Door is AuthenticatedListener
    assert patience.Patience is FailureDetector
    with pytest.raises(ImportError, match="cannot import name 'Window'"):
        from hpc_dl.comm.tcp.door import Window  # noqa: F401


def test_a_moved_module_is_the_module_itself() -> None:
    from hpc_dl.checkpoint import lock as former
    from hpc_dl.checkpoint.storage import lock

    assert former is lock
    assert former.BEAT == lock.HEARTBEAT


def test_a_module_that_was_a_package_still_has_modules() -> None:
    from hpc_dl.strategies import gossip
    from hpc_dl.strategies.gossip import adpsgd
    from hpc_dl.strategies.gossip.base import Gossiping

    assert (adpsgd.AdPsgd, Gossiping) == (gossip.AdPsgd, gossip.GossipRunner)


def test_methods_are_found_by_their_former_names() -> None:
    from hpc_dl.checkpoint import Checkpointer
    from hpc_dl.data import ShardedSampler
    from hpc_dl.observe import Progress, Run
    from hpc_dl.training import Plan, Session

    assert Checkpointer.told is Checkpointer.stop_requested
    assert ShardedSampler.share_anew is ShardedSampler.reshard
    assert (Run.take_over, Progress.go_on_after) == (Run.start_recording, Progress.resume_after)
    assert (Session.share_anew, Session.rejoin) == (Session.reshard, Session.complete_epoch)
    assert Plan.share_anew is Plan.reshard


@pytest.mark.parametrize("spec", ["int8", "fp8", "onebit", "natural"])
def test_a_codec_takes_its_residual_by_the_former_keyword(spec: str) -> None:
    from hpc_dl.compress import make

    codec, x = make(spec).compressor, np.linspace(-1, 1, 64, dtype=np.float32)
    left, residual = np.zeros_like(x), np.zeros_like(x)
    payload = codec.encode_with_residual(x, left=left, key=1)
    assert np.array_equal(payload, codec.encode_with_residual(x, residual=residual, key=1))
    assert left.any()
    assert np.array_equal(left, residual)
    with pytest.raises(TypeError, match="'left' is an alias of 'residual'"):
        codec.encode_with_residual(x, left=left, residual=residual, key=1)


def test_a_named_tuple_takes_its_former_fields() -> None:
    from hpc_dl.reduce.exchange import Health

    health = Health(gradient=1, whole=2, product=3, sent=4, left=5, not_finite=0)
    assert (health, health.whole, health.left) == ((1, 2, 3, 4, 5, 0), 2, 5)


@pytest.mark.parametrize("method", ["exchange", "allgather_into_array"])
@pytest.mark.parametrize("inherits", [False, True])
def test_a_communicator_may_implement_either_name(method: str, inherits: bool) -> None:
    from hpc_dl.comm.protocol import Communicator, with_current_names

    own = type("Own", (Communicator,) if inherits else (), {method: lambda self, row: [row]})
    comm = with_current_names(own())
    assert comm.exchange(7) == comm.allgather_into_array(7) == [7]


def test_a_module_that_never_was_is_not_found() -> None:
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("hpc_dl.comm.nothing")
