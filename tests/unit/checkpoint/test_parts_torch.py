"""A run that is resumed from a saved state ends as the uninterrupted one, bit for bit."""

import random
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from saved_state import saved
from torch.optim import lr_scheduler as schedules

import hpc_dl.torch as hvd
from hpc_dl.checkpoint.parts import generators, part_of
from hpc_dl.checkpoint.state.tracked import TrackedObjects
from hpc_dl.errors import CheckpointError

Make = Callable[[Any], Any]

OPTIMIZERS: dict[str, Make] = {
    "sgd": lambda p: torch.optim.SGD(p, 0.05, momentum=0.9, nesterov=True),
    "adam": lambda p: torch.optim.Adam(p, 0.01),
    "adamw": lambda p: torch.optim.AdamW(p, 0.01, amsgrad=True),
    "rmsprop": lambda p: torch.optim.RMSprop(p, 0.01, centered=True, momentum=0.5),
    "adagrad": lambda p: torch.optim.Adagrad(p, 0.05),
    "lbfgs": lambda p: torch.optim.LBFGS(p, 0.1, max_iter=3, history_size=4),
    "tensor-lr": lambda p: torch.optim.Adam(p, torch.tensor(0.01)),
    "onebit-adam": lambda p: hvd.OneBitAdam(p, 0.01, freeze_step=4),
    "onebit-lamb": lambda p: hvd.OneBitLamb(p, 0.01, freeze_step=4),
}

SCHEDULES: dict[str, Make] = {
    "cosine": lambda o: schedules.CosineAnnealingLR(o, 12),
    "plateau": lambda o: schedules.ReduceLROnPlateau(o, patience=0, factor=0.5),
    "onecycle": lambda o: schedules.OneCycleLR(o, 0.1, total_steps=20),
    "lambda": lambda o: schedules.LambdaLR(o, lambda epoch: 0.9**epoch),
    "cyclic": lambda o: schedules.CyclicLR(o, 0.01, 0.1, 3, scale_fn=lambda x: 0.9**x),
    "milestones": lambda o: schedules.MultiStepLR(o, [2, 5, 5]),
    "restarts": lambda o: schedules.CosineAnnealingWarmRestarts(o, 3),
    "swa": lambda o: torch.optim.swa_utils.SWALR(o, 0.05, anneal_epochs=5),
    "sequence": lambda o: schedules.SequentialLR(
        o, [schedules.LinearLR(o, 0.1, total_iters=3), schedules.MultiStepLR(o, [2, 3])], [3]
    ),
}


class Run:
    """A small model in training, whose every step uses all generators."""

    def __init__(self, optimizer: str = "sgd", schedule: str = "cosine"):
        random.seed(1), np.random.seed(2), torch.manual_seed(3)
        self.model = torch.nn.Sequential(
            torch.nn.Linear(6, 8),
            torch.nn.BatchNorm1d(8),
            torch.nn.Tanh(),
            torch.nn.Dropout(0.3),
            torch.nn.Linear(8, 3),
        )
        self.average = torch.optim.swa_utils.AveragedModel(self.model)
        self.optimizer = OPTIMIZERS[optimizer](self.model.parameters())
        self.schedule = SCHEDULES[schedule](self.optimizer)
        self.scaler = torch.amp.GradScaler("cpu", growth_interval=3, enabled=optimizer != "lbfgs")
        self.part = part_of(
            "",
            {
                "generators": generators(),
                "model": self.model,
                "average": self.average,
                "optimizer": self.optimizer,
                "schedule": self.schedule,
                "scaler": self.scaler,
            },
        )

    def go(self, steps: int) -> "Run":
        for _ in range(steps):
            x = torch.randn(4, 6) * random.random() + np.random.normal()
            y = torch.randn(4, 3)

            def loss(x=x, y=y) -> Any:
                self.optimizer.zero_grad()
                value = torch.nn.functional.mse_loss(self.model(x), y)
                self.scaler.scale(value).backward()
                return value

            if self.scaler.is_enabled():
                value = loss()
                self.scaler.step(self.optimizer)
                self.scaler.update()
            else:
                value = self.optimizer.step(loss)
            plateau = isinstance(self.schedule, schedules.ReduceLROnPlateau)
            self.schedule.step(*([value.detach()] if plateau else []))
            self.average.update_parameters(self.model)
        return self

    def save(self) -> tuple[Any, Any]:
        return saved(self.part.state()), saved(self.part.rank_state())

    def load(self, state: tuple[Any, Any]) -> "Run":
        self.part.load(state[0])
        self.part.load_rank_states([state[1]], rank=0, size=1)
        return self

    def ends_as(self, other: "Run") -> None:
        for mine, its in ((self.model, other.model), (self.average, other.average)):
            for (name, a), b in zip(
                mine.state_dict().items(), its.state_dict().values(), strict=True
            ):
                assert torch.equal(a, b), name
        assert self.optimizer.param_groups[0]["lr"] == other.optimizer.param_groups[0]["lr"]
        assert self.scaler.state_dict() == other.scaler.state_dict()


