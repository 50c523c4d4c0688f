"""Objects between ranks are signed with the job's key, on every communicator."""

import pickle

import pytest

from hpc_dl import world
from hpc_dl.cluster.signing import job_key
from hpc_dl.errors import HpcDlError
from hpc_dl.world import collectives

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.ranks(2, comm=("torch", "horovod"), suite="slow"),
]


class Loud:
    def __reduce__(self):
        return pytest.fail, ("an unsigned object was unpickled",)


@pytest.fixture(autouse=True)
def _initialized():
    world.init_framework()


def test_all_ranks_have_one_key():
    assert len(job_key()) == 32
    assert world.allgather_object(job_key()) == [job_key()] * world.size()


def test_an_unsigned_object_is_not_unpickled(monkeypatch):
    if world.rank() == 0:
        monkeypatch.setattr(collectives, "dumps", pickle.dumps)
        world.broadcast_object(Loud())
    else:
        with pytest.raises(HpcDlError, match="not signed"):
            world.broadcast_object(None)
    with pytest.raises(HpcDlError, match="not signed"):
        world.allgather_object(Loud())
