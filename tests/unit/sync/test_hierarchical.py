"""Hierarchical and batched exchanges against flat ones, with thread ranks on simulated nodes."""

from functools import partial

import numpy as np
import pytest
import torch

import hpc_dl.torch as hvd
from hpc_dl.arrays import Parameter, host_view, plan
from hpc_dl.comm import Op
from hpc_dl.comm.threads import ThreadsCommunicator
from hpc_dl.compress import Limits, make, only
from hpc_dl.errors import MismatchError, OptionError
from hpc_dl.sync import reshard
from hpc_dl.sync.auto.cost import MeasuredCosts, StepLoad, network_of_link, predict
from hpc_dl.sync.auto.measure import measure_work
from hpc_dl.sync.bucket_compression import BucketCompression
from hpc_dl.sync.exchange import hierarchical
from hpc_dl.sync.exchange.hierarchical import VARIABLE, HierarchicalExchange
from hpc_dl.sync.reducer import BucketPlan
from hpc_dl.testing import run_threads

pytestmark = pytest.mark.system

SHAPES = {"a": (33, 127), "b": (7,), "c": (2500,)}
LAYOUT = plan([Parameter(n, s, np.dtype(np.float32)) for n, s in SHAPES.items()], 1 << 30)
(BUCKET,) = LAYOUT.buckets
USED = np.zeros(BUCKET.size, bool)
for _p, _offset in zip(BUCKET.parameters, BUCKET.offsets, strict=True):
    USED[_offset : _offset + _p.size] = True


def array(x):
    return host_view(x) if isinstance(x, torch.Tensor) else x


def into(self, name, out, x, *args):
    out.numpy()[:] = np.concatenate(getattr(self, name)(*args), axis=None)


