"""Workers that are sharded groups of ranks train, resume and export like unsharded ones.

A worker has two ranks where there are four, and otherwise one. An integration test starts four.
"""

import math
from pathlib import Path

import optimizer_guard
import pytest
import torch
import torch.distributed as dist
from click.testing import CliRunner
from safetensors.torch import load_file
from torch import nn

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.checkpoint.format.tensors import TensorFile
from hpc_dl.cli.checkpoint import export_command
from hpc_dl.errors import HpcDlError, OptionError
from hpc_dl.world import current
from hpc_dl.world.process_sets import add_partition

pytestmark = [
    pytest.mark.slow,
    pytest.mark.ranks(4),
    pytest.mark.ranks(2),
    pytest.mark.ranks(1, 3, suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", suite="slow"),
]

DILOCO = "diloco:every=3,lr=0.7,momentum=0.5"
SPARSE = "sparseloco:every=4,fragments=2,delay=1,density=0.25"
PLAN = {"blocks.*.0": "colwise", "blocks.*.2": "rowwise"}
#: A step in the middle of a round, and the last step.
MIDDLE, END = 4, 7


@pytest.fixture(autouse=True, scope="module")
def _world():
    hvd.init()
    yield
    current().finish()  # Some tests leave optimizers in the middle of a round.
    optimizer_guard.remove()
    if dist.is_initialized():  # Other tests make groups of their own.
        dist.destroy_process_group()


@pytest.fixture(scope="module")
def ranks(_world):
    """The number of ranks in a worker."""
    return 2 if hvd.size() == 4 else 1


@pytest.fixture
def folder(tmp_path):
    return Path(hvd.broadcast_object(str(tmp_path)))


class Block(nn.Sequential):
    def forward(self, x):
        return x + super().forward(x)


class Net(nn.Module):
    """A model with tied weights, uneven shards, and a parameter that leaves one shard empty."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.embed, self.shift = nn.Embedding(11, 5), nn.Parameter(torch.zeros(1, 5))
        self.blocks = nn.ModuleList(
            Block(nn.Linear(5, 12), nn.Tanh(), nn.Linear(12, 5)) for _ in range(2)
        )
        self.head = nn.Linear(5, 11, bias=False)
        self.head.weight = self.embed.weight

    def forward(self, tokens, labels):
        x = self.embed(tokens) + self.shift
        for block in self.blocks:
            x = block(x)
        return {"loss": nn.functional.cross_entropy(self.head(x).flatten(0, 1), labels.flatten())}


def batch(step, worker, part=0, parts=1):
    generator = torch.Generator().manual_seed(100 * step + worker)
    tokens, labels = torch.randint(11, (2, 12, 4), generator=generator)
    return {"tokens": tokens.chunk(parts)[part], "labels": labels.chunk(parts)[part]}


def adamw(parameters):
    return [torch.optim.AdamW(parameters, 0.01, eps=1e-3)]


def muon(parameters):
    matrices = [p for p in parameters if p.ndim == 2 and len(p) > 1]
    others = [p for p in parameters if p.ndim < 2 or len(p) == 1]
    return [torch.optim.Muon(matrices, 0.01), *adamw(others)]


class Run:
    """A model and its optimizers on workers of ``ranks`` ranks.

    Args:
        kind: ``"node"``, a dimension of a mesh, or ``"whole"`` for the unsharded reference, in
            which each rank takes the whole batch of its worker.
    """

    def __init__(self, kind, ranks, strategy, inner=adamw, compression="none"):
        self.worker, self.model, self.share, options = hvd.rank() // ranks, Net(), (0, 1), {}
        if kind == "whole":
            peers = add_partition([range(first, hvd.size(), ranks) for first in range(ranks)])
            options = {"strategy": strategy, "process_set": peers, "compression": compression}
        elif kind == "node":
            mesh = hvd.node_mesh(node_size=ranks, device_type="cpu")
            layers = list(self.model.blocks)
            hvd.shard_in_node(self.model, compression, mesh=mesh, layers=layers, strategy=strategy)
            self.share = hvd.rank() % ranks, ranks
        else:
            mesh = hvd.mesh(**{kind: ranks})
            self.model = hvd.parallelize(
                self.model, mesh, tp_plan=PLAN, compression=compression, strategy=strategy
            )
            self.share = mesh.shard_rank, mesh.shard_size
        self.optimizers = inner(list(self.model.parameters()))
        if strategy is not None:
            self.optimizers = [hvd.DistributedOptimizer(x, **options) for x in self.optimizers]

    def train(self, first, end):
        for step in range(first, end):
            inputs = batch(step, self.worker, *self.share)
            if isinstance(self.model, Net):
                self.loss = self.model(**inputs)["loss"]
                self.loss.backward()
                nn.utils.clip_grad_norm_(self.model.parameters(), 0.5)
            else:
                self.loss = self.model.step(inputs)
                self.model.clip_grad_norm_(0.5)
            for optimizer in self.optimizers:
                optimizer.step()
                optimizer.zero_grad()
        return self

    def finish(self):
        for optimizer in self.optimizers:
            optimizer.finish()
        return self

    def weights(self):
        return {name: whole(p) for name, p in self.model.named_parameters()}

    def entries(self, key):
        """Return one entry of the optimizer's state for each parameter."""
        state = self.optimizers[0].state_dict()["state"]
        return {n: whole(state[i][key]) for i, (n, _) in enumerate(self.model.named_parameters())}

    def save(self, folder, step):
        with Checkpointer(folder) as checkpoint:
            checkpoint.track(model=self.model, optimizers=self.optimizers)
            checkpoint.save(step)
        return self

    def restore(self, folder):
        with Checkpointer(folder) as checkpoint:
            checkpoint.track(model=self.model, optimizers=self.optimizers)
            checkpoint.restore()
        return self


def whole(x):
    return getattr(x, "full_tensor", x.detach)().detach().clone()


def assert_same(own, expected, atol=0.0):
    torch.testing.assert_close(own, {name: expected[name] for name in own}, rtol=0, atol=atol)


def export(folder):
    """Return the exported weights, and what the command printed."""
    target = folder / f"{hvd.rank()}.safetensors"
    result = CliRunner().invoke(export_command, ["--to", str(target), str(folder)])
    assert result.exit_code == 0, result.exception
    return load_file(target), result.output


def stored_elements(folder, word):
    """Return the number of elements in all files of the tensors that have a word in their names."""
    count = 0
    for path in folder.glob("*/shard-*"):
        with TensorFile(path) as file:
            count += sum(math.prod(x.shape) for name, x in file.locations.items() if word in name)
    return count


def needs_workers():
    if hvd.size() == 1:
        pytest.skip("needs several workers")


@pytest.mark.parametrize(
    ("kind", "strategy", "inner"),
    [
        ("node", DILOCO, adamw),
        ("node", "local_sgd:every=3", adamw),
        ("node", DILOCO + ",fragments=3,delay=1", adamw),
        ("node", DILOCO, muon),
        ("shard", DILOCO, adamw),
        ("tensor", DILOCO, adamw),
    ],
)
def test_sharded_workers_equal_unsharded_ones(kind, strategy, inner, ranks):
    if inner is muon and not hasattr(torch.optim, "Muon"):
        pytest.skip("needs torch 2.9")
    run, reference = (Run(k, ranks, strategy, inner).train(0, END) for k in (kind, "whole"))
    atol = 2e-3 if inner is muon else 2e-6  # Muon orthogonalizes in bfloat16.
    assert_same(run.weights(), reference.weights(), atol)
    if kind != "node":  # The loss is that of the worker's batch.
        torch.testing.assert_close(run.loss, reference.loss.detach())
    assert_same(run.finish().weights(), reference.finish().weights(), atol)


@pytest.mark.parametrize(
    ("kind", "strategy", "compression"),
    [("node", DILOCO, "int8"), ("node", SPARSE, "none"), ("tensor", SPARSE, "none")],
)
def test_a_save_in_mid_round_resumes_exactly(kind, strategy, compression, ranks, folder):
    first = Run(kind, ranks, strategy, compression=compression).train(0, MIDDLE)
    first.save(folder, MIDDLE).train(MIDDLE, END).finish()
    second = Run(kind, ranks, strategy, compression=compression).restore(folder)
    assert_same(second.train(MIDDLE, END).finish().weights(), first.weights())
    # This includes the weights that a tensor-parallel group replicates.
    for other in hvd.allgather_object(second.weights()):
        assert_same(other, first.weights())


@pytest.mark.parametrize("kind", ["node", "whole"])
def test_the_global_model_is_written_once_and_exported(kind, ranks, folder):
    needs_workers()
    run = Run(kind, ranks if kind == "node" else 1, DILOCO).train(0, MIDDLE).save(folder, MIDDLE)
    size = sum(p.numel() for p in run.model.parameters())
    assert stored_elements(folder, "global_weights") == size
    assert stored_elements(folder, "outer_momentum") == size
    # Two flags for each parameter: whether it is trained, and whether it has an optimizer state.
    assert stored_elements(folder, "of rank/optimizers") == 2 * len(list(run.model.parameters()))
    weights, output = export(folder)
    assert_same(run.entries("global_weights"), weights)
    assert torch.equal(weights["head.weight"], weights["embed.weight"])
    assert "Warning" not in output
    run.finish().save(folder / "finished", MIDDLE)
    assert stored_elements(folder / "finished", "model/") == size
    assert_same(run.weights(), export(folder / "finished")[0])


def test_an_export_says_when_it_has_no_global_model(folder):
    needs_workers()
    run = Run("whole", 1, "gossip").train(0, 2).save(folder, 2).finish()
    assert "the first worker's own weights" in export(folder)[1]
    run.save(folder, 3)
    assert "Warning" not in export(folder)[1]


def test_one_worker_continues_from_the_global_model(ranks, folder):
    needs_workers()
    first = Run("node", ranks, DILOCO).train(0, MIDDLE).save(folder, MIDDLE)
    expected, moments = first.entries("global_weights"), first.entries("exp_avg")
    first.finish()
    for strategy in (DILOCO, None):
        second = Run("node", hvd.size(), strategy).restore(folder)
        assert_same(second.weights(), expected)
        assert_same(second.entries("exp_avg"), hvd.broadcast_object(moments))
        second.train(MIDDLE, MIDDLE + 1)
    states = second.optimizers[0].state.values()
    assert all(state.keys() == {"step", "exp_avg", "exp_avg_sq"} for state in states)


def test_another_sharding_continues_from_the_global_state(ranks, folder):
    if ranks == 1:
        pytest.skip("needs workers of two ranks")
    first = Run("node", ranks, DILOCO).train(0, MIDDLE).save(folder, MIDDLE)
    second = Run("tensor", ranks, DILOCO).restore(folder)
    assert_same(second.weights(), first.entries("global_weights"))
    for key in ("outer_momentum", "exp_avg"):
        assert_same(second.entries(key), first.entries(key))
    first.finish()
    for other in hvd.allgather_object(second.train(MIDDLE, END).finish().weights()):
        assert_same(other, second.weights())


def test_sharded_workers_do_not_mix_the_states_of_unsharded_ones(ranks, folder):
    if ranks == 1:
        pytest.skip("needs workers of two ranks")
    first = Run("whole", 1, DILOCO).train(0, MIDDLE).save(folder, MIDDLE)
    second = Run("tensor", ranks, DILOCO).restore(folder)
    assert_same(second.weights(), first.entries("global_weights"))
    assert_same(second.entries("exp_avg"), hvd.broadcast_object(first.entries("exp_avg")))
    first.finish()
    second.finish()


def test_an_optimizer_without_a_strategy_drops_the_global_state(folder):
    run = Run("whole", 1, DILOCO).train(0, MIDDLE).finish().save(folder, MIDDLE)
    saved = run.optimizers[0].state_dict()
    run.optimizers = [hvd.DistributedOptimizer(*adamw(run.model.parameters()))]
    for load in (lambda: run.restore(folder), lambda: run.optimizers[0].load_state_dict(saved)):
        load()
        assert not any("outer_momentum" in state for state in run.optimizers[0].state.values())


def test_steps_between_rounds_stay_within_the_worker(ranks):
    """Only the first worker trains, so any collective across the workers would fail or hang."""
    run = Run("shard", ranks, "diloco:every=9").train(0, 1)
    if run.worker == 0:
        run.train(1, 3)
        run.model.evaluate(batch(0, 0))
        scaler = torch.amp.GradScaler("cpu")
        run.model.step(batch(0, 0), scaler=scaler)
        scaler.step(run.optimizers[0])
    for other in hvd.allgather_object(run.finish().weights()):
        assert_same(other, run.weights())


def test_finish_replaces_the_weights_that_an_evaluation_has_gathered(ranks):
    run = Run("node", ranks, DILOCO).train(0, MIDDLE)
    with torch.no_grad():
        run.model(**batch(0, 0))
        losses = hvd.allgather(run.finish().model(**batch(0, 0))["loss"][None])
    assert (losses == losses[0]).all()


def test_removing_a_process_set_finishes_its_strategy():
    needs_workers()
    before = set(current().unfinished)
    Run("whole", hvd.size(), DILOCO).train(0, 1)
    for process_set in list(current().process_sets.values()):
        hvd.remove_process_set(process_set)
    assert set(current().unfinished) <= before


def test_an_unwrapped_optimizer_is_refused(ranks):
    with torch.device("meta"):
        model = nn.Linear(4, 4)
    hvd.shard_in_node(model, mesh=hvd.node_mesh(node_size=ranks), strategy="diloco")
    model.to_empty(device="cpu")
    with pytest.raises(HpcDlError, match=r"strategy='diloco'.* AdamW is not wrapped"):
        adamw(model.parameters())[0].step()
    adamw(nn.Linear(1, 1).parameters())[0].step()


def test_options_that_do_not_fit_are_refused(ranks):
    with pytest.raises(OptionError, match=r"'gossip'.*local_sgd, diloco, sparseloco"):
        Run("node", ranks, "gossip")
    run = Run("shard", ranks, DILOCO).finish()
    parameters = list(run.model.parameters())
    with pytest.raises(OptionError, match=r"\(compression=...\): parallelize\(strategy='diloco'"):
        hvd.DistributedOptimizer(*adamw(parameters), compression="fp8")
    with pytest.raises(OptionError, match="give it a separate optimizer"):
        hvd.DistributedOptimizer(*adamw([*parameters, nn.Parameter(torch.ones(1))]))
