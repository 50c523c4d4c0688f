"""Strategies by name, and the errors for names and options that are not valid."""

from dataclasses import fields

import pytest

from hpc_dl.comm import SerialCommunicator, run_threads
from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.strategies import make, names
from hpc_dl.testing.strategies import LeastSquares, begin

pytestmark = pytest.mark.system


@pytest.mark.parametrize("name", names())
def test_a_name_and_its_default_options_make_the_same_strategy(name: str) -> None:
    made = make(name)
    assert made.name == name
    assert made.summary
    assert make({"name": name, **{f.name: getattr(made, f.name) for f in fields(made)}}) == made
    assert make(made) is made


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ("ring", r"unknown strategy 'ring'; valid: allreduce, async_lock, diloco"),
        ("local_sgd:evry=2", r"unknown option 'evry' for strategy 'local_sgd'; valid.*every"),
        ("local_sgd:every=0", r"every=0; valid: 1 or more"),
        ("local_sgd:every=x", r"every='x': give a int"),
        ("allreduce:delayed=2", r"delayed=2; valid: 0 or 1"),
        ("fedavg:fraction=0", r"fraction=0; valid: above 0, up to 1"),
        ("fedavg:deadline=-1", r"deadline=-1; valid"),
        ("diloco:momentum=1", r"momentum=1; valid: from 0 to below 1"),
        ("easgd:alpha=2", r"alpha=2; valid: above 0, up to 1"),
        ("gossip:kind=loud", r"unknown kind 'loud'; valid: adpsgd, dpsgd, sgp"),
        ("gossip:topology=star", r"unknown topology 'star'"),
        ("parameter_server:mode=lazy", r"unknown mode 'lazy'; valid: async, ssp, sync"),
        ("parameter_server:staleness=-1", r"staleness=-1; valid: 0 or more"),
        ("parameter_server:servers=0", r"servers=0; valid: 1 or more"),
        ("async_lock:p=0", r"p=0; valid: above 0, up to 1"),
        ("async_lock:p=1.5", r"p=1.5; valid: above 0, up to 1"),
        ({"every": 3}, r"a mapping needs a 'name'"),
        (3, r"strategy=3: pass a name"),
    ],
)
def test_an_invalid_spec_names_the_valid_ones(spec, message: str) -> None:
    with pytest.raises(OptionError, match=message):
        make(spec)


def test_more_servers_than_ranks_are_refused() -> None:
    with pytest.raises(OptionError, match=r"servers=3 on 2 rank.*valid: 1\.\.2"):
        make("parameter_server:servers=3").check(2)


@pytest.mark.parametrize("name", [n for n in names() if make(n).messages])
def test_a_communicator_without_messages_names_the_remedy(name: str) -> None:
    comm = SerialCommunicator()  # It has collectives only, like Horovod's.
    with pytest.raises(UnsupportedError, match=r"has collectives only. Use MPI"):
        begin(name, comm, LeastSquares(), "none")


def test_hogwild_names_the_communicator_that_has_shared_memory() -> None:
    with pytest.raises(UnsupportedError, match=r"needs shared memory.*Use MPI"):
        begin("hogwild", SerialCommunicator(), LeastSquares(), "none")


@pytest.mark.parametrize("compression", ["powersgd", "signsgd", "dgc", "topk:warmup=3"])
def test_compression_that_needs_all_ranks_is_refused_for_messages(compression: str) -> None:
    with pytest.raises(OptionError, match=r"valid here: fp16, bf16"):
        run_threads(2, lambda comm: begin("gossip", comm, LeastSquares(), compression))
