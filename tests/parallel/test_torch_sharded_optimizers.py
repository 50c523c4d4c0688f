"""Differential test: with ``shard=``, an optimizer gives its unsharded result or is refused."""

import copy
import itertools
import random
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.utils import clip_grad_norm_

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.errors import HpcDlError, UnsupportedError
from hpc_dl.torch.zero import reduction

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2),
    pytest.mark.ranks(1, 3, suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", suite="slow"),
    pytest.mark.ranks(2, device="sim"),
    pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow"),
    pytest.mark.skipif("hvd.init() or hvd.size() == 1", reason="one rank shards nothing"),
]


@pytest.fixture(autouse=True)
def _small_shards(monkeypatch):
    """Cut even tiny parameters into rows, and send buckets during backward."""
    hvd.init()
    for name in ("SMALL", "MEDIUM"):
        monkeypatch.setattr(f"hpc_dl.sync.zero.partition.{name}", 32)
    monkeypatch.setattr("hpc_dl.torch.zero.device_layout._TINY", 32)
    monkeypatch.setattr("hpc_dl.torch.zero.device_layout.SMALL", 32)
    monkeypatch.setattr(reduction, "OVERLAP_BYTES", 0)


# --- optimizers with the habits of third-party ones ---------------------------------------------


class Custom(torch.optim.Optimizer):
    """SGD that counts steps; subclasses replace parts of it."""

    def __init__(self, params, **options):
        super().__init__(params, {"lr": 0.05, **options})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            self.begin(group)
            for p in (p for p in group["params"] if p.grad is not None):
                state = self.state[p]
                state["step"] = state.get("step", 0) + 1
                self.update(p, state, group)

    def begin(self, group):
        pass

    def update(self, p, state, group):
        p.sub_(group["lr"] * p.grad)


class LateWhitening(Custom):
    """Is elementwise only during a warm-up, like Shampoo."""

    def update(self, p, state, group):
        p.sub_(group["lr"] * p.grad / (p.grad.norm(dim=0) if state["step"] > 3 else 1))


class LateAdam(torch.optim.Adam):
    """Inherits from an elementwise optimizer, but centers its gradients after a warm-up."""

    def _init_group(self, group, *lists):
        for p in group["params"]:
            if p.grad is not None and self.state[p].get("step", 0) >= 3:
                p.grad.sub_(p.grad.mean())
        return super()._init_group(group, *lists)


class BlockScales(Custom):
    """Stores its momentum in bytes with a scale per block, like 8-bit Adam."""

    def update(self, p, state, group):
        m = p.grad.reshape(-1, 4)
        if "bytes" in state:
            m = m + 0.9 * state["bytes"].view(-1, 4) * state["scales"]
        state["scales"] = m.abs().amax(1, keepdim=True) / 127 + 1e-12
        state["bytes"] = (m / state["scales"]).round().to(torch.int8).view(p.shape)
        p.sub_(group["lr"] * m.view(p.shape))


class NestedState(Custom):
    def update(self, p, state, group):
        history = state.setdefault("history", {"gradients": []})["gradients"]
        history[:] = [*history[-1:], p.grad.clone()]
        p.sub_(group["lr"] * sum(history))


class AssignsData(Custom):
    def update(self, p, state, group):
        p.data = p.data - group["lr"] * p.grad


class ReadsAttributes(Custom):
    def update(self, p, state, group):
        p.sub_(getattr(p, "lr_scale", 1.0) * group["lr"] * p.grad)


class SharedCounter(Custom):
    """Counts steps outside the state of any parameter, like MADGRAD and optimi."""

    def begin(self, group):
        self.state["k"] = self.state.get("k", torch.zeros(1)) + 1
        group["count"] = group.get("count", torch.tensor(0)) + 1

    def update(self, p, state, group):
        p.sub_(group["lr"] * p.grad / (self.state["k"].item() + group["count"].item()))


class OwnFormat(BlockScales):
    """Has a state dict format of its own, like bitsandbytes, and saves an attribute."""

    count = 0

    def begin(self, group):
        self.count += 1

    def update(self, p, state, group):
        super().update(p, state, {"lr": group["lr"] / self.count})

    def state_dict(self):
        saved = super().state_dict()
        packed = {number: {"packed": dict(entry)} for number, entry in saved["state"].items()}
        return {**saved, "state": packed, "count": self.count}

    def load_state_dict(self, saved):
        self.count = saved["count"]
        state = {number: entry["packed"] for number, entry in saved["state"].items()}
        super().load_state_dict({"state": state, "param_groups": saved["param_groups"]})


