"""DiLoCo and SparseLoCo: local steps, and an outer optimizer that updates the global model.

The model is sent in fragments, each once per round. A fragment may be merged some steps after it
was sent, so that training continues while it travels.
"""

import math
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, fields
from typing import Any, ClassVar

from hpc_dl.comm import Work
from hpc_dl.comm.streams import host_runs_ahead, submit_on_device
from hpc_dl.compress import Limits, Policy, only
from hpc_dl.core.arrays.gpus import DeviceTimer
from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.strategies import checks, flat
from hpc_dl.strategies.average import RoundResult, WeightedAverage
from hpc_dl.strategies.base import Setting, StepResult, Strategy, StrategyRunner, Travels
from hpc_dl.strategies.flat import Flat, takes_tensors
from hpc_dl.strategies.periodic import GLOBAL_WEIGHTS, OUTER_MOMENTUM, GlobalModelRunner
from hpc_dl.sync import Traffic
from hpc_dl.sync.step_monitor import end_step
from hpc_dl.sync.traffic import sum_traffic


@dataclass(frozen=True)
class DiLoCo(Strategy):
    """DiLoCo: every ``every`` steps, take an outer Nesterov step along the average weight update.

    With ``lr=1,momentum=0`` this is local SGD. The model is sent in ``fragments`` parts that take
    turns, and each is merged ``delay`` steps after it was sent. Douillard et al., "DiLoCo:
    distributed low-communication training of language models", 2023, and "Streaming DiLoCo with
    overlapping communication", 2025.
    """

    every: int = 8
    lr: float = 0.8
    momentum: float = 0.3
    fragments: int = 1
    delay: int = 0

    name: ClassVar[str] = "diloco"
    summary: ClassVar[str] = "local steps, then an outer Nesterov step along the average update"
    travels: ClassVar[Travels] = Travels.DELTA

    def __post_init__(self) -> None:
        _check_rounds(self)
        checks.momentum(momentum=self.momentum)

    def __str__(self) -> str:
        # Checkpoints store this text, so its wording must not change.
        hidden = {"fragments": 1, "delay": 0}
        options = ((field.name, getattr(self, field.name)) for field in fields(self) if field.repr)
        shown = [f"{key}={value!r}" for key, value in options if (key, value) not in hidden.items()]
        return f"{type(self).__qualname__}({', '.join(shown)})"

    @takes_tensors
    def begin(self, setting: Setting) -> StrategyRunner:
        return OuterRunner(setting, self, self.momentum)


@dataclass(frozen=True)
class SparseLoCo(Strategy):
    """SparseLoCo: every ``every`` steps, exchange the largest entries of each weight update.

    A worker sends the fraction ``density`` of each chunk of 4,096 entries, with ``bits`` bits per
    value. It adds the rest to its next update, scaled by ``error_decay``, which takes the place of
    DiLoCo's outer momentum. ``lr``, ``fragments`` and ``delay`` are those of DiLoCo. Sarfi et al.,
    "Communication efficient LLM pre-training with SparseLoCo", 2025.
    """

    every: int = 8
    lr: float = 1.3
    density: float = 0.125
    bits: int = 2
    error_decay: float = 0.8
    fragments: int = 1
    delay: int = 0

    name: ClassVar[str] = "sparseloco"
    summary: ClassVar[str] = "local steps, then the largest entries of each update, quantized"
    travels: ClassVar[Travels] = Travels.DELTA

    def __post_init__(self) -> None:
        _check_rounds(self)
        checks.fraction(density=self.density, error_decay=self.error_decay)
        if not 1 <= self.bits <= 8:
            raise OptionError(f"bits={self.bits}; valid: from 1 to 8")

    @property
    def bits_per_parameter(self) -> float:
        """The approximate size of a payload: a value and an Elias-Fano index for each entry."""
        return self.density * (self.bits + 2 + math.log2(1 / self.density))

    def policy(self) -> Policy:
        """Return the compression of the weight updates.

        Raises:
            UnsupportedError: PyTorch, in which the codec is written, is not installed.
        """
        try:
            from hpc_dl.compress.chunked_topk import ChunkedTopK
        except ModuleNotFoundError as error:
            raise UnsupportedError(
                f"strategy 'sparseloco' needs PyTorch ({error}); install it, or use 'diloco'"
            ) from error
        codec = ChunkedTopK(density=self.density, bits=self.bits, error_decay=self.error_decay)
        # The guard's limits are meant for gradients; it would fall back to sending everything.
        return Policy((only("*", codec, min_bytes=0, min_ndim=0),), Limits(every=0))

    @takes_tensors
    def begin(self, setting: Setting) -> StrategyRunner:
        return OuterRunner(setting._replace(policy=self.policy()), self, momentum=0.0)


