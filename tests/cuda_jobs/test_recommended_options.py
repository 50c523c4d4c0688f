"""Every pair of options that the guides recommend trains, saves and resumes on GPUs.

All options keep their defaults, so a case takes enough steps to pass the warm-up of ``eden``, the
decisions of ``auto`` and the first check of the compression guard. One passes step 1,000, after
which the replicas are compared.
"""

import functools
from contextlib import nullcontext

import numpy as np
import pytest
import recommended
import torch
from recommended import MAX_NORM, WIDTH, table
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.compress import only, unchecked
from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.sync import parameters, replica_guard

pytestmark = [pytest.mark.system, pytest.mark.ranks(2, device=("mock", "gpu"))]

# Accumulation is "local" with backward_passes_per_step or no_sync(), and otherwise "reduced" in
# each pass. The 16-bit precisions use autocast, and float16 a GradScaler. "fused" is AdamW too.
CASES = table("""
    compression  layout  accumulation  precision  optimizer  clipping  steps
    none         plain   reduced       float16    adamw      no        120
    none         zero1   off           float16    sgd        no        120
    none         zero2   off           bfloat16   fused      yes       120
    none         ddp     local         float32    adamw      yes       120
    bf16         plain   off           bfloat16   adamw      no        120
    bf16         zero1   local         float32    fused      no        120
    bf16         zero2   local         float32    sgd        no        120
    bf16         zero2   local         float16    adamw      yes       120
    bf16         ddp     reduced       float16    fused      yes       120
    fp8          plain   off           float32    fused      yes       120
    fp8          zero1   local         bfloat16   sgd        no        120
    fp8          ddp     reduced       float16    adamw      no        120
    eden         plain   off           float32    adamw      no        1005
    eden         plain   reduced       float16    sgd        yes       120
    eden         zero1   local         bfloat16   fused      yes       120
    eden         ddp     local         float16    adamw      no        120
    auto         plain   reduced       float32    sgd        no        120
    auto         zero1   local         float16    adamw      yes       150
    auto         ddp     off           bfloat16   fused      no        150
    rules        plain   local         float16    fused      no        120
    rules        zero1   off           float32    adamw      no        120
    rules        ddp     reduced       bfloat16   sgd        yes       120
""")
#: Each pair that is refused, with the remedy that its error must name.
REFUSED = [
    ({"layout": "zero2", "compression": "fp8"}, "shard='optimizer'"),
    ({"layout": "zero2", "compression": "eden"}, "shard='optimizer'"),
    ({"layout": "zero2", "compression": "auto"}, "shard='optimizer'"),
    ({"layout": "zero2", "compression": "rules"}, "shard='optimizer'"),
    ({"layout": "zero1", "accumulation": "reduced"}, "backward_passes_per_step"),
    ({"layout": "zero2", "accumulation": "reduced"}, "backward_passes_per_step"),
]

RULES = [("2.weight", "fp8"), only("*.bias", "bf16", min_bytes=0, min_ndim=0), ("*", "eden")]
SHARD = {"plain": None, "zero1": "optimizer", "zero2": "gradients"}
OPTIMIZERS = {
    "sgd": functools.partial(torch.optim.SGD, lr=0.1, momentum=0.9),
    "adamw": functools.partial(torch.optim.AdamW, lr=0.0003),
    "fused": functools.partial(torch.optim.AdamW, lr=0.0003, fused=True),
}
#: The traffic of a reduce-scatter includes the all-gather of the weights, which is not compressed.
SCATTERED = {"none": 1, "bf16": 4 / 3}
BATCHES = 64
ROWS = 12


@pytest.fixture(autouse=True, scope="module")
def _world():
    hvd.init(process_group=True)
    yield
    torch.distributed.destroy_process_group()


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH))


def flat_weights(model):
    return torch.cat([p.detach().cpu().flatten() for p in model.state_dict().values()]).numpy()