class GlobalClipping(Custom):
    """Clips by the norm of all gradients, but only large ones, and only from some step on."""

    def __init__(self, params, start=0, **options):
        super().__init__(params, **options)
        self.starts = lambda step: step >= start

    def begin(self, group):
        group["step"] = group.get("step", 0) + 1
        if self.starts(group["step"]) or group["step"] % group.get("period", 1 << 30) == 0:
            clip_grad_norm_(group["params"], 1000.0)


class GlobalStatistic(Custom):
    """Collects a sum over all parameters that does not affect the first steps, like Prodigy."""

    def update(self, p, state, group):
        group["distance"] = group.get("distance", 0.0) + p.grad.abs().sum().item()
        super().update(p, state, group)


class Noisy(Custom):
    def update(self, p, state, group):
        p.sub_(group["lr"] * (p.grad + torch.randn_like(p)))


class ByPosition(Custom):
    def begin(self, group):
        for number, p in enumerate(group["params"]):
            p.grad.mul_(0.9**number)


class Wrapper(Custom):
    """Delegates to another optimizer, like SAM and Lookahead."""

    def __init__(self, params):
        super().__init__(params)
        self.inner = torch.optim.SGD(self.param_groups)

    def step(self, closure=None):
        self.inner.step()


class RatesById(Custom):
    def __init__(self, params):
        super().__init__(params)
        self.factors = {id(self.param_groups[0]["params"][0]): 0.5}

    def update(self, p, state, group):
        p.sub_(self.factors.get(id(p), 1.0) * group["lr"] * p.grad)


class NeedsParameters(Custom):
    def begin(self, group):
        self.device = group["params"][0].device


TORCH = {
    name: kind
    for name, kind in sorted(vars(torch.optim).items())
    if isinstance(kind, type) and torch.optim.Optimizer in kind.__mro__[1:]
}
REFUSED = {
    "LBFGS": (TORCH.pop("LBFGS"), "refers to its parameters"),
    "SparseAdam": (TORCH.pop("SparseAdam"), "trial step"),
    "clipping": (GlobalClipping, "depends on the others"),
    "late clipping": (partial(GlobalClipping, start=5000), "depends on the others"),
    "periodic clipping": (partial(GlobalClipping, start=1e9, period=37), "depends on the others"),
    "statistic": (GlobalStatistic, "statistics over all parameters"),
    "noise": (Noisy, "is random"),
    "position": (ByPosition, "depends on the others"),
    "wrapper": (Wrapper, "refers to its parameters in 'inner'"),
    "ids": (RatesById, "refers to its parameters in 'factors'"),
    "empty groups": (NeedsParameters, "a parameter of each group on every rank"),
}
AWKWARD = LateWhitening, LateAdam, BlockScales, NestedState, AssignsData, ReadsAttributes
ACCEPTED = {
    **TORCH,
    "SGD": partial(torch.optim.SGD, lr=0.05, momentum=0.9, nesterov=True),
    "tensor lr": lambda groups: torch.optim.AdamW(groups, lr=torch.tensor(0.01), amsgrad=True),
    **{kind.__name__: kind for kind in (*AWKWARD, SharedCounter, OwnFormat)},
}


# --- one run with steps, clipping, a short step and a resume ------------------------------------

PASSES = 2, 2, 1, 2, 1, 2
RESUMES_AT = 3


def model(device):
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(8, 12), nn.Tanh(), nn.Linear(12, 12), nn.Tanh(), nn.Linear(12, 4))
    net.to(device, torch.float64)[2].weight.lr_scale = 0.25
    return net


def make_optimizer(make, net, **options):
    """Use two groups; the second has one parameter, so that some ranks own nothing of it."""
    *first, last = (p for p in net.parameters() if p.ndim == 2 or make is not TORCH.get("Muon"))
    optimizer = make([{"params": first}, {"params": [last]}])
    return hvd.DistributedOptimizer(optimizer, net.named_parameters(), guard=False, **options)


def loss_of(net, seed):
    generator = torch.Generator().manual_seed(1000 * hvd.rank() + seed)
    x = torch.randn(4, 8, generator=generator, dtype=torch.float64)
    return net(x.to(next(net.parameters()).device)).square().mean()


def train(net, optimizer, steps, shard):
    groups = optimizer.param_groups
    for step in steps:
        net.zero_grad()
        for part in range(PASSES[step]):
            loss_of(net, 2 * step + part).backward()
        if PASSES[step] == 1 and shard != "gradients":
            optimizer.synchronize()
        if step:
            clip_grad_norm_([p for group in groups for p in group["params"]], 0.1)
        with optimizer.skip_synchronize():
            optimizer.step()
        groups[0]["lr"] *= 0.9


