"""DiLoCo and SparseLoCo against a one-process model, and the global state of all strategies."""

import copy
import threading
from contextlib import nullcontext
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from torch.nn.utils import parameters_to_vector
from torch_training import batch, loss_of, model

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.comm import run_threads
from hpc_dl.comm.base import warn_once
from hpc_dl.compress import only
from hpc_dl.compress.chunked_topk import ChunkedTopK
from hpc_dl.errors import OptionError
from hpc_dl.strategies import make
from hpc_dl.strategies.average import WeightedAverage
from hpc_dl.strategies.diloco import divide_into_fragments
from hpc_dl.strategies.local_sgd import LocalSgd
from hpc_dl.strategies.periodic import Periodic
from hpc_dl.sync.step_monitor import monitor_of
from hpc_dl.torch.parameters import keeping_state_dtypes
from hpc_dl.world import current

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]
STREAMING = "diloco:every=4,fragments=2,delay=2"
SPARSE = "sparseloco:every=4,density=0.25,fragments=2,delay=1"
OPTIMIZERS = {
    "sgd": lambda net: torch.optim.SGD(net.parameters(), lr=0.05),
    "adamw": lambda net: torch.optim.AdamW(net.parameters(), lr=0.01),
    "muon": lambda net: torch.optim.Muon([p for p in net.parameters() if p.ndim == 2], lr=0.02),
}


def on_ranks(size, main):
    def on_rank(comm):
        hvd.init(comm)
        try:
            return main(comm.rank)
        finally:
            hvd.shutdown()

    return run_threads(size, on_rank)


def begin(strategy, inner="adamw", dtype=torch.float64, seed=0, **options):
    net = model(dtype, seed=seed)
    optimizer = OPTIMIZERS[inner](net)
    return net, hvd.DistributedOptimizer(
        optimizer, net.named_parameters(), strategy=strategy, **options
    )


def train(net, optimizer, steps, rank):
    for step in steps:
        net.zero_grad()
        loss_of(net, *batch(10 * step + rank, 8, next(net.parameters()).dtype)).backward()
        optimizer.step()


def vector(net):
    return parameters_to_vector(net.parameters()).detach().clone()