class Training:
    """The objects and the loop of a script with the options of a case."""

    def __init__(self, case, device):
        self.case = case
        self.device = device
        data = recommended.regression_data(BATCHES, ROWS)
        self.data = [torch.tensor(x[:, hvd.rank() :: hvd.size()], device=device) for x in data]
        self.model = make_model().to(device)
        self.optimizer = OPTIMIZERS[case.optimizer](self.model.parameters())
        # The scale must also grow within the run, because the residuals have to follow it.
        self.scaler = torch.amp.GradScaler(
            device.type, 256, growth_interval=37, enabled=case.precision == "float16"
        )
        compression = RULES if case.compression == "rules" else case.compression
        if case.is_unchecked:
            compression = unchecked(compression)
        self.tracked = {"scaler": self.scaler}
        if case.layout == "ddp":
            self.model = DistributedDataParallel(self.model)
            state, hook = hvd.comm_hook(compression, model=self.model, optimizer=self.optimizer)
            self.model.register_comm_hook(state, hook)
            self.reducer = self.tracked["hook"] = state
        else:
            self.reducer = self.optimizer = hvd.DistributedOptimizer(
                self.optimizer,
                self.model.named_parameters(),
                compression=compression,
                backward_passes_per_step=case.passes if case.accumulation == "local" else 1,
                shard=SHARD[case.layout],
            )
        self.tracked |= {"model": self.model, "optimizer": self.optimizer}

    def step(self, step):
        case = self.case
        dtype = getattr(torch, case.precision)
        inputs, targets = (x[step % BATCHES].chunk(case.passes) for x in self.data)
        self.optimizer.zero_grad()
        for x, target in zip(inputs, targets, strict=True):
            no_sync = (case.layout, case.accumulation) == ("ddp", "local") and x is not inputs[-1]
            with self.model.no_sync() if no_sync else nullcontext():
                with torch.autocast(self.device.type, dtype, enabled=dtype != torch.float32):
                    output = self.model(x)
                assert (output.dtype, output.device) == (dtype, self.device)
                loss = nn.functional.mse_loss(output.float(), target) / case.passes
                overflow = step in case.overflows and hvd.rank() == hvd.size() - 1
                self.scaler.scale(loss * 1e10 if overflow else loss).backward()
        if case.clipping == "yes":
            self.scaler.unscale_(self.optimizer)
            nn.utils.clip_grad_norm_(self.model.parameters(), MAX_NORM)
        self.scaler.step(self.optimizer)
        self.scaler.update()
        return loss.detach()

    def train(self, checkpoint, start, end):
        for step in range(start, end):
            checkpoint.step(loss=self.step(step))
        return flat_weights(self.model)


@functools.cache
def update_of_one_process(optimizer, clipping, skipped, start, end):
    """Return how plain PyTorch changes the weights between two steps, with the global batch."""
    inputs, targets = map(torch.tensor, recommended.regression_data(BATCHES, ROWS))
    model = make_model()
    optimizer = OPTIMIZERS[optimizer](model.parameters())
    for step in range(end):
        if step == start:
            before = flat_weights(model)
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs[step % BATCHES]), targets[step % BATCHES]).backward()
        if clipping == "yes":
            assert nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM) > MAX_NORM
        if step not in skipped:
            optimizer.step()
    return flat_weights(model) - before


@pytest.mark.timeout(900)
@pytest.mark.parametrize("case", [recommended.in_its_suite(case) for case in CASES], ids=str)
def test_a_case_trains_and_resumes(case, device, counted, tmp_path, monkeypatch, caplog):
    folder = hvd.broadcast_object(tmp_path)
    recommended.forget_warnings()
    choosers = recommended.prefer_the_last_candidate(monkeypatch)
    guard = parameters if case.layout == "ddp" else replica_guard
    checks = recommended.record_replica_checks(monkeypatch, guard)
    saved = case.saved_step

    first = Training(case, device)
    with Checkpointer(folder, every_steps=saved).track(**first.tracked) as checkpoint:
        assert checkpoint.restore() is None
        before = first.train(checkpoint, 0, saved)
        has_decided = [chooser.is_final for chooser in choosers]
        traffic = first.reducer.traffic()
        weights = first.train(checkpoint, saved, case.steps)
        checkpoint.save()
    with counted() as counts:
        first.step(case.steps)

    second = Training(case, device)
    with Checkpointer(folder, every_steps=saved).track(**second.tracked) as checkpoint:
        assert checkpoint.restore(saved) == saved
        resumed = second.train(checkpoint, saved, case.steps)
        checkpoint.save()

    assert len(set(hvd.allgather_object(weights.tobytes()))) == 1
    recommended.assert_only_expected_warnings(case, caplog)
    np.testing.assert_array_equal(resumed, weights)
    expected = update_of_one_process(
        case.optimizer, case.clipping, case.overflows, saved, case.steps
    )
    recommended.assert_same_update(case, weights - before, expected)
    recommended.assert_compressed(case, traffic, first.reducer.traffic(), SCATTERED)
    recommended.assert_periodic_checks(case, checks)
    # Repeated passes end the trial of fp8 early.
    assert has_decided == ([case.scheme == "fp8"] if case.compression == "auto" else [])
    # A GradScaler reads its overflow flag, unless the optimizer is fused.
    assert counts.syncs <= (case.precision == "float16" and case.optimizer != "fused"), counts


def test_every_pair_has_a_case_or_is_refused():
    assert recommended.missing_pairs(CASES, [pair for pair, _ in REFUSED]) == []


@pytest.mark.parametrize(
    ("pair", "remedy"), REFUSED, ids=["-".join(p.values()) for p, _ in REFUSED]
)
def test_a_refusal_names_the_remedy(pair, remedy, device):
    case = CASES[0].but(accumulation="off").but(**pair)
    with pytest.raises((OptionError, UnsupportedError), match=remedy):
        Training(case, device).step(0)