def run(make, device, before, after=None, through=None, folder=None):
    """Train with ``shard=before``; if ``through`` is given, resume with ``shard=after``."""
    net = model(device)
    optimizer = make_optimizer(make, net, shard=before, backward_passes_per_step=2)
    train(net, optimizer, range(RESUMES_AT if through else len(PASSES)), before)
    if through is None:
        return net.state_dict()
    resumed = model(device)
    second = make_optimizer(make, resumed, shard=after, backward_passes_per_step=2)
    if through == "Checkpointer":
        with Checkpointer(folder).track(model=net, optimizer=optimizer) as checkpoint:
            checkpoint.save(RESUMES_AT)
        with Checkpointer(folder).track(model=resumed, optimizer=second) as checkpoint:
            assert checkpoint.restore() == RESUMES_AT
    else:
        resumed.load_state_dict(net.state_dict())
        if before is None:
            saved = copy.deepcopy(optimizer.state_dict())
        else:
            optimizer.consolidate_state_dict(to=1)
            saved = hvd.broadcast_object(optimizer.state_dict() if hvd.rank() == 1 else None, 1)
        second.load_state_dict(saved)
    train(resumed, second, range(RESUMES_AT, len(PASSES)), after)
    return resumed.state_dict()


ROUTES = [
    (*shards, through)
    for shards in [("optimizer", "gradients"), ("gradients", None), (None, "optimizer")]
    for through in ("Checkpointer", "state_dict")
]


#: The route of each optimizer in the default run; the rest of the matrix is marked as slow.
QUICK = {
    **dict.fromkeys(["tensor lr", "OwnFormat"], ROUTES[0]),
    **dict.fromkeys(["LateWhitening", "NestedState", "AssignsData", "SharedCounter"], ROUTES[1]),
}


def cases():
    for name, route in itertools.product(ACCEPTED, ROUTES):
        is_quick = QUICK.get(name) == route
        marks = () if is_quick else pytest.mark.slow
        yield pytest.param(name, *route, marks=marks)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "before", "after", "through"), list(cases()))
def test_training_and_resuming_match_the_unsharded_optimizer(
    name, before, after, through, device, tmp_path
):
    make, folder = ACCEPTED[name], hvd.broadcast_object(tmp_path)
    found = run(make, device, before, after, through, folder)
    # torch's own load_state_dict() casts float32 counters, such as NAdam's, to float64.
    tolerance = 1e-7 if (after, through) == (None, "state_dict") else 1e-10
    torch.testing.assert_close(found, run(make, device, None), rtol=0, atol=tolerance)


@pytest.mark.parametrize("name", REFUSED)
def test_optimizers_that_sharding_would_change_are_refused(name):
    make, reason = REFUSED[name]
    net = model("cpu")
    given = make(net.parameters()) if name == "LBFGS" else None
    with pytest.raises(UnsupportedError, match=f"cannot be sharded: .*{reason}.* Remove shard="):
        make_optimizer(lambda groups: given or make(groups), net, shard="optimizer")


def test_a_group_that_is_added_later_is_tried_too():
    first, *others = model("cpu").parameters()
    optimizer = hvd.DistributedOptimizer(GlobalClipping([first], start=1e9), shard="optimizer")
    with pytest.raises(UnsupportedError, match="depends on the others"):
        optimizer.add_param_group({"params": others, "period": 10})
    optimizer.add_param_group({"params": others})
    assert len(optimizer.param_groups) == 2


def test_only_the_updates_of_torch_are_sharded_by_rows():
    class Renamed(torch.optim.Adam):
        pass

    for make, is_cut in [(torch.optim.Adam, True), (Renamed, True), (LateAdam, False)]:
        net = model("cpu")
        optimizer = make_optimizer(make, net, shard="optimizer")
        loss_of(net, 0).backward()
        optimizer.step()
        rows = len(optimizer.state[net[2].weight].get("exp_avg", ()))
        assert (0 < rows < 12) == is_cut


# --- gradient accumulation ----------------------------------------------------------------------


@pytest.mark.parametrize("shard", [None, "optimizer"])
def test_the_gradients_of_a_short_step_may_be_changed_only_after_synchronize(shard):
    """Scaling them is correct, and cannot be told from clipping, which is not."""
    nets = [model("cpu"), model("cpu")]
    short = make_optimizer(Custom, nets[0], shard=shard, backward_passes_per_step=3)
    full = make_optimizer(Custom, nets[1])
    for net, optimizer in zip(nets, (short, full), strict=True):
        loss_of(net, 0).backward()
        optimizer.synchronize()
        for p in net.parameters():
            p.grad.mul_(3)
        with optimizer.skip_synchronize():
            optimizer.step()
    torch.testing.assert_close(*(net.state_dict() for net in nets), rtol=0, atol=1e-10)

    short.zero_grad()
    loss_of(nets[0], 1).backward()
    for p in nets[0].parameters():
        p.grad.mul_(3)
    with pytest.raises(HpcDlError, match=r"only 1 of 3 backward passes.*synchronize\(\)"):
        short.step()