CASES = [(name, "cosine") for name in OPTIMIZERS] + [("sgd", name) for name in SCHEDULES]


@pytest.mark.filterwarnings("ignore:The epoch parameter")  # from SequentialLR in torch 2.6
@pytest.mark.parametrize(("optimizer", "schedule"), CASES)
def test_a_resumed_run_ends_as_the_undisturbed_one(optimizer: str, schedule: str) -> None:
    straight = Run(optimizer, schedule).go(11)
    first = Run(optimizer, schedule).go(6)
    state = first.save()
    first.go(5).ends_as(straight)  # Saving changes nothing.
    Run(optimizer, schedule).load(state).go(5).ends_as(straight)
    first.load(state).go(5).ends_as(straight)


def test_the_state_before_the_first_step_can_be_loaded() -> None:
    run = Run("adam")
    state = run.save()
    run.go(3).load(state).go(3).ends_as(Run("adam").go(3))


def wide(width: int) -> Any:
    net = torch.nn.Sequential(torch.nn.Linear(2, width), torch.nn.Linear(width, 1))
    return net, torch.optim.Adam(net.parameters())


def test_another_model_is_refused_by_name() -> None:
    state = saved(part_of("model", wide(3)[0]).state())
    for other, wrong in {
        wide(4)[0]: r"model: '0.weight' is float32\[3, 2\] in the checkpoint and float32\[4, 2\]",
        wide(3)[0].double(): r"'0.weight' is float32\[3, 2\] .* float64\[3, 2\]",
        wide(3)[0][:1]: r"has an unexpected entry '1.weight'",
        torch.nn.Sequential(*wide(3)[0], torch.nn.Linear(1, 1)): "has no '2.weight'",
    }.items():
        with pytest.raises(CheckpointError, match=wrong):
            part_of("model", other).load(state)


def test_another_optimizer_or_schedule_is_refused() -> None:
    optimizer = wide(3)[1]
    state = saved(part_of("optimizer", optimizer).state())
    with pytest.raises(CheckpointError, match=r"parameter 0 of group 0 has shape \[3, 2\]"):
        part_of("optimizer", wide(4)[1]).load(state)
    few = torch.optim.Adam(wide(3)[0][:1].parameters())
    with pytest.raises(CheckpointError, match=r"groups of \[4\] parameters.* has \[2\]"):
        part_of("optimizer", few).load(state)
    state = part_of("schedule", SCHEDULES["cosine"](optimizer)).state()
    with pytest.raises(CheckpointError, match="of a CosineAnnealingLR, but this is a MultiStepLR"):
        part_of("schedule", SCHEDULES["milestones"](optimizer)).load(state)


