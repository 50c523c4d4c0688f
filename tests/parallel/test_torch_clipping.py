"""torch's clipping functions see the gradients of one process, or the step raises."""

import math

import pytest
import torch
from torch import nn
from torch.nn.utils import clip_grad_norm_, clip_grad_value_

import hpc_dl.torch as hvd
from hpc_dl.errors import HpcDlError, UnsupportedError

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.ranks(3, suite="slow"),
    pytest.mark.ranks(2, device="sim", suite="system"),
    pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow"),
]

LIMIT = 0.05


@pytest.fixture(autouse=True)
def _world():
    hvd.init()


class Run:
    """Two layers that train on this rank's batch, or on those of all ranks as the control."""

    def __init__(self, is_control=False, device="cpu", **options):
        torch.manual_seed(0)
        self.net = nn.ModuleList([nn.Linear(4, 2), nn.Linear(4, 2)]).to(device, torch.float64)
        self.parameters = list(self.net.parameters())
        self.batches = (3 * torch.randn(hvd.size(), 5, 4, dtype=torch.float64)).to(device)
        self.ranks = range(hvd.size()) if is_control else [hvd.rank()]
        self.divisor = 1 if options.get("op") is hvd.Sum else len(self.ranks)
        self.optimizer = torch.optim.SGD(self.parameters, 1.0)
        if not is_control:
            self.optimizer = hvd.DistributedOptimizer(self.optimizer, **options)

    def loss(self, layers=lambda rank: (0, 1)):
        outputs = (self.net[i](self.batches[r]) for r in self.ranks for i in layers(r))
        return sum(y.square().mean() for y in outputs) / self.divisor

    def assign(self):
        gradients = torch.autograd.grad(self.loss(), self.parameters)
        for p, gradient in zip(self.parameters, gradients, strict=True):
            p.grad = gradient


def assert_like_one_process(before_step, device="cpu", **options):
    """Compare the weights, and what ``before_step`` returns, over three steps."""
    results = []
    for is_control in (False, True):
        run, returned = Run(is_control, device, **options), []
        for _ in range(3):
            returned.append(before_step(run))
            run.optimizer.step()
        results.append((run.net.state_dict(), [x for x in returned if x is not None]))
    torch.testing.assert_close(*results, rtol=0, atol=1e-9)


OPTIONS = [{}, {"op": hvd.Sum}, {"shard": "optimizer"}, {"shard": "gradients"}]


@pytest.mark.parametrize("options", OPTIONS, ids=str)
@pytest.mark.parametrize("clip", [clip_grad_norm_, clip_grad_value_])
def test_assigned_gradients(clip, options, device):
    def before_step(run):
        run.assign()
        return clip(run.net.parameters(), LIMIT)

    assert_like_one_process(before_step, device, **options)


@pytest.mark.parametrize("options", OPTIONS, ids=str)
@pytest.mark.parametrize("clip", [clip_grad_norm_, clip_grad_value_])
def test_a_short_accumulation(clip, options, device):
    def before_step(run):
        run.optimizer.zero_grad()
        for _ in range(2):
            run.loss().backward()
        return clip(run.net.parameters(), LIMIT)

    assert_like_one_process(before_step, device, backward_passes_per_step=3, **options)


def test_gradients_that_are_assigned_without_a_trace():
    def before_step(run):
        gradients = torch.autograd.grad(run.loss(), run.parameters)
        for p, gradient in zip(run.parameters, gradients, strict=True):
            if p.grad is None:
                p.grad = torch.zeros_like(p)
            p.grad.data.copy_(gradient)
        return clip_grad_norm_(run.parameters, LIMIT)

    assert_like_one_process(before_step)


def test_gradients_that_are_assigned_again_after_clipping():
    def before_step(run):
        run.assign()
        clip_grad_norm_(run.parameters, LIMIT)
        run.assign()

    assert_like_one_process(before_step)