def test_a_grad_scaler_unscales_a_short_step(device):
    results = []
    for shard, scaled in [(None, False), (None, True), ("optimizer", True), ("gradients", True)]:
        net, scaler = model(device), torch.amp.GradScaler(device.type, enabled=scaled)
        optimizer = make_optimizer(Custom, net, shard=shard, backward_passes_per_step=3)
        scaler.scale(loss_of(net, 0)).backward()
        scaler.step(optimizer)
        results.append(net.state_dict())
    for result in results[1:]:
        torch.testing.assert_close(result, results[0])


@pytest.mark.slow
@pytest.mark.parametrize("shard", ["optimizer", "gradients"])
@pytest.mark.parametrize("clips", [False, True])
def test_all_ranks_skip_a_short_step_in_which_one_overflows(shard, clips, device):
    nets = [model(device), model(device)]
    for net, options in zip(
        nets, ({}, {"shard": shard, "backward_passes_per_step": 2}), strict=True
    ):
        optimizer = make_optimizer(Custom, net, **options)
        scaler = torch.amp.GradScaler(device.type, init_scale=1024.0)
        for step, passes in enumerate([2, 1, 2, 1]):
            net.zero_grad()
            factor = torch.inf if step == 1 and hvd.rank() == 1 else 1
            for part in range(passes):
                scaler.scale(loss_of(net, 2 * step + part) * factor).backward()
            if clips:
                scaler.unscale_(optimizer)
                clip_grad_norm_(net.parameters(), 0.01)
            scaler.step(optimizer)
            scaler.update()
        assert scaler.get_scale() == 512.0
    torch.testing.assert_close(*(net.state_dict() for net in nets))


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(n, marks=pytest.mark.slow) for n in range(2, 12))]
)
def test_any_sequence_of_passes_matches_plain_torch(seed, device):
    """Passes reach one of two models or both, between ``autograd.grad`` and dropped gradients."""
    nets = [nn.ModuleList([model(device), model(device)]) for _ in range(2)]
    plain, sharded = (torch.optim.SGD(net.parameters(), 0.1, momentum=0.9) for net in nets)
    sharded = hvd.DistributedOptimizer(sharded, shard="gradients", backward_passes_per_step=4)
    for net, optimizer in zip(nets, (plain, sharded), strict=True):
        choices = random.Random(seed)
        for step in range(4):
            net.zero_grad()
            for part in range(choices.randint(1, 4)):
                if part and choices.random() < 0.3:
                    choices.choice([net, *net]).zero_grad()
                used = choices.choice([net, net[:1], net[1:]])
                sum(loss_of(each, 4 * step + part) for each in used).backward()
                if choices.random() < 0.3:
                    torch.autograd.grad(loss_of(net[0], 0), list(net[0].parameters()))
            for p in net.parameters() if optimizer is plain else ():
                p.grad = None if p.grad is None else hvd.allreduce(p.grad)
            clip_grad_norm_(net.parameters(), 0.1)
            optimizer.step()
    torch.testing.assert_close(*(net.state_dict() for net in nets), rtol=0, atol=1e-10)


@pytest.mark.slow
@pytest.mark.parametrize("shard", ["optimizer", "gradients"])
def test_models_may_finish_their_passes_at_different_times(shard, device):
    """This is the order in which the stages of an interleaved pipeline call backward."""
    nets = [nn.ModuleList([model(device), model(device)]) for _ in range(2)]
    for net, option in zip(nets, (None, shard), strict=True):
        optimizer = make_optimizer(Custom, net, shard=option, backward_passes_per_step=2)
        for step in range(3):
            optimizer.zero_grad()
            for part, stage in enumerate([1, 0, 1, 0]):
                loss_of(net[stage], 4 * step + part).backward()
            if option == "optimizer":
                with pytest.raises(HpcDlError, match=r"not reduced yet.*synchronize\(\)"):
                    clip_grad_norm_(net[1].parameters(), 0.1)
            optimizer.synchronize()
            clip_grad_norm_(net.parameters(), 0.1)
            with optimizer.skip_synchronize():
                optimizer.step()
    torch.testing.assert_close(*(net.state_dict() for net in nets), rtol=0, atol=1e-10)