def test_an_optimizer_of_another_type_than_its_parameters_keeps_every_bit() -> None:
    p = torch.nn.Parameter(torch.ones(3, dtype=torch.bfloat16))
    optimizer, fresh = torch.optim.SGD([p], 0.1), torch.optim.SGD([p], 0.1)
    exact = torch.tensor([1 / 3, 1 / 7, 1 / 9])
    optimizer.state[p]["master"] = exact.clone()
    state = saved(part_of("optimizer", optimizer).state())
    part_of("optimizer", fresh).load(state)
    assert torch.equal(fresh.state[p]["master"], exact)
    state["state"][0]["master"].zero_()  # What was loaded is the optimizer's own.
    assert torch.equal(fresh.state[p]["master"], exact)


def test_wrapped_tied_and_channels_last_modules() -> None:
    net = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.Linear(3, 3))
    net[1].weight = net[0].weight
    state = saved(part_of("model", torch.nn.DataParallel(net)).state())
    assert list(state) == ["0.weight", "0.bias", "1.weight", "1.bias"]
    view = net[0].weight.detach().view(-1)
    expected = view.clone()
    with torch.no_grad():
        net[0].weight.zero_()
    part_of("model", net).load(state)
    assert torch.equal(view, expected)
    assert net[1].weight is net[0].weight


def test_what_an_optimizer_of_all_ranks_trains_is_constant_between_steps() -> None:
    """And nothing else: a second encoder may follow the first in the next forward pass."""

    class Distributed(torch.optim.SGD):
        def rank_state(self) -> None:
            """Return nothing."""

        def load_rank_states(self, states: Any, rank: int, size: int) -> None:
            """Do nothing."""

    model = wide(3)[0]
    model[0].requires_grad_(False)
    optimizer = Distributed(model.parameters(), 0.1, momentum=0.9)
    model(torch.ones(1, 2)).sum().backward()
    optimizer.step()
    tracked = TrackedObjects()
    tracked.add({"model": model, "optimizer": optimizer})
    found = {tensor.data_ptr() for tensor in tracked.constant_tensors()}
    momenta = [optimizer.state[p]["momentum_buffer"] for p in model[1].parameters()]
    assert found == {tensor.data_ptr() for tensor in (*model[1].parameters(), *momenta)}
    others = TrackedObjects()
    others.add({"model": model, "optimizer": torch.optim.SGD(model.parameters(), 0.1)})
    assert not others.constant_tensors()


class Quantized(torch.Tensor):
    """A wrapper subclass like the optimizer state of torchao: codes, a scale and a flag."""

    def __new__(cls, codes: torch.Tensor, scale: torch.Tensor, signed: bool) -> "Quantized":
        self = torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=torch.float32)
        self.codes, self.scale, self.signed = codes, scale, signed
        return self

    def __tensor_flatten__(self) -> Any:
        return ["codes", "scale"], [self.signed]

    @classmethod
    def __tensor_unflatten__(cls, inner: Any, context: Any, *_: Any) -> "Quantized":
        return cls(inner["codes"], inner["scale"], *context)

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        raise NotImplementedError(func)


def test_tensor_subclasses_in_optimizer_state_keep_their_class_and_bits() -> None:
    p = torch.nn.Parameter(torch.zeros(2, 3))
    first, second = torch.optim.SGD([p]), torch.optim.SGD([p])
    moment = Quantized(torch.arange(6, dtype=torch.uint8).view(2, 3), torch.rand(2), signed=True)
    first.state[p] = {"moment": moment, "history": [moment]}
    part_of("optimizer", second).load(saved(part_of("optimizer", first).state()))
    for loaded in (second.state[p]["moment"], second.state[p]["history"][0]):
        assert type(loaded) is Quantized
        torch.testing.assert_close(vars(loaded), vars(moment), rtol=0, atol=0)

    state = saved(part_of("optimizer", first).state())
    state["state"][0]["moment"]["tensor subclass"] = "not_imported.Quantized"
    with pytest.raises(CheckpointError, match=r"not_imported\.Quantized, which is not defined"):
        part_of("optimizer", second).load(state)
