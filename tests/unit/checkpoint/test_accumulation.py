"""A save waits only for gradients that an update will use, and a stop only while it has time."""

import signal
import time
from contextlib import suppress
from types import SimpleNamespace

import pytest
import torch

from hpc_dl.checkpoint import Checkpointer
from hpc_dl.checkpoint.scheduling import save_scheduler, status_exchange
from hpc_dl.checkpoint.scheduling.stop import SIGNALS
from hpc_dl.checkpoint.script_checks import accumulation
from hpc_dl.errors import Interrupted
from hpc_dl.training import omissions

CLEARS = {
    "optimizer": lambda loop: [x.zero_grad() for x in loop.optimizers],
    "optimizer, to zero": lambda loop: [x.zero_grad(set_to_none=False) for x in loop.optimizers],
    "model": lambda loop: loop.model.zero_grad(),
    "model, to zero": lambda loop: loop.model.zero_grad(set_to_none=False),
    "assignment": lambda loop: [setattr(p, "grad", None) for p in loop.model.parameters()],
    "data": lambda loop: [p.grad.data.zero_() for p in loop.with_gradients()],
}


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    """A clock that only the steps advance, by one second each."""
    clock = SimpleNamespace(now=0.0)
    for module in (accumulation, status_exchange):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(save_scheduler, "EXCHANGE_SECONDS", 0)
    monkeypatch.setattr(save_scheduler, "EXCHANGE_OVERHEAD", float("inf"))
    monkeypatch.setattr(omissions, "reported", {})
    handlers = {x: signal.getsignal(x) for x in (*SIGNALS, signal.SIGURG)}
    yield clock
    for number, handler in handlers.items():
        signal.signal(number, handler)


class Loop:
    """Runs a program of one word per step, whose letters are the step's actions.

    They are: clear, backward, overflow in backward, autograd.grad, update, and a stop signal (!).
    A bar ends an epoch of a tracked loader.
    """

    def __init__(self, clock, clear="model", optimizers=1, is_dead=False):
        self.clock = clock
        self.clear = CLEARS[clear]
        self.is_dead = is_dead
        torch.manual_seed(0)
        self.model = torch.nn.Linear(4, 1)
        groups = [[p] for p in self.model.parameters()]
        groups = groups if optimizers == 2 else [self.model.parameters()]
        self.optimizers = [torch.optim.SGD(group, 0.01) for group in groups]

    def with_gradients(self):
        return [p for p in self.model.parameters() if p.grad is not None]

    def act(self, letter):
        loss = self.model.weight.square().sum() + self.model.bias.sum() * (not self.is_dead)
        if letter == "c":
            self.clear(self)
        elif letter in "bo":
            (loss * (torch.inf if letter == "o" else 1)).backward()
        elif letter == "g":
            torch.autograd.grad(loss, list(self.model.parameters()))
        elif letter == "u":
            for optimizer in self.optimizers:
                optimizer.step()
        else:
            signal.raise_signal(signal.SIGUSR2)

    def run(self, folder, program, every_steps=1, seconds=None):
        """Return the saved steps. With ``seconds``, the job has that long before it must exit."""
        checkpoint = Checkpointer(folder, keep=None, every_steps=every_steps, async_save=False)
        with suppress(Interrupted), checkpoint:
            checkpoint.track(model=self.model, optimizers=self.optimizers)
            if seconds is not None:
                watcher = checkpoint._session.watcher
                start = time.time()
                watcher._now = lambda: start + self.clock.now
                watcher.deadline = start + seconds + 10
            for word in program.split():
                if word == "|":
                    checkpoint._accumulation.end_epoch()
                    continue
                for letter in word:
                    self.act(letter)
                self.clock.now += 1
                checkpoint.step()
        return sorted({int(path.name[5:14]) for path in folder.glob("step-*")})


def warnings():
    return "\n".join(text for text, kind in omissions.reported.items() if kind == "accumulation")


@pytest.mark.parametrize("clear", CLEARS)
@pytest.mark.parametrize("optimizers", [1, 2])
def test_gradients_that_are_only_measured_delay_no_save(tmp_path, clock, clear, optimizers):
    loop = Loop(clock, clear, optimizers)
    assert loop.run(tmp_path, "cbu cbu" + " cb" * 6, every_steps=2) == [2, 4, 6, 8]
    assert not warnings()
    assert not any(p._backward_hooks for p in loop.model.parameters())