def _check_rounds(options: DiLoCo | SparseLoCo) -> None:
    """Check the options that both strategies have."""
    every = options.every
    fragments = options.fragments
    delay = options.delay
    checks.at_least(1, every=every, fragments=fragments)
    checks.at_least(0, delay=delay)
    checks.positive(lr=options.lr)
    if fragments > every:
        raise OptionError(
            f"fragments={fragments} with every={every}: a step sends at most one fragment; valid: "
            f"up to {every}"
        )
    if delay > every // fragments:
        raise OptionError(
            f"delay={delay} with every={every} and fragments={fragments}: a fragment must be "
            f"merged before the next one is sent; valid: up to {every // fragments}"
        )


def divide_into_fragments(sizes: Sequence[int], count: int) -> list[list[int]]:
    """Divide parameters into at most ``count`` fragments of similar size; return their indices.

    >>> divide_into_fragments([8, 1, 4, 4, 1], 2)
    [[0, 1], [2, 3, 4]]
    """
    fragments: list[list[int]] = [[] for _ in range(max(1, min(count, len(sizes))))]
    loads = [0] * len(fragments)
    for number in sorted(range(len(sizes)), key=lambda number: -sizes[number]):
        lightest = loads.index(min(loads))
        fragments[lightest].append(number)
        loads[lightest] += max(1, sizes[number])
    return [sorted(numbers) for numbers in fragments]


@dataclass
class _Fragment:
    """Parameters that are sent together, and this rank's training since they were last sent."""

    numbers: list[int]
    average: WeightedAverage
    samples: float = 0.0
    steps: int = 0
    traffic: Traffic = Traffic(0, 0, 0.0)  # noqa: RUF009
    """The traffic up to the last merge. The average's own counters change on another thread."""


@dataclass
class _Transfer:
    """A fragment that has been sent, but not merged yet."""

    index: int
    steps_left: int
    sent: list[Flat]
    """This rank's weights when it sent them."""
    outcome: Work | RoundResult


