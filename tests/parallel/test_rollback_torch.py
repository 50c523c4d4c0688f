"""All ranks roll back together, and name the one on which the divergence began."""

import math
import signal

import pytest
import torch
import torch.distributed as dist
from torch import nn

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer, Interrupted
from hpc_dl.checkpoint.divergence import rollback
from hpc_dl.checkpoint.scheduling import save_scheduler
from hpc_dl.checkpoint.scheduling.stop import SIGNALS
from hpc_dl.errors import TrainingDivergedError

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2),
    pytest.mark.ranks(1, 3, suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", suite="slow"),
]

STEPS = 16
slow = pytest.mark.slow


@pytest.fixture
def folder(tmp_path):
    hvd.init()
    folder = hvd.broadcast_object(tmp_path)
    store = dist.FileStore(str(folder / "store"), hvd.size())
    dist.init_process_group("gloo", store=store, rank=hvd.rank(), world_size=hvd.size())
    yield folder
    dist.destroy_process_group()


class Poison(torch.autograd.Function):
    """Multiplies the gradient, so that the loss gives nothing away."""

    @staticmethod
    def forward(x, factor):
        return x.clone()

    @staticmethod
    def setup_context(ctx, inputs, output):
        ctx.factor = inputs[1]

    @staticmethod
    def backward(ctx, gradient):
        return gradient * ctx.factor, None


def network():
    return nn.Sequential(nn.Linear(6, 8), nn.Dropout(0.1), nn.Linear(8, 8), nn.Linear(8, 4))


class Training:
    def __init__(self, how: str):
        torch.manual_seed(0)
        self.how, self.model = how, network()
        self.refuses_nan = False
        if how == "ddp":
            self.model = nn.parallel.DistributedDataParallel(self.model)
        elif how == "fsdp":
            from torch.distributed.device_mesh import init_device_mesh
            from torch.distributed.fsdp import fully_shard

            for module in (self.model[0], self.model):
                fully_shard(module, mesh=init_device_mesh("cpu", (hvd.size(),)))
        elif how == "pipeline":
            # By default the split depends on measured times, so two runs could differ.
            split = ["2"] if hvd.size() > 1 else None
            self.model = hvd.pipeline(network, split, 2, example_inputs=torch.ones(2, 6))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), 0.01)
        if "=" in how:
            options = dict([how.split("=", 1)])
            named = self.model.named_parameters()
            self.optimizer = hvd.DistributedOptimizer(self.optimizer, named, **options)
        torch.manual_seed(hvd.rank())

    def step(self, step: int, faults):
        fault = faults.get(step) if hvd.rank() == hvd.size() - 1 else None
        seed = step if self.how == "pipeline" else 100 * step + hvd.rank()
        x = torch.randn(4, 6, generator=torch.Generator().manual_seed(seed))

        def loss_of(output, target):
            if self.refuses_nan:
                # torch.compile, in an earlier test, switches the default off.
                torch.distributions.Normal(output, 1.0, validate_args=True)
            output = Poison.apply(output, math.nan if fault == "gradient" else 1.0)
            return (output - target).square().mean() * (1e3 if fault == "spike" else 1)

        self.optimizer.zero_grad()
        if self.how == "pipeline":
            loss = self.model.step(x, x[:, :4], loss_of)
        else:
            loss = loss_of(self.model(x), x[:, :4])
            loss.backward()
        self.optimizer.step()
        return loss

    def run(self, folder, faults, action):
        with Checkpointer(folder, every_steps=4, on_divergence=action) as checkpoint:

            def train(done):
                for step in range(done + 1, STEPS + 1):
                    if not checkpoint.skips(step):
                        checkpoint.step(step, loss=self.step(step, faults))

            checkpoint.track(model=self.model, optimizer=self.optimizer).run(train)
        return checkpoint

    def weights(self):
        return [getattr(p, "to_local", p.detach)() for p in self.model.parameters()]