@pytest.fixture(params=["host", "resident"])
def device(request, monkeypatch):
    """For ``resident``, give thread ranks the interface of NCCL for CPU tensors."""
    if request.param == "host":
        return None
    allreduce = ThreadsCommunicator.allreduce

    def quiet_allreduce(self, x, op=Op.SUM):
        with np.errstate(all="ignore"):
            return allreduce(self, array(x), op)

    def alltoall_into(self, out, x, out_counts=None, counts=None):
        into(self, "alltoall", out, x, [p.numpy() for p in x.split(counts or len(x) // self.size)])

    methods = {
        "has_device_streams": True,
        "allreduce": quiet_allreduce,
        "alltoall_into": alltoall_into,
        "allgather_into": lambda self, out, x: into(self, "allgather", out, x, x.numpy()),
        "reduce_scatter_into": lambda self, out, x, op: out.copy_(
            torch.from_numpy(self.reduce_scatter(x.numpy(), op))
        ),
    }
    for name, method in methods.items():
        monkeypatch.setattr(ThreadsCommunicator, name, method)
    return torch.device("cpu")


@pytest.fixture(autouse=True)
def _forced(monkeypatch):
    monkeypatch.setenv(VARIABLE, "1")


def gradient(rank, step):
    return np.random.default_rng([rank, step]).standard_normal(BUCKET.size, np.float32) * USED


def on_nodes(comm, per_node):
    comm.cross_rank, comm.local_rank = divmod(comm.rank, per_node)
    comm.cross_size, comm.local_size = comm.size // per_node, per_node
    return comm


def train(scheme, nodes, per_node, steps, device=None, states=None, poisoned=(), **options):
    """Return the results of ``steps``, which all ranks share, the states, and the bytes sent."""

    def main(comm):
        on_nodes(comm, per_node)
        compression = BucketCompression(comm, LAYOUT, [scheme], device=device, **options)
        if states is not None:
            compression.load_state_dict(states[comm.rank])
        results, sent = [], 0
        for step in steps:
            x = gradient(comm.rank, step)
            if step in poisoned and comm.rank == comm.size - 1:
                x[0] = np.inf
            sent += compression.run(0, x if device is None else torch.from_numpy(x))
            results.append(x)
        return np.array(results), compression.state_dict(), sent

    results, states_after, sent = zip(*run_threads(nodes * per_node, main), strict=True)
    for other in results:
        np.testing.assert_array_equal(other, results[0])
    return results[0], states_after, sum(sent)


def unsent(states):
    """Return the part of the average that error feedback has yet to deliver."""
    total = np.zeros(BUCKET.size)
    for p, offset in zip(BUCKET.parameters, BUCKET.offsets, strict=True):
        for state in states:
            rest = state[p.name]["residual"] / len(states) + state[p.name]["server"]
            total[offset : offset + p.size] += rest
    return total


def exact(size, steps):
    return sum(gradient(rank, step) for rank in range(size) for step in steps) / size


def assert_same_states(first, second):
    for one, two in zip(first, second, strict=True):
        for name in SHAPES:
            for key in one[name].keys() - {"step", "guard"}:
                np.testing.assert_array_equal(one[name][key], two[name][key], key)


@pytest.mark.slow
@pytest.mark.parametrize("spec", ["onebit", "int4:warmup=1", "topk:ratio=0.05", "topk:ratio=0.4"])
def test_error_feedback_loses_nothing_and_a_resumed_run_has_the_same_bits(spec, device):
    run = partial(train, make(spec), 2, 3, device=device, limits=Limits(every=2))
    results, states, _ = run(range(4))
    np.testing.assert_allclose(results.sum(0) + unsent(states), exact(6, range(4)), atol=1e-4)
    resumed, resumed_states, _ = run([2, 3], states=run([0, 1])[1])
    np.testing.assert_array_equal(resumed, results[2:])
    assert_same_states(resumed_states, states)


@pytest.mark.parametrize("spec", ["onebit", "topk:ratio=0.4"])
def test_a_step_that_is_not_finite_in_one_slice_leaves_no_trace_in_any(spec, device):
    results, states, _ = train(make(spec), 2, 2, [0, 1], device, poisoned=[1])
    assert np.isnan(results[1][USED]).all()
    assert_same_states(states, train(make(spec), 2, 2, [0], device)[1])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after"), [((4, 1), (2, 2)), ((2, 2), (4, 1)), ((2, 2), (2, 3)), ((3, 2), (2, 3))]
)
def test_residuals_survive_a_change_of_mode_or_size(before, after, device):
    scheme, old, new = make("onebit"), np.prod(before), np.prod(after)
    first, states, _ = train(scheme, *before, [0], device)
    states = states if old == new else [reshard(states)] * new
    # Saving before a step has counted must keep the residuals outside each rank's slice.
    _, states, _ = train(scheme, *after, [9], device, states, poisoned=[9])
    later, states, _ = train(scheme, *after, [1, 2], device, states)
    wanted = exact(old, [0]) + exact(new, [1, 2])
    np.testing.assert_allclose(first.sum(0) + later.sum(0) + unsent(states), wanted, atol=1e-4)


def test_shared_momentum_is_replicated(device):
    scheme = make("int8:warmup=1,error_feedback=fp32")._replace(shared_momentum=0.9)
    nested, states, _ = train(scheme, 2, 2, range(3), device)
    np.testing.assert_allclose(nested, train(scheme, 4, 1, range(3), device)[0], atol=0.01)
    for state in states:
        np.testing.assert_array_equal(state["a"]["shared"], nested[-1][: 33 * 127])


def test_sums_are_scaled_once(device):
    run = partial(train, make("int8:warmup=1"), 2, 3, range(2), device)
    np.testing.assert_allclose(run(op=Op.SUM, scale=0.5)[0], 3 * run()[0], rtol=1e-6)


def test_padded_slices_lose_nothing_whatever_the_default_dtype(device):
    assert BUCKET.size % 9
    torch.set_default_dtype(torch.bfloat16)
    try:
        results, states, _ = train(make("topk:ratio=0.4"), 2, 9, [0], device)
    finally:
        torch.set_default_dtype(torch.float32)
    np.testing.assert_allclose(results[0] + unsent(states), exact(18, [0]), atol=1e-5)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_rank_that_has_joined_contributes_zeros(dtype):
    def main(comm):
        hvd.init(on_nodes(comm, 2))
        try:
            weight, found = torch.nn.Parameter(torch.zeros(1001, dtype=dtype)), []
            optimizer = hvd.DistributedOptimizer(
                torch.optim.SGD([weight], lr=0.1),
                compression=[only("*", "int8", min_bytes=0, min_ndim=0)],
                gradient_predivide_factor=2.0,
            )
            for _ in range(4 - comm.rank):
                optimizer.zero_grad()
                (weight * (comm.rank + 1)).sum().backward()
                optimizer.step()
                found.append(weight.grad.float().mean().item())
            hvd.join()
            assert comm._by_node is not None
            return found
        finally:
            hvd.shutdown()

    assert run_threads(4, main)[0] == pytest.approx([2.5, 1.5, 0.75, 0.25], rel=0.01)


def test_a_snapshot_restores_single_parameters(device):
    flat = train(make("onebit"), 4, 1, [0], device)[1]

    def main(comm):
        compression = BucketCompression(on_nodes(comm, 2), LAYOUT, [make("onebit")], device=device)
        compression.load_state_dict(flat[comm.rank])
        before, snapshot, x = compression.state_dict(), compression.snapshot(), gradient(0, 1)
        compression.run(0, x if device is None else torch.from_numpy(x))
        after = compression.state_dict()
        compression.restore(snapshot, {"a"})
        assert_same_states([compression.state_dict()], [after | {"a": before["a"]}])

    run_threads(4, main)


def test_a_node_sends_one_gradient_and_the_cost_model_knows(monkeypatch):
    between, alltoall = [], ThreadsCommunicator._alltoall

    def counted(self, parts):
        if parts[0].dtype == np.uint8:  # Payloads; in a world of 8, ranks 0 to 3 share a node.
            local = self.size // 2
            between.extend(len(p) for r, p in enumerate(parts) if r // local != self.rank // local)
        return alltoall(self, parts)

    monkeypatch.setattr(ThreadsCommunicator, "_alltoall", counted)
    scheme, found = make("int8:block=64"), {}
    for mode in "01":
        monkeypatch.setenv(VARIABLE, mode)
        between.clear()
        sent = train(scheme, 2, 4, [0])[2]
        found[mode] = sum(between)
        network = network_of_link(8, 1e9, 1e-6, 4)
        work = measure_work(scheme, network.for_scheme(scheme).size, 1 << 12, runs=1)
        costs = MeasuredCosts(network, {scheme: work}, {})
        predicted = predict("", BucketPlan(LAYOUT, (scheme,), (False,)), StepLoad(0, 0), costs)
        assert predicted.sent == pytest.approx(sent / 8, rel=0.05)
    assert found["0"] / found["1"] == pytest.approx(4, rel=0.05)


@pytest.mark.parametrize("spec", ["signsgd", "dgc", "threshold", "demo", "powersgd", "randomk"])
def test_compressors_whose_meaning_would_change_stay_flat(spec):
    assert not hierarchical.supports_hierarchy(make(spec))


@pytest.mark.parametrize(
    ("size", "per_node", "nested"), [(16, 8, False), (18, 6, True), (18, 1, False), (18, 18, False)]
)
def test_the_default_depends_on_size_and_topology(monkeypatch, size, per_node, nested):
    monkeypatch.delenv(VARIABLE)

    def main(comm):
        compression = BucketCompression(on_nodes(comm, per_node), LAYOUT, [make("int8")])
        return isinstance(compression._exchanges[0], HierarchicalExchange)

    assert run_threads(size, main) == [nested] * size


def test_the_variable_is_checked(monkeypatch):
    monkeypatch.setenv(VARIABLE, "yes")
    with pytest.raises(OptionError, match=VARIABLE):
        train(make("int8"), 2, 2, [0])
    answers = iter([True, False, True, True])
    monkeypatch.setattr(hierarchical, "prefers_hierarchy", lambda size: next(answers))
    with pytest.raises(MismatchError, match="differs between ranks"):
        train(make("int8"), 2, 2, [0])


# --- without a loop over the ranks ----------------------------------------------------


def batched(monkeypatch, *args, **options):
    with monkeypatch.context() as patch:
        patch.setattr("hpc_dl.sync.exchange.two_phase.BATCHED_RANKS", 1)
        return train(*args, **options)


@pytest.mark.parametrize(
    "spec", ["topk:ratio=0.05", "topk:ratio=0.4", "dgc:ratio=0.2", "threshold"]
)
def test_batched_sparse_exchanges_have_the_bits_of_the_loop(monkeypatch, spec):
    arguments = make(spec), 5, 1, range(3)
    results, states, _ = batched(monkeypatch, *arguments, poisoned=[1])
    wanted, wanted_states, _ = train(*arguments, poisoned=[1])
    np.testing.assert_array_equal(results, wanted)
    assert_same_states(states, wanted_states)


@pytest.mark.parametrize("spec", ["int8", "int4:block=64", "qsgd", "fp8", "natural", "onebit"])
def test_batched_codecs_lose_nothing(monkeypatch, spec):
    scheme = make(spec)._replace(residual="fp32")
    nodes = (9, 1) if spec == "int8" else (3, 2)  # With 9, some ranks have no shard.
    results, states, _ = batched(monkeypatch, scheme, *nodes, range(3), poisoned=[1])
    assert np.isnan(results[1][USED]).all()
    delivered = results[0] + results[2] + unsent(states)
    np.testing.assert_allclose(delivered, exact(np.prod(nodes), [0, 2]), atol=1e-4)


@pytest.mark.parametrize("spec", ["int8", "signsgd"])
def test_batched_codecs_match_the_loop(monkeypatch, spec):
    arguments = make(spec), 3, 1, [0]
    got = batched(monkeypatch, *arguments, limits=Limits(every=1))[0]
    np.testing.assert_allclose(got, train(*arguments)[0], atol=0.03)


def test_reshard_keeps_the_residuals_of_every_pipeline_stage():
    states = [{name: {"residual": np.full(2, x, np.float32)}} for name in "ab" for x in (1, 3)]
    assert {k: v["residual"].tolist() for k, v in reshard(states).items()} == {
        "a": [2, 2],
        "b": [2, 2],
    }


@pytest.mark.parametrize("residual", ["fp32", "bf16", "int8"])
def test_rescaling_reaches_the_residuals_of_slices_and_loaded_ones(residual, device):
    scheme = make(f"int4:error_feedback={residual}")
    _, states, _ = train(scheme, 4, 1, range(2), device)

    def main(comm):
        compression = BucketCompression(on_nodes(comm, 2), LAYOUT, [scheme], device=device)
        compression.load_state_dict(states[comm.rank])
        before = compression.state_dict()
        compression.rescale(torch.tensor(0.25))
        for name, state in compression.state_dict().items():
            for key in ("residual", "server"):
                np.testing.assert_array_equal(state[key], before[name][key] / 4)

    run_threads(4, main)


@pytest.mark.slow
def test_eden_resumes_exactly_and_keeps_unused_rows_across_slices(device, monkeypatch):
    def table(x):
        return x[..., : 33 * 127].reshape(*x.shape[:-1], 33, 127)

    def with_unused_rows(rank, step, dense=gradient):
        x = dense(rank, step)
        table(x)[step % 2 :: 2] = 0
        return x

    monkeypatch.setitem(globals(), "gradient", with_unused_rows)
    run = partial(train, make("eden:warmup=0"), 2, 3, device=device, poisoned=[1])
    whole, _, _ = run(range(5))
    np.testing.assert_array_equal(run(range(3, 5), states=run(range(3))[1])[0], whole[3:])
    assert np.isnan(whole[1, USED]).all()
    for step in (0, 2, 3):
        assert table(whole[step]).any(1).tolist() == [row % 2 != step % 2 for row in range(33)]


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "per_node"), [(3, 2), (6, 1), (2, 2), (3, 1)])
def test_eden_keeps_the_replicas_equal_after_a_change_of_topology(nodes, per_node, device):
    size = nodes * per_node
    _, states, _ = train(make("eden:warmup=0"), 2, 3, range(3), device)
    if size != len(states):
        states = [reshard(states)] * size
    results, _, _ = train(make("eden:warmup=0"), nodes, per_node, range(3, 6), device, states)
    wanted = exact(size, range(3, 6))
    assert results.sum(0) @ wanted / (wanted @ wanted) == pytest.approx(1, abs=0.05)
