"""Device-resident exchanges against those on the host, with CPU tensors and any number of ranks.

tests/device/test_torch_compression.py counts their synchronizations on an accelerator.
"""

from typing import Any, NamedTuple

import numpy as np
import pytest
import torch

from hpc_dl.arrays import Parameter, host_view, plan
from hpc_dl.comm import Communicator, Op
from hpc_dl.compress import Limits, Scheme, Unit, make
from hpc_dl.compress.device.powersgd import orthonormalize
from hpc_dl.compress.scheme import warmup
from hpc_dl.sync.bucket_compression import BucketCompression
from hpc_dl.sync.exchange import make_exchange
from hpc_dl.sync.rank_state import reshard
from hpc_dl.testing import run_threads
from hpc_dl.testing.compression.suite import UNIT, noise, unit_for

pytestmark = pytest.mark.system

CPU = torch.device("cpu")
STEPS = 5


class Streamed:
    """Gives a communicator the interface of NCCL for CPU tensors."""

    has_device_streams = True

    def __init__(self, comm: Communicator):
        self._comm = comm

    def __getattr__(self, name: str) -> Any:
        return getattr(self._comm, name)

    def allreduce(self, x: torch.Tensor, op: Op) -> None:
        with np.errstate(all="ignore"):
            self._comm.allreduce(host_view(x), op)

    def allgather_into(self, out: torch.Tensor, x: torch.Tensor) -> None:
        out.numpy()[:] = np.concatenate(self._comm.allgather(x.numpy()))

    def alltoall_into(
        self, out: torch.Tensor, x: torch.Tensor, out_counts: Any = None, in_counts: Any = None
    ) -> None:
        parts = x.split(in_counts or len(x) // self._comm.size)
        received = self._comm.alltoall([part.numpy() for part in parts])
        assert out_counts in (None, [len(part) for part in received])
        out.numpy()[:] = np.concatenate(received)


class Taken(NamedTuple):
    """One step on one rank."""

    out: np.ndarray
    saved: dict[str, np.ndarray]
    health: np.ndarray


def exchanged(
    scheme: Scheme, size: int, resident: bool, unit: Unit = UNIT, wires: tuple[int, ...] = ()
) -> list[list[Taken]]:
    """Run some steps; in step 2 the gradient of rank 0 is not finite, and step 3 resumes."""

    def main(comm: Any) -> list[Taken]:
        def make_one() -> Any:
            where = (Streamed(comm), CPU) if resident else (comm, None)
            made = make_exchange(where[0], unit, scheme, 3, where[1])
            assert made.is_resident == resident
            made.factor = np.float32(0.5)
            return made

        exchange, steps = make_one(), list[Taken]()
        for number in range(STEPS):
            if number == 3:
                exchange = make_one()
                exchange.load_arrays(steps[-1].saved)
            x = noise(unit)(comm.rank, number)
            if number == 2 and comm.rank == 0:
                x[unit.segments[0].offset] = np.inf
            wire = np.dtype(np.float16) if number in wires else None
            exchange.run(torch.from_numpy(x) if resident else x, number, True, wire)
            health = exchange.statistics if resident else exchange.health
            steps.append(Taken(x, exchange.arrays(), np.array([] if health is None else [*health])))
        return steps

    return run_threads(size, main)


def assert_like_the_host(scheme: Scheme, size: int, tolerance: float = 0, **options: Any) -> None:
    resident, host = (exchanged(scheme, size, where, **options) for where in (True, False))
    for rank in range(size):
        for number, (got, wanted) in enumerate(zip(resident[rank], host[rank], strict=True)):
            np.testing.assert_array_equal(got.out, resident[0][number].out)
            np.testing.assert_allclose(got.out, wanted.out, tolerance, tolerance)
            assert got.saved.keys() == wanted.saved.keys()
            for key, value in wanted.saved.items():
                assert got.saved[key].dtype == value.dtype
                np.testing.assert_allclose(got.saved[key], value, tolerance, tolerance, err_msg=key)
            if number != 2:
                np.testing.assert_allclose(got.health[:6], wanted.health, 1e-3, 1e-3)
    assert np.isnan(resident[-1][2].out).any()


@pytest.mark.parametrize(
    "spec",
    [
        "onebit",
        "onebit:error_feedback=bf16",
        "signsgd:scale=0.1",
        "int8",
        "int8:error_feedback=int8",
        "int4:stochastic=true,block=256,error_feedback=fp32",
        "qsgd:norm=l2,bits=2,block=24",
        "fp8:block=24",
        "natural",
        "topk",
        "topk:ratio=0.1,momentum=0.9",
        "topk:error_feedback=off",
        "dgc:ratio=0.02",
        "threshold:value=2.5",
        "bf16:error_feedback=fp32",
        "fp16",
    ],
)
def test_results_and_state_equal_those_on_the_host(spec: str) -> None:
    assert_like_the_host(make(spec), 3)


@pytest.mark.parametrize(
    "spec",
    [
        "powersgd:rank=2",
        "powersgd:rank=3,iterations=2,warm_start=false",
        "powersgd:error_feedback=off",
        "threshold:value=0.5",
    ],
)
def test_results_and_state_differ_only_by_rounding(spec: str) -> None:
    assert_like_the_host(make(spec), 3, 1e-3)


@pytest.mark.parametrize("spec", ["int8", "topk", "threshold:value=3"])
def test_many_ranks_are_summed_in_one_kernel(spec: str) -> None:
    # One level of int8, as a sum in another order may be rounded to the next.
    assert_like_the_host(make(spec), 9, 0.02 if spec == "int8" else 1e-5)


@pytest.mark.parametrize("spec", ["int4", "onebit", "powersgd:rank=1", "threshold:value=1"])
@pytest.mark.parametrize("shapes", [((1,),), ((7,), (1, 1)), ((40, 30), (900, 9), (33,))])
def test_small_buckets_and_empty_shards(spec: str, shapes: tuple[Any, ...]) -> None:
    assert_like_the_host(make(spec), 3, 1e-3, unit=unit_for(*shapes))


@pytest.mark.parametrize("spec", ["onebit", "topk"])
def test_warmup_suspension_and_shared_momentum(spec: str) -> None:
    assert_like_the_host(warmup(make(spec), 1)._replace(shared_momentum=0.9), 2, wires=(2, 3))


@pytest.mark.parametrize("size", [2, 3, 9])
@pytest.mark.parametrize("unit", [UNIT, unit_for((2,))])
def test_top_k_in_two_phases_loses_nothing(size: int, unit: Unit) -> None:
    """It selects from each shard, so the results are not those of the host."""
    ranks = exchanged(make("topk:ratio=0.4"), size, True, unit)
    finite = [number for number in range(STEPS) if number != 2]
    given = sum(noise(unit)(rank, number) for rank in range(size) for number in finite) / size
    applied = 2 * sum(ranks[0][number].out for number in finite)
    kept = sum(steps[-1].saved["residual"] / size + steps[-1].saved["server"] for steps in ranks)
    np.testing.assert_allclose(applied + kept, given, atol=1e-5)
    assert np.linalg.norm(kept) < 0.7 * np.linalg.norm(given)
    for steps in ranks:
        np.testing.assert_array_equal(steps[-1].out, ranks[0][-1].out)


def test_top_k_takes_the_first_of_equal_entries() -> None:
    def main(comm: Any) -> list[int]:
        x = torch.ones(1000)
        x[700] = 2
        exchange: Any = make_exchange(
            Streamed(comm), Unit.single("w", (1000,)), make("topk:ratio=0.01"), 0, CPU
        )
        exchange.run(x, 0)
        return x.nonzero()[:, 0].tolist()

    assert run_threads(1, main) == [[*range(9), 700]]


@pytest.mark.parametrize("spec", ["topk", "topk:ratio=0.4", "threshold:value=3"])
def test_indices_from_an_aborted_collective_are_clamped(spec: str) -> None:
    """On a GPU, an index out of range is an assert that makes the context unusable."""

    class Aborted(Streamed):
        def allgather_into(self, out: torch.Tensor, *_: Any) -> None:
            out.fill_(2**31 - 1)[::2] = -(2**31)

        alltoall_into = allgather_into  # type: ignore[assignment]

    def main(comm: Any) -> None:
        exchange: Any = make_exchange(Aborted(comm), UNIT, make(spec), 0, CPU)
        x = torch.from_numpy(noise()(comm.rank, 0))
        exchange.run(x, 0)
        assert x.isnan().any()
        assert not exchange.arrays()["residual"].any()

    run_threads(2, main)


@pytest.mark.parametrize("scale", [1e-40, 1.0, 1e30])
def test_orthonormalization_takes_dependent_and_zero_columns(scale: float) -> None:
    p = torch.randn(3, 50, 4, generator=torch.Generator().manual_seed(0)).double() * scale
    p[1, :, 1], p[2, :, 0] = p[1, :, 0], 0
    basis = orthonormalize(p)
    torch.testing.assert_close(basis[0].T @ basis[0], torch.eye(4).double())
    torch.testing.assert_close(basis @ basis.mT @ p / scale, p / scale, rtol=0, atol=1e-5)
    assert (torch.linalg.matrix_norm(basis, 2) < 1 + 1e-6).all()


def test_powersgd_recovers_from_a_zero_gradient() -> None:
    def main(comm: Any) -> None:
        unit = Unit.single("w", (40, 30))
        exchange: Any = make_exchange(Streamed(comm), unit, make("powersgd:rank=2"), 0, CPU)
        exchange.run(x := torch.zeros(1200), 0)
        assert not x.any()
        wanted = torch.outer(torch.arange(40.0), torch.linspace(-1, 1, 30)).view(-1)
        exchange.run(x := wanted.clone(), 1)
        torch.testing.assert_close(x, wanted, rtol=1e-4, atol=1e-4)

    run_threads(2, main)


# --- snapshots and the guard ----------------------------------------------------------

LAYOUT = plan(
    [Parameter(name, (64, n), np.dtype(np.float32)) for name, n in (("a", 32), ("b", 64))], 1 << 20
)


def compression_of(comm: Any, spec: str, resident: bool, **options: Any) -> BucketCompression:
    where = (Streamed(comm), CPU) if resident else (comm, None)
    return BucketCompression(where[0], LAYOUT, [make(spec)], device=where[1], **options)


def take(compression: BucketCompression, resident: bool, seed: int) -> None:
    x = np.random.default_rng(seed).standard_normal(LAYOUT.buckets[0].size, np.float32)
    compression.run(0, torch.from_numpy(x) if resident else x)


@pytest.mark.parametrize("resident", [False, True])
@pytest.mark.parametrize("spec", ["onebit", "powersgd", "dgc:ratio=0.02"])
def test_a_snapshot_restores_all_parameters_or_some(spec: str, resident: bool) -> None:
    def main(comm: Any) -> None:
        compression = compression_of(comm, spec, resident)
        take(compression, resident, comm.rank)
        before, snapshot = compression.state_dict(), compression.snapshot()
        take(compression, resident, 2 + comm.rank)
        after = compression.state_dict()
        assert not np.array_equal(before["b"]["residual"], after["b"]["residual"])
        np.testing.assert_equal(snapshot.state_dict(), before)

        compression.restore_where(snapshot, {"a": torch.tensor(False), "b": torch.tensor(True)})
        mixed = {"a": after["a"], "b": before["b"] | {"step": after["b"]["step"]}}
        np.testing.assert_equal(compression.state_dict(), mixed)
        for go_back in (compression.restore, compression.restart, compression.restore):
            go_back(snapshot)
            np.testing.assert_equal(compression.state_dict(), before)
            take(compression, resident, 2 + comm.rank)
            np.testing.assert_equal(compression.state_dict(), after)

    run_threads(2, main)


def test_the_guard_suspends_in_the_same_step_as_on_the_host() -> None:
    """Also if one rank saves its state, and so reads the statistics earlier than the others."""
    limits = Limits(every=2, min_cosine=0.99, pause=3)

    def main(comm: Any, resident: bool) -> list[Any]:
        compression, seen = compression_of(comm, "onebit", resident, limits=limits), []
        for step in range(9):
            seen.append(compression.guard.is_suspended(step))
            compression.guard.loss = 1.0 + comm.rank
            take(compression, resident, step)
            if comm.rank == 0:
                compression.state_dict()
        return [seen, compression.position(), compression.guard.reasons]

    host = run_threads(2, lambda comm: main(comm, False))
    assert host[0][0] == [False, False, True, True, True, False, True, True, True]
    assert run_threads(2, lambda comm: main(comm, True)) == host


@pytest.mark.parametrize("size", [2, 3])
def test_a_job_that_sums_no_shards_keeps_a_loaded_server_residual(size: int) -> None:
    def save(comm: Any) -> Any:
        compression = compression_of(comm, "topk:ratio=0.4", True)
        take(compression, True, comm.rank)
        return compression.state_dict()

    def load(comm: Any) -> Any:
        compression = compression_of(comm, "topk:ratio=0.01", True)
        compression.load_state_dict(saved[comm.rank] if size == 3 else reshard(saved))
        return compression.state_dict()

    def unsent(states: list[Any], name: str) -> Any:
        return sum(s[name]["residual"] / len(states) + s[name]["server"] for s in states)

    saved = run_threads(3, save)
    loaded = run_threads(size, load)
    for name in "ab":
        assert any(state[name]["server"].any() for state in saved)
        np.testing.assert_allclose(unsent(loaded, name), unsent(saved, name), atol=1e-6)