class OuterRunner(GlobalModelRunner):
    """Sends each fragment's update once per round, and applies the average with outer momentum.

    It keeps the global model, the buckets, and the momentum or the compression residual. Updates
    are computed and merged one parameter at a time, so that a round needs no further copy of the
    model; with a delay, it copies the fragment in transit.
    """

    def __init__(self, setting: Setting, options: DiLoCo | SparseLoCo, momentum: float):
        super().__init__(setting)
        self._group, self._device = setting.group, flat.device_of(self.model)
        self._every = options.every
        self._delay = options.delay
        self._lr, self._momentum = float(options.lr), float(momentum)
        # The monitor's probes for a slow link would send several times more than sparse rounds.
        self._probes_links = not isinstance(options, SparseLoCo)
        self._velocity: Flat | None = None
        if momentum:
            self._velocity = flat.zeros(len(self.common), self.model.dtype, self._device)
        self._fragments = [
            _Fragment(numbers, WeightedAverage(setting, numbers, options.every))
            for numbers in divide_into_fragments(flat.full_sizes(self.model), options.fragments)
        ]
        self._phase = 0
        """The number of steps that this rank has taken in the current round."""
        self._transfer: _Transfer | None = None
        self._wait_seconds = 0.0
        runs_ahead = self._device is not None and host_runs_ahead(self._group.comm)
        self._timer = DeviceTimer(self._device) if runs_ahead else None

    def _turn(self, index: int) -> int:
        """Return the step of a round after which a fragment is sent."""
        return (index + 1) * self._every // len(self._fragments)

    def _next_fragment(self) -> int:
        return next(i for i in range(len(self._fragments)) if self._turn(i) > self._phase)

    def step(self, samples: float) -> StepResult:
        """Take a local step, merge the fragment that is due, and send the next one if it is."""
        self.model.apply()
        before, index = self.traffic(), self._next_fragment()
        self.steps += 1
        self._phase += 1
        for fragment in self._fragments:
            fragment.samples += samples
            fragment.steps += 1
        if self._transfer is not None:
            self._transfer.steps_left -= 1
            if not self._transfer.steps_left:
                self._complete_transfer()
        if self._phase == self._turn(index):
            self._phase %= self._every
            if self._delay:
                self._start_transfer(index)
            else:
                self._send_and_merge(index, leaving=False)
        return self.receipt(before, self.rounds, self._phase)

    def finish(self) -> None:
        """Take part in the rounds of the ranks that still train, until every update is merged."""
        if self._transfer is not None:
            self._complete_transfer()
        index, count, final = self._next_fragment(), len(self._fragments), 0
        while final < count:
            final += self._send_and_merge(index, leaving=True).all_left
            index = (index + 1) % count
        self._phase = 0

    # --- one fragment's round ---------------------------------------------------------

    def _send_and_merge(self, index: int, leaving: bool) -> RoundResult:
        fragment, began = self._fragments[index], time.perf_counter()
        samples, steps, fragment.samples, fragment.steps = fragment.samples, fragment.steps, 0.0, 0
        weights = flat.read(self.model, fragment.numbers)
        result = self._reduce(fragment, weights, samples, steps, leaving)
        self._wait_seconds += (
            fragment.average.traffic().wait_seconds - fragment.traffic.wait_seconds
        )
        self._merge(index, result, None, began)
        return result

    def _start_transfer(self, index: int) -> None:
        fragment, comm = self._fragments[index], self._group.comm
        samples, steps, fragment.samples, fragment.steps = fragment.samples, fragment.steps, 0.0, 0
        sent = list(flat.read(self.model, fragment.numbers))

        def reduce() -> RoundResult:
            return self._reduce(fragment, sent, samples, steps, leaving=False)

        began = time.perf_counter()
        outcome: Work | RoundResult
        if self._group.is_elastic:  # Rank numbers must not change in the middle of a step.
            outcome = reduce()
        elif self._device is None:
            outcome = comm.submit(reduce)
        else:
            outcome = submit_on_device(comm, reduce, self._device)
        self._transfer = _Transfer(index, self._delay, sent, outcome)
        if self._timer is None:
            self._wait_seconds += time.perf_counter() - began

    def _reduce(
        self,
        fragment: _Fragment,
        weights: Iterable[Flat],
        samples: float,
        steps: int,
        leaving: bool,
    ) -> RoundResult:
        """Average the differences between the ranks' weights and the global model."""
        pairs = zip(weights, self._parts(self.common, fragment), strict=True)
        updates = (own - common for own, common in pairs)
        return fragment.average.run(updates, samples, steps, leaving)

    def _wait(self, transfer: _Transfer) -> RoundResult:
        if not isinstance(transfer.outcome, RoundResult):
            began = time.perf_counter()
            if self._timer is not None:
                self._timer.start()
            transfer.outcome = transfer.outcome.wait()
            if self._timer is None:
                self._wait_seconds += time.perf_counter() - began
            else:  # Only the stream waits, and for how long is known later.
                self._timer.stop()
                self._wait_seconds += sum(seconds for seconds, _ in self._timer.completed())
        assert isinstance(transfer.outcome, RoundResult)
        return transfer.outcome

    def _complete_transfer(self) -> None:
        transfer, self._transfer, began = self._transfer, None, time.perf_counter()
        assert transfer is not None
        self._merge(transfer.index, self._wait(transfer), transfer.sent, began)

    def _merge(
        self, index: int, result: RoundResult, sent: list[Flat] | None, began: float
    ) -> None:
        """Take the outer step for a fragment, which is the same on all ranks.

        Args:
            sent: This rank's weights when it sent them, if it has trained since.
            began: When this rank started to wait for the result.
        """
        fragment = self._fragments[index]
        fragment.traffic = fragment.average.traffic()
        if index == len(self._fragments) - 1:
            self.rounds += 1
        if not result.values:  # No rank has trained.
            return
        end_step(self._group, began, self._device, self._probes_links)
        commons = self._parts(self.common, fragment)
        # A round that `finish` cuts short gets only its share of the momentum. Otherwise, how far
        # the model moves would depend on how often the script evaluates it.
        share = min(1.0, result.steps / self._every)
        velocities = [] if self._velocity is None else self._parts(self._velocity, fragment)
        for number, (common, update) in enumerate(zip(commons, result.values, strict=True)):
            step = flat.convert(update, like=common)
            if velocities:
                velocity = velocities[number]
                velocity *= 1 - share + share * self._momentum
                velocity += step
                step += (share * self._momentum) * velocity
            step *= self._lr
            common += step
        weights: Iterable[Flat] = commons
        if sent is not None:  # The steps taken in the meantime go into the next round.
            now = flat.read(self.model, fragment.numbers)
            weights = (c + (w - s) for c, w, s in zip(commons, now, sent, strict=True))
        flat.write(self.model, fragment.numbers, weights)

    def _parts(self, values: Flat, fragment: _Fragment) -> list[Flat]:
        """Return the flat views of a fragment's parameters."""
        segments = (self.model.unit.segments[number] for number in fragment.numbers)
        return [values[segment.offset : segment.stop] for segment in segments]

    def traffic(self) -> Traffic:
        total = sum_traffic(fragment.traffic for fragment in self._fragments)
        return total._replace(steps=self.steps, wait_seconds=self._wait_seconds)

    # --- state ------------------------------------------------------------------------

    def global_state(self) -> dict[str, Flat]:
        momentum = {} if self._velocity is None else {OUTER_MOMENTUM: self._velocity}
        return {GLOBAL_WEIGHTS: self.common, **momentum}

    def drop_residuals(self) -> None:
        if self._transfer is not None:
            self._wait(self._transfer)
        for fragment in self._fragments:
            fragment.average.drop_residuals()

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state, once the fragment in transit has arrived.

        That fragment is saved rather than merged, so that saving does not change the training.
        """
        transfer = self._transfer
        in_transit = None
        if transfer is not None:
            result = self._wait(transfer)
            in_transit = {
                "index": transfer.index,
                "steps_left": transfer.steps_left,
                "steps": result.steps,
                "sent": {str(i): flat.copy(x) for i, x in enumerate(transfer.sent)},
                "average": {
                    str(i): flat.copy(flat.convert(x, like=self.common))
                    for i, x in enumerate(result.values)
                },
            }
        fragments = {
            str(i): {"samples": f.samples, "alone": f.steps, "compression": f.average.state()}
            for i, f in enumerate(self._fragments)
        }
        state = {"alone": self._phase, "fragments": fragments, "transfer": in_transit}
        return {**super().state_dict(), **state}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if self._transfer is not None:
            self._wait(self._transfer)
        super().load_state_dict(state)
        self._phase, self._transfer = int(state["alone"]), None
        for index, fragment in enumerate(self._fragments):
            saved = state["fragments"][str(index)]
            fragment.samples, fragment.steps = float(saved["samples"]), int(saved["alone"])
            fragment.average.load(saved["compression"])
        if (saved := state["transfer"]) is not None:
            sent, average = (
                [self._from_saved(saved[key][str(i)]) for i in range(len(saved[key]))]
                for key in ("sent", "average")
            )
            result = RoundResult(average, int(saved["steps"]), all_left=False)
            self._transfer = _Transfer(int(saved["index"]), int(saved["steps_left"]), sent, result)