@pytest.mark.parametrize("clear", ["model", "model, to zero"])
@pytest.mark.parametrize(
    ("program", "saved"),
    [
        pytest.param("buc bc bc bc", [1, 2, 3, 4], id="cleared within the step"),
        pytest.param("cbu g g g", [1, 3, 4], id="autograd.grad beside old gradients"),
        pytest.param("cb b bu cb b bu", [3, 6], id="accumulation"),
        pytest.param("b b buc b b buc", [3, 6], id="accumulation, cleared after the update"),
        pytest.param("cb bu cb cb cb cb", [2, 5, 6], id="accumulation, then measurement"),
        pytest.param("cb bu cb cb bu", [2, 5], id="a batch is left over from an epoch"),
        pytest.param("cb buc b cb buc", [2, 5], id="left over, and cleared after the update"),
        pytest.param("cb | cb bu", [3], id="left over in the job's first step"),
        pytest.param("cb cb cb | cb bu", [2, 3, 5], id="an epoch of measurement"),
        pytest.param("cb cb | cb cb cb", [2, 4, 5], id="two epochs of measurement"),
        pytest.param("b buc bc bc bc", [2, 3, 4, 5], id="the same, cleared within the step"),
        pytest.param("cbu co co cbu co cbu", [1, 2, 3, 4, 5, 6], id="skipped updates"),
        pytest.param("cb bu co b cb bu", [2, 6], id="a skipped update of an accumulation"),
        pytest.param("b buc o bc b buc", [2, 4, 6], id="cleared at once"),
    ],
)
def test_a_save_waits_only_for_gradients_that_are_used(tmp_path, clock, clear, program, saved):
    assert Loop(clock, clear).run(tmp_path, program) == saved
    assert not warnings()


@pytest.mark.parametrize("clear", ["model", "model, to zero"])
def test_a_gradient_that_is_always_zero_does_not_pass_for_cleared(tmp_path, clock, clear):
    assert Loop(clock, clear, is_dead=True).run(tmp_path, "cb b b bu " * 2) == [4, 8]


@pytest.mark.filterwarnings("ignore:Using backward.. with create_graph")
@pytest.mark.parametrize("kind", ["sparse", "create_graph"])
def test_gradients_that_backward_replaces_do_not_pass_for_cleared(tmp_path, kind):
    model = torch.nn.Embedding(4, 2, sparse=kind == "sparse")
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    with Checkpointer(tmp_path, keep=None, every_steps=1, async_save=False) as checkpoint:
        checkpoint.track(model=model, optimizer=optimizer)
        for step in range(1, 5):
            model(torch.tensor([step % 4])).square().sum().backward(create_graph=kind != "sparse")
            if step == 4:
                optimizer.step()
            checkpoint.step()
    assert [path.name[5:14] for path in tmp_path.glob("step-*")] == ["000000004"]


def test_a_loop_that_alternates_is_not_saved_in_its_next_accumulation(tmp_path, clock):
    assert Loop(clock).run(tmp_path, "cb cb cb b bu " * 2, every_steps=8) == [10]


def test_gradients_that_are_never_cleared_delay_only_one_save(tmp_path, clock, monkeypatch):
    monkeypatch.setattr(status_exchange, "_LONGEST_ACCUMULATION", 5)
    assert Loop(clock).run(tmp_path, "b " * 10, every_steps=2) == [5, 6, 8, 10]
    assert "lacks the gradients" in warnings()


@pytest.mark.parametrize(
    ("program", "seconds", "saved", "warns"),
    [
        pytest.param("cbu cb cb! cb cb", None, 3, False, id="measured"),
        pytest.param("cb! b b bu cb", None, 4, False, id="a first, short accumulation"),
        pytest.param("b!" + " b" * 30, None, 11, True, id="never cleared"),
        pytest.param("cb bu cb!" + " b" * 20 + " bu cb", None, 24, False, id="known"),
        pytest.param("cb bu cb!" + " b" * 30, 18.9, 24, True, id="known, without the time"),
        pytest.param("b " * 30, 2.9, 8, True, id="unknown, without the time"),
        pytest.param("cb b b b bu " * 4, 13.9, 10, False, id="known, stops an update earlier"),
        pytest.param("cb " * 9 + "cbu " * 20, 15.9, 16, False, id="measuring reserves no time"),
    ],
)
def test_a_stop_waits_while_it_can(tmp_path, clock, program, seconds, saved, warns):
    assert Loop(clock, "model, to zero").run(tmp_path, program, 1000, seconds) == [saved]
    assert ("cannot wait any longer" in warnings()) == warns
    assert bool(warnings()) == warns