@torch.no_grad()
def in_one_process(spec, inner, dtype, size, steps):
    """Return each worker's weights after some steps, by the formulas of the papers."""
    options, nets = make(spec), [model(dtype, seed=0) for _ in range(size)]
    optimizers = [OPTIMIZERS[inner](net) for net in nets]
    workers = [optimizer.param_groups[0]["params"] for optimizer in optimizers]
    shared = [p.clone() for p in workers[0]]
    velocity = [torch.zeros_like(p) for p in shared]
    errors = [[torch.zeros_like(p) for p in shared] for _ in workers]
    fragments = divide_into_fragments([p.numel() for p in shared], options.fragments)
    turns = [(i + 1) * options.every // len(fragments) for i in range(len(fragments))]
    momentum, in_transit = getattr(options, "momentum", 0), {}

    def update(rank, n):
        delta = workers[rank][n] - shared[n]
        if options.name == "diloco":
            return delta
        codec = ChunkedTopK(density=options.density, bits=options.bits)
        error = errors[rank][n].mul_(options.error_decay).add_(delta)
        sent = codec.decode(codec.encode(error), tuple(error.shape))
        error -= sent
        return sent

    def merge(step):
        for n, share, mean, sent in in_transit.pop(step, ()):
            velocity[n] = (1 - share * (1 - momentum)) * velocity[n] + mean
            shared[n] += options.lr * (mean + share * momentum * velocity[n])
            for worker, before in zip(workers, sent, strict=True):
                worker[n].copy_(shared[n] + (worker[n] - before))

    for step in range(1, steps + 1):
        for rank, (net, optimizer) in enumerate(zip(nets, optimizers, strict=True)):
            with torch.enable_grad():
                train(net, optimizer, [step - 1], rank)
        merge(step)
        for turn, numbers in zip(turns, fragments, strict=True):
            if (step - turn) % options.every == 0:
                in_transit[step + options.delay] = [
                    (
                        n,
                        min(1, step / options.every),
                        sum(update(rank, n) for rank in range(size)) / size,
                        [worker[n].clone() for worker in workers],
                    )
                    for n in numbers
                ]
        merge(step)
    return [vector(net) for net in nets]


@pytest.mark.parametrize(
    ("spec", "inner", "size"),
    [
        ("diloco:every=3", "adamw", 3),
        ("diloco:every=3", "sgd", 1),
        ("diloco:every=3,delay=3", "sgd", 2),
        ("diloco:every=5,fragments=3,delay=1,momentum=0.9", "adamw", 2),
        ("sparseloco:every=3,density=0.25", "adamw", 2),
        ("sparseloco:every=3,density=0.25", "muon", 2),
        (SPARSE, "sgd", 2),
    ],
)
def test_the_ranks_follow_the_formulas(spec, inner, size):
    dtype = torch.float64 if spec.startswith("diloco") else torch.float32

    def main(rank):
        net, optimizer = begin(spec, inner, dtype)
        train(net, optimizer, range(11), rank)
        return vector(net)

    torch.testing.assert_close(on_ranks(size, main), in_one_process(spec, inner, dtype, size, 11))


def test_no_step_waits_for_a_fragment_before_its_delay_is_over(monkeypatch):
    """Rank 1 sends nothing until rank 0 has taken the steps of the delay."""
    is_ahead, run = threading.Event(), WeightedAverage.run

    def late(average, *arguments):
        assert average.comm.rank == 0 or is_ahead.wait(30)
        return run(average, *arguments)

    def main(rank):
        net, optimizer = begin("diloco:every=4,delay=4")
        train(net, optimizer, range(7), rank)
        if rank == 0:
            is_ahead.set()
        optimizer.finish()
        return vector(net)

    monkeypatch.setattr(WeightedAverage, "run", late)
    assert torch.equal(*on_ranks(2, main))


def test_sparseloco_sends_eight_bits_for_each_chosen_entry():
    def main(rank):
        net = torch.nn.Linear(256, 256, bias=False)
        optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
        strategy = "sparseloco:every=2,density=0.0625"
        optimizer = hvd.DistributedOptimizer(optimizer, strategy=strategy)
        for _ in range(2):
            net(torch.ones(256)).sum().backward()
            optimizer.step()
        return optimizer.traffic().bytes_sent

    assert 4096 <= max(on_ranks(2, main)) <= 4096 * 1.05


@pytest.mark.parametrize("strategy", ["diloco:every=8", "diloco:every=8,fragments=2,delay=2"])
def test_evaluating_does_not_change_how_far_the_model_moves(strategy):
    def moved(evaluate_every):
        weights = [torch.zeros(2, requires_grad=True) for _ in range(2)]
        optimizer = torch.optim.SGD(weights, lr=1)
        optimizer = hvd.DistributedOptimizer(optimizer, strategy=f"{strategy},momentum=0.9")
        for step in range(1, 73):
            for p in weights:
                p.grad = -torch.ones(2)
            optimizer.step()
            if step % evaluate_every == 0:
                optimizer.finish()
        return sum(weights).mean().item()

    assert on_ranks(2, lambda rank: moved(9) / moved(72))[0] == pytest.approx(1, abs=0.05)


@pytest.mark.parametrize(
    ("strategy", "size"),
    [(STREAMING, 2), (SPARSE, 2), (SPARSE, 8), ("post_local:every=2,start=6", 2)],
)
def test_a_save_with_a_fragment_in_transit_resumes_exactly(strategy, size, tmp_path):
    def run(folder, stop, saves):
        def main(rank):
            net, optimizer = begin(strategy, dtype=torch.float32)
            with Checkpointer(folder).track(model=net, optimizer=optimizer) as checkpoint:
                train(net, optimizer, range(checkpoint.restore() or 0, stop), rank)
                if saves:
                    checkpoint.save(stop)
                optimizer.finish()
            return vector(net)

        return on_ranks(size, main)

    run(tmp_path / "resumed", 4, True)
    run(tmp_path / "resumed", 7, True)
    resumed, straight = (run(tmp_path / name, 11, False) for name in ("resumed", "straight"))
    assert all(torch.equal(weights, straight[0]) for weights in resumed)


@pytest.mark.parametrize("size", [1, 3])
def test_a_resize_continues_from_the_global_model_and_its_momentum(size, tmp_path):
    def entries(optimizer, key):
        return torch.cat([x[key].flatten() for x in optimizer.state_dict()["state"].values()])

    def first(rank):
        net, optimizer = begin("diloco:every=4")
        with Checkpointer(tmp_path).track(model=net, optimizer=optimizer) as checkpoint:
            train(net, optimizer, range(4), rank)
            weights = vector(net)
            train(net, optimizer, range(4, 6), rank)
            checkpoint.save(6)
        assert "common" not in optimizer.rank_state()["replica"]
        return weights, entries(optimizer, "outer_momentum")

    def second(rank):
        net, optimizer = begin("diloco:every=4", seed=5)
        with Checkpointer(tmp_path).track(model=net, optimizer=optimizer) as checkpoint:
            checkpoint.restore()
            weights = vector(net)
            train(net, optimizer, [6], rank)
            assert torch.equal(entries(optimizer, "global_weights"), weights)
            return weights, entries(optimizer, "outer_momentum")

    expected = on_ranks(2, first)[0]
    assert expected[1].any()
    torch.testing.assert_close(on_ranks(size, second), [expected] * size, rtol=0, atol=0)


@pytest.mark.parametrize("steps_before_loading", [0, 3])
@pytest.mark.parametrize("strategy", ["diloco:every=4", STREAMING, "post_local:every=2,start=2"])
def test_state_dict_after_finish_continues_the_same_training(strategy, steps_before_loading):
    """torch's distributed checkpoints take a step before they load an optimizer."""

    def main(rank):
        (net, optimizer), (other, again) = begin(strategy), begin(strategy, seed=3)
        train(net, optimizer, range(9), rank)
        optimizer.finish()
        train(other, again, range(steps_before_loading), rank)
        again.load_state_dict(copy.deepcopy(optimizer.state_dict()))
        other.load_state_dict(net.state_dict())
        assert ("outer_momentum" in again.state_dict()["state"][0]) == ("diloco" in strategy)
        assert "outer_momentum" not in next(iter(again.state.values()))
        for pair in ((net, optimizer), (other, again)):
            train(*pair, range(9, 15), rank)
            pair[1].finish()
        assert torch.equal(vector(net), vector(other))

    on_ranks(2, main)


@pytest.mark.parametrize("strategy", ["diloco:every=4", "allreduce"])
@pytest.mark.parametrize("wraps_first", [False, True])
def test_the_global_state_never_stays_in_the_inner_optimizer(strategy, wraps_first):
    """Neither for a parameter without a gradient, which has no other state."""

    def wrap(optimizer, spec):
        return hvd.DistributedOptimizer(optimizer, strategy=spec)

    def main(rank):
        nets = [model(), model()]
        first, second = (
            torch.optim.SGD([*net.parameters(), torch.ones(2, requires_grad=True)], momentum=0.5)
            for net in nets
        )
        first = wrap(first, "diloco:every=4")
        train(nets[0], first, range(6), rank)
        second = wrap(second, strategy) if wraps_first else second
        with keeping_state_dtypes():  # The global weights have the widest dtype of the parameters.
            second.load_state_dict(copy.deepcopy(first.state_dict()))
        second = second if wraps_first else wrap(second, strategy)
        assert [set(entry) for entry in second.state.values()] == [{"momentum_buffer"}] * 6
        if strategy != "allreduce":
            train(nets[1], second, [6], rank)
            for key in ("global_weights", "outer_momentum"):
                assert torch.equal(*(x.state_dict()["state"][0][key] for x in (first, second)))

    on_ranks(2, main)


@pytest.mark.parametrize(("name", "probes"), [("diloco", True), ("sparseloco", False)])
def test_sparse_rounds_send_no_link_probes(name, probes):
    def main(rank):
        train(*begin(f"{name}:every=1"), range(1), rank)
        monitor = monitor_of(current().group)
        monitor._leaders = [0, 1, 2]
        return monitor._can_probe

    assert on_ranks(2, main) == [probes] * 2


def test_weights_that_are_set_after_loading_win_over_the_global_model():
    def main(rank):
        (net, optimizer), (other, again) = begin("local_sgd", "sgd"), begin("local_sgd", "sgd")
        train(net, optimizer, range(3), rank)
        again.load_state_dict(optimizer.state_dict())
        other.load_state_dict(model(seed=4).state_dict())
        again.finish()
        assert torch.equal(vector(other), vector(model(seed=4)))

    on_ranks(2, main)


def test_rank_state_without_the_optimizer_state_is_refused():
    def main(rank):
        (net, optimizer), (other, again) = begin("local_sgd"), begin("local_sgd")
        train(net, optimizer, range(3), rank)
        again.load_rank_states([optimizer.rank_state()], 0, 1)
        with pytest.raises(OptionError, match=r"without its global model"):
            train(other, again, range(1), rank)

    on_ranks(2, main)


def test_a_state_of_release_0_2_resumes_exactly():
    """It has the global model and the momentum in each rank's state, and no fragments."""
    strategy = "diloco:every=4,lr=0.7,momentum=0.9"

    def main(rank):
        (net, optimizer), (other, again) = begin(strategy, "sgd"), begin(strategy, "sgd")
        train(net, optimizer, range(6), rank)
        entries, now = optimizer.state_dict()["state"].values(), optimizer.rank_state()["replica"]
        replica = {
            "common": torch.cat([x["global_weights"].flatten() for x in entries]).numpy(),
            "velocity": torch.cat([x["outer_momentum"].flatten() for x in entries]).numpy(),
            "steps": 6,
            "meetings": 1,
            **now["fragments"]["0"],
        }
        name = "DiLoCo(every=4, lr=0.7, momentum=0.9) on 2 rank(s), compression none"
        other.load_state_dict(net.state_dict())
        again.load_rank_states([{"strategy": name, "finished": False, "replica": replica}], 0, 1)
        for pair in ((net, optimizer), (other, again)):
            train(*pair, range(6, 13), rank)
            pair[1].finish()
        assert torch.equal(vector(net), vector(other))

    on_ranks(2, main)


TOPK = [only("*", "topk:ratio=0.1", min_bytes=0)]


@pytest.mark.parametrize(
    ("strategy", "compression"),
    [
        ("diloco:every=2,momentum=0", "none"),
        (SPARSE, "none"),
        ("easgd", "none"),
        ("local_sgd:every=2", TOPK),
        ("gossip", TOPK),
        ("round_robin", TOPK),
    ],
)
def test_weights_that_rank_0_loads_after_finish_are_kept(strategy, compression):
    def main(rank):
        net, optimizer = begin(strategy, "sgd", torch.float32, compression=compression)
        train(net, optimizer, range(5), rank)
        optimizer.finish()
        best = model(torch.float32, seed=4)
        if rank == 0:
            net.load_state_dict(best.state_dict())
        optimizer.param_groups[0]["lr"] = 0.0
        train(net, optimizer, range(5), rank)
        optimizer.finish()
        torch.testing.assert_close(vector(net), vector(best))

    on_ranks(2, main)


@pytest.mark.parametrize(("strategy", "compression"), [(SPARSE, "none"), ("gossip", TOPK)])
def test_weights_that_are_loaded_after_a_restore_are_kept(strategy, compression, tmp_path):
    def main(rank):
        net, optimizer = begin(strategy, "sgd", torch.float32, compression=compression)
        with Checkpointer(tmp_path).track(model=net, optimizer=optimizer) as checkpoint:
            best = model(torch.float32, seed=4)
            if is_restored := checkpoint.restore():
                net.load_state_dict(best.state_dict())
                optimizer.param_groups[0]["lr"] = 0.0
            train(net, optimizer, range(5), rank)
            optimizer.finish()
            if is_restored:
                torch.testing.assert_close(vector(net), vector(best))
            else:
                checkpoint.save(5)

    on_ranks(2, main)
    on_ranks(2, main)


def test_servers_refuse_loaded_weights_and_an_incomplete_state():
    def main(rank):
        net, optimizer = begin("parameter_server")
        train(net, optimizer, range(2), rank)
        optimizer.finish()
        other, again = begin("parameter_server")
        again.load_state_dict(optimizer.state_dict())
        with pytest.raises(OptionError, match="restore with a Checkpointer"):
            train(other, again, range(1), rank)
        again.finish()
        net.load_state_dict(model(seed=4).state_dict())
        with pytest.raises(OptionError, match="wrap a new optimizer"):
            train(net, optimizer, range(1), rank)

    on_ranks(2, main)


@pytest.mark.parametrize("options", [{"momentum": 0.9}, {"betas": (0.9, 0.99)}], ids=str)
def test_servers_refuse_an_optimizer_that_has_trained(options):
    kind = torch.optim.SGD if "momentum" in options else torch.optim.Adam

    def main(rank):
        net = model(seed=0)
        plain = kind(net.parameters(), lr=0.01, **options)
        train(net, plain, range(2), 0)
        optimizer = kind(net.parameters(), lr=0.01, **options)
        optimizer = hvd.DistributedOptimizer(optimizer, strategy="parameter_server")
        optimizer.load_state_dict(plain.state_dict())
        refusal = pytest.raises(OptionError, match="load only the model")
        with refusal if hvd.size() > 1 else nullcontext():
            train(net, optimizer, [2], rank)
        optimizer.finish()

    on_ranks(2, main)
    on_ranks(1, main)


def test_servers_accept_the_state_that_an_optimizer_starts_with():
    def run(rank, strategy):
        net = model(torch.float64, seed=0)
        optimizer = torch.optim.Adagrad(net.parameters(), initial_accumulator_value=0.1)
        optimizer = hvd.DistributedOptimizer(optimizer, strategy=strategy)
        train(net, optimizer, range(3), rank)
        if strategy != "allreduce":
            optimizer.finish()
        return vector(net)

    found = on_ranks(2, lambda rank: run(rank, "parameter_server"))
    torch.testing.assert_close(found, on_ranks(2, lambda rank: run(rank, "allreduce")))


def test_an_optimizer_without_state_loses_none_on_servers():
    def main(rank):
        net, optimizer = begin("parameter_server", "sgd")
        train(net, optimizer, range(2), rank)
        optimizer.finish()
        other, again = begin("parameter_server", "sgd", seed=1)
        other.load_state_dict(net.state_dict())
        again.load_state_dict(optimizer.state_dict())
        for each in ((net, optimizer), (other, again)):
            train(*each, [2], rank)
            each[1].finish()
        torch.testing.assert_close(vector(other), vector(net))

    on_ranks(2, main)


def test_frozen_layers_start_from_rank_0_and_unfreezing_keeps_the_momentum():
    def main(rank):
        net = model(seed=rank)
        first, *_, last = net.parameters()
        first.requires_grad_(False)
        optimizer = torch.optim.SGD(net.parameters(), lr=0.05)
        optimizer = hvd.DistributedOptimizer(optimizer, strategy="diloco:every=2")
        train(net, optimizer, range(4), rank)
        assert torch.equal(first, next(model(seed=0).parameters()))
        number = len(list(net.parameters())) - 1
        before = optimizer.state_dict()["state"][number]["outer_momentum"].clone()
        first.requires_grad_(True)
        train(net, optimizer, [4], rank)
        assert before.shape == last.shape
        assert torch.equal(optimizer.state_dict()["state"][number]["outer_momentum"], before)

    on_ranks(2, main)


def test_post_local_sgd_equals_allreduce_until_it_starts():
    def main(rank):
        (net, optimizer), (other, plain) = begin("post_local:start=5"), begin("allreduce")
        train(net, optimizer, range(5), rank)
        train(other, plain, range(5), rank)
        torch.testing.assert_close(vector(net), vector(other))
        train(net, optimizer, [5], rank)
        return vector(net)

    assert not torch.equal(*on_ranks(2, main))


@pytest.mark.parametrize(
    ("strategy", "inner"), [("allreduce:delayed=1", "adamw"), ("async_lock:p=0.5", "sgd")]
)
def test_a_strategy_that_loses_to_one_rank_is_refused_unless_unchecked(strategy, inner):
    unchecked = f"{strategy},unchecked=true"

    def main(rank):
        with pytest.raises(OptionError, match=unchecked):
            begin(strategy, inner)
        net, optimizer = begin(unchecked, inner)
        train(net, optimizer, range(8), rank)
        optimizer.finish()
        return vector(net)

    assert torch.equal(*on_ranks(2, main))
    on_ranks(1, lambda rank: begin(strategy, inner))
    assert repr(make(unchecked)) == repr(make(strategy))  # A checkpoint is matched by it.


@pytest.mark.parametrize("strategy", ["allreduce:weighted=true", "parameter_server"])
def test_synchronize_is_refused_if_gradients_are_sent_only_in_the_step(strategy):
    def main(rank):
        begin("local_sgd")[1].synchronize()
        with pytest.raises(OptionError, match="remove synchronize"):
            begin(strategy)[1].synchronize()

    on_ranks(2, main)
    on_ranks(1, lambda rank: begin(strategy)[1].synchronize())


def test_a_gradient_that_is_set_on_a_frozen_parameter_is_refused():
    def main(rank):
        net, optimizer = begin("local_sgd")
        train(net, optimizer, range(1), rank)
        name, frozen = next(net.named_parameters())
        frozen.requires_grad_(False)
        for _ in range(2):  # A gradient that is left from before is no mistake.
            optimizer.zero_grad(set_to_none=False)
            optimizer.step()
        frozen.grad = torch.ones_like(frozen)
        with pytest.raises(OptionError, match=name):
            optimizer.step()

    on_ranks(2, main)


@pytest.mark.parametrize("strategy", ["allreduce:weighted=true", "parameter_server"])
def test_the_gradient_of_no_samples_is_ignored(strategy):
    def main(rank):
        net, optimizer = begin(strategy, "sgd")
        for step in range(3):
            has_samples = rank == 0 and step != 1
            optimizer.count_samples(8 * has_samples)
            net.zero_grad()
            loss = loss_of(net, *batch(10 * step, 8, torch.float64))
            (loss if has_samples else loss * torch.nan).backward()
            optimizer.step()
        optimizer.finish()
        return vector(net)

    alone = model(torch.float64, seed=0)
    train(alone, OPTIMIZERS["sgd"](alone), [0, 2], 0)
    for weights in on_ranks(2, main):
        torch.testing.assert_close(weights, vector(alone))


@pytest.mark.parametrize(
    ("strategy", "inner", "size", "warns"),
    [
        ("diloco", "adamw", 8, True),
        ("sparseloco", "sgd", 2, True),
        ("sparseloco", "adamw", 4, False),
        ("sparseloco", "sgd", 1, False),
    ],
)
def test_the_warning_of_loss_depends_on_size_and_optimizer(strategy, inner, size, warns, caplog):
    warn_once.cache_clear()
    on_ranks(size, lambda rank: begin(strategy, inner))
    assert caplog.text.count("higher loss than all-reduce") == warns


class ScheduleFree(torch.optim.SGD):
    def train(self): ...
    def eval(self): ...


@pytest.mark.parametrize(
    ("kind", "strategy", "compression", "message"),
    [
        (torch.optim.SGD, "local_sgd", "signsgd", "signs without a scale"),
        (torch.optim.SGD, "diloco", "topk:error_feedback=off", "does not converge"),
        (torch.optim.SGD, "diloco", "dgc", "compression with momentum"),
        (torch.optim.SGD, "sparseloco", "int8", "compresses its updates itself"),
        (ScheduleFree, "diloco", "none", r"has train\(\) and eval\(\)"),
        (torch.optim.SGD, "diloco:every=8,fragments=4,delay=3", "none", "valid: up to 2"),
        (torch.optim.SGD, "sparseloco:every=2,fragments=3", "none", "valid: up to 2"),
        (torch.optim.SGD, "sparseloco:density=0", "none", "density=0; valid"),
    ],
)
def test_what_cannot_converge_is_refused_when_wrapping(kind, strategy, compression, message):
    def main(rank):
        optimizer = kind(model().parameters(), lr=0.1)
        with pytest.raises(OptionError, match=message):
            hvd.DistributedOptimizer(optimizer, strategy=strategy, compression=compression)

    on_ranks(2, main)


@pytest.mark.parametrize("strategy", ["local_sgd:every=2", "diloco:every=2"])
def test_finish_equalizes_weights_that_were_set_after_the_last_round(strategy):
    """For example, each rank copies its own moving average into the model."""
    own = [model(torch.float64, seed=seed) for seed in (1, 2)]

    def main(rank):
        net, optimizer = begin(strategy, "sgd")
        train(net, optimizer, range(2), rank)
        net.load_state_dict(own[rank].state_dict())
        optimizer.finish()
        return vector(net)

    assert all(torch.equal(weights, vector(own[0])) for weights in on_ranks(2, main))


def test_a_single_rank_updates_tensors_whose_gradients_the_script_sets():
    def main(rank):
        master = torch.zeros(3)
        optimizer = hvd.DistributedOptimizer(torch.optim.SGD([master], lr=1), strategy="local_sgd")
        master.grad = torch.ones(3)
        optimizer.step()
        return master.tolist()

    assert on_ranks(1, main) == [[-1, -1, -1]]


@dataclass(frozen=True)
class SlowMomentum(LocalSgd):
    """A custom strategy that adds an array to the global state."""

    key: str = "velocity"

    def begin(self, setting):
        return SlowMomentumRunner(setting, self.key)


class SlowMomentumRunner(Periodic):
    def __init__(self, setting, key):
        super().__init__(setting)
        self.key, self.momentum = key, np.zeros_like(self.common)

    def due(self, steps):
        return steps >= 2

    def merge(self, learned, weights):
        self.momentum[:] = 0.5 * self.momentum + learned
        return super().merge(self.momentum, weights)

    def global_state(self):
        return {**super().global_state(), self.key: self.momentum}


@pytest.mark.parametrize("key", ["velocity", "another"])
def test_a_custom_strategy_resumes_with_its_own_global_state(key):
    def main(rank):
        net, optimizer = begin(SlowMomentum(key=key), "sgd")
        train(net, optimizer, range(3), rank)
        saved = copy.deepcopy([net.state_dict(), optimizer.state_dict(), optimizer.rank_state()])
        train(net, optimizer, range(3, 6), rank)
        optimizer.finish()
        resumed, optimizer = begin(SlowMomentum(key=key), "sgd")
        resumed.load_state_dict(saved[0])
        optimizer.load_state_dict(saved[1])
        optimizer.load_rank_states([saved[2]] * 2, rank, 2)
        train(resumed, optimizer, range(3, 6), rank)
        optimizer.finish()
        return vector(net), vector(resumed)

    assert all(torch.equal(*pair) for pair in on_ranks(2, main))