@pytest.mark.slow
@pytest.mark.parametrize(
    "how",
    [
        "compression=none",
        "ddp",
        pytest.param("compression=fp8", marks=slow),
        pytest.param("compression=powersgd:rank=8", marks=slow),
        pytest.param("shard=optimizer", marks=slow),
        pytest.param("shard=gradients", marks=slow),
        pytest.param("strategy=local_sgd:every=4", marks=slow),
        pytest.param("fsdp", marks=slow),
        pytest.param("pipeline", marks=slow),
    ],
)
def test_all_ranks_end_as_if_they_had_never_seen_the_batches(folder, how):
    if hvd.size() > 2 and how in ("ddp", "pipeline"):
        pytest.skip("DDP's first step sums in another order, and the model has few layers")
    faults = {2: "gradient", 7: "gradient", 14: "spike"}
    training = Training(how)
    records = training.run(folder / "run", faults, "rollback").rollbacks
    assert [(r.step, r.to_step) for r in records] == [(2, 0), (7, 4), (14, 12)]
    if hvd.size() > 1 and how != "pipeline":  # Backward passes through all stages.
        assert [r.rank for r in records] == [hvd.size() - 1] * 3
        assert "other ranks" not in records[1].reason
    clean = Training(how)
    for step in sorted({*range(1, STEPS + 1)} - {*faults}):
        clean.step(step, {})
    torch.testing.assert_close(training.weights(), clean.weights(), rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "on_all_ranks"),
    [
        ("compression=none", True),
        ("compression=none", False),
        ("ddp", True),
        pytest.param("shard=gradients", True, marks=slow),
        pytest.param("shard=gradients", False, marks=slow),
        pytest.param("fsdp", True, marks=slow),
    ],
)
def test_an_error_after_a_divergence_causes_a_rollback(folder, monkeypatch, how, on_all_ranks):
    if hvd.size() > 2 and how == "ddp":
        pytest.skip("DDP's first step sums in another order")
    monkeypatch.setattr(save_scheduler, "steps_to_next_exchange", lambda *_: 1000)
    monkeypatch.setattr(rollback, "ERROR_TIMEOUT", 300.0)
    if not on_all_ranks and hvd.size() > 1:
        first, handlers = Training(how), {number: signal.getsignal(number) for number in SIGNALS}
        first.refuses_nan = hvd.rank() == 0
        try:
            with pytest.raises(Interrupted, match="75"):
                first.run(folder / "run", {6: "gradient"}, "rollback")
        finally:
            Interrupted.raised = False
            for number, handler in handlers.items():
                signal.signal(number, handler)
    training = Training(how)
    training.refuses_nan = True
    records = training.run(folder / "run", {6: "gradient"}, "rollback").rollbacks
    assert [(r.step, r.to_step) for r in records] == [(6, 4)]
    clean = Training(how)
    for step in sorted({*range(1, STEPS + 1)} - {6}):
        clean.step(step, {})
    torch.testing.assert_close(training.weights(), clean.weights(), rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"compression": "fp8"}], ids=str)
def test_a_rollback_removes_a_parameter_group_from_the_reduction(folder, options):
    def run(checkpoint):
        training = Training("plain")
        model = training.model
        model[0].requires_grad_(False)
        optimizer = torch.optim.AdamW(model[1:].parameters(), 0.01)
        training.optimizer = hvd.DistributedOptimizer(optimizer, **options)

        def train(done):
            for step in range(done + 1, 9):  # A step after the next save would be refused.
                if step == 6:
                    group = {"params": model[0].requires_grad_().parameters()}
                    training.optimizer.add_param_group(group)
                if checkpoint is None and step != 7:
                    training.step(step, {})
                elif checkpoint is not None and not checkpoint.skips(step):
                    checkpoint.step(step, loss=training.step(step, {7: "gradient"}))

        if checkpoint is None:
            train(0)
        else:
            checkpoint.track(model=model, optimizer=training.optimizer).run(train)
        return training.weights()

    with Checkpointer(folder / "run", every_steps=4, on_divergence="rollback") as checkpoint:
        found = run(checkpoint)
    assert [(r.step, r.to_step) for r in checkpoint.rollbacks] == [(7, 4)]
    torch.testing.assert_close(found, run(None), rtol=0, atol=0)


def test_warn_and_stop_name_the_rank_too(folder):
    named = f"a non-finite gradient first appeared on rank {hvd.size() - 1} on " * (hvd.size() > 1)
    found = Training("ddp").run(folder / "warn", {6: "gradient"}, "warn").divergence
    assert found.step == 6
    assert named in str(found)
    with pytest.raises(TrainingDivergedError, match=f"at step 6 .*{named}"):
        Training("compression=none").run(folder / "stop", {6: "gradient"}, "stop")