@pytest.mark.parametrize("passes", [1, 2])
def test_the_norm_includes_gradients_that_only_other_ranks_have(passes):
    def before_step(run):
        run.optimizer.zero_grad()
        run.loss(lambda rank: [rank % 2]).backward()
        return clip_grad_norm_(parameters=run.parameters, max_norm=LIMIT, norm_type=1)

    assert_like_one_process(before_step, backward_passes_per_step=passes)


def test_separate_losses(device):
    def before_step(run):
        run.optimizer.zero_grad()
        for layer in (0, 1):
            run.loss(lambda _, layer=layer: [layer]).backward()
        return clip_grad_norm_(run.parameters, LIMIT)

    assert_like_one_process(before_step, device)


def clip_after_each_pass(run):
    run.optimizer.zero_grad()
    for _ in range(2):
        run.loss().backward()
        clip_grad_norm_(run.parameters, LIMIT)


def test_clipping_after_each_pass():
    assert_like_one_process(clip_after_each_pass, backward_passes_per_step=2)


def test_clipping_after_each_pass_is_refused_where_a_second_reduction_is_wrong():
    with pytest.raises(UnsupportedError, match=r"op=Sum. Clip only after the last"):
        clip_after_each_pass(Run(op=hvd.Sum, backward_passes_per_step=2))


def test_a_closure_that_clips_is_summed_once():
    runs = Run(op=hvd.Sum), Run(True, op=hvd.Sum)
    for run in runs:

        def closure(run=run):
            run.assign()
            clip_grad_norm_(run.parameters, LIMIT)

        for _ in range(2):
            run.optimizer.step(closure)
    torch.testing.assert_close(*(run.net.state_dict() for run in runs))


@pytest.mark.parametrize("assigns", [False, True])
def test_one_rank_may_read_the_norm_before_and_after_the_step(assigns):
    def before_step(run):
        if hvd.rank() == 0:
            clip_grad_norm_(run.parameters, math.inf)  # the gradients of the last step
        if assigns:
            run.assign()
        else:
            run.optimizer.zero_grad()
            run.loss().backward()
        if hvd.rank() == 0:
            clip_grad_norm_(run.parameters, math.inf)

    assert_like_one_process(before_step)


@pytest.mark.parametrize("passes", [2, 3], ids=["whole step", "short step"])
@pytest.mark.parametrize("options", OPTIONS[:3], ids=str)
def test_one_rank_may_read_the_norm_between_accumulated_passes(options, passes):
    def before_step(run):
        run.optimizer.zero_grad()
        run.loss().backward()
        if hvd.rank() == 0:
            own = torch.stack([p.grad.norm() for p in run.parameters]).norm()
            torch.testing.assert_close(clip_grad_norm_(run.parameters, math.inf), own)
        run.loss().backward()
        if hvd.rank() == 0 and "shard" not in options:  # The norm of shards is a collective.
            clip_grad_norm_(run.parameters, math.inf)

    assert_like_one_process(before_step, backward_passes_per_step=passes, **options)


def test_clipping_by_hand_in_a_short_accumulation_needs_synchronize():
    def before_step(run, synchronizes=True):
        run.optimizer.zero_grad()
        run.loss().backward()
        if synchronizes and hasattr(run.optimizer, "synchronize"):
            run.optimizer.synchronize()
        for p in run.parameters:
            p.grad.clamp_(-LIMIT, LIMIT)

    with pytest.warns(UserWarning, match="skip_synchronize"):
        assert_like_one_process(before_step, backward_passes_per_step=2)
    run = Run(backward_passes_per_step=2)
    before_step(run, synchronizes=False)
    with pytest.raises(HpcDlError, match=r"only 1 of 2 .*optimizer.synchronize\(\)"):
        run.optimizer.step()


def test_adasum_clips_each_ranks_own_gradients():
    run, local = Run(op=hvd.Adasum), Run(is_control=True)
    local.ranks, local.divisor = run.ranks, 1
    for each in (run, local):
        each.assign()
    assert clip_grad_norm_(run.parameters, LIMIT) == clip_grad_norm_(local.parameters, LIMIT)
