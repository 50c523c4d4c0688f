"""Options that set how a training job computes: precision, gradient accumulation, compilation.

They are separate from `JobOptions` because a job has to apply them itself: a copy of
a job that predates them must not accept them and then ignore them.
"""

from collections.abc import Callable, Mapping
from types import ModuleType
from typing import Any, NamedTuple, Self

import click

from hpc_dl.errors import OptionError
from hpc_dl.jobs.training.session import Session
from hpc_dl.strategies import Place, make

PRECISIONS = ("fp32", "tf32", "bf16", "fp16")


class ComputeOptions(NamedTuple):
    """The values of `compute_options`, and the options of the job that they interact with."""

    framework: str
    strategy: str
    precision: str
    """One of `PRECISIONS`, or ``"auto"`` until `for_session` has chosen one."""
    accumulate: int
    """The number of micro-batches in an optimizer step."""
    compile: bool

    @classmethod
    def of(cls, given: Mapping[str, Any]) -> Self:
        """Pick these options from all those of a command."""
        return cls(*(given[name] for name in cls._fields))

    @property
    def steps_locally(self) -> bool:
        """Whether the optimizer steps on this rank's device, rather than on parameter servers."""
        return make(self.strategy).optimizer is Place.WORKER

    @property
    def has_accelerator(self) -> bool:
        """Whether the framework computes on an accelerator on this rank."""
        return bool(self._backend.has_accelerator())

    def facts(self) -> dict[str, Any]:
        """Return the options to record in the run directory; None: left to `defaults`."""
        precision = None if self.precision == "auto" else self.precision
        return {"precision": precision, "accumulate": self.accumulate, "compile": self.compile}

    def defaults(self) -> dict[str, Any]:
        """Check the options, and return the defaults for a new run on this rank's device.

        Raises:
            OptionError: the device does not support the precision, or the framework an option.
        """
        if self.framework == "keras" and (self.accumulate > 1 or self.compile):
            option = "--compile" if self.compile else f"--accumulate {self.accumulate}"
            raise OptionError(
                f"{option} is supported only with --framework torch; leave it out for Keras"
            )
        if self.precision != "auto":
            self._check(f"--precision {self.precision}")
        return {"precision": self._default_precision}

    def for_session(self, session: Session) -> Self:
        """Return the options with the run's precision: a resumed run keeps the one it began with.

        Raises:
            OptionError: this rank's device or the strategy does not support that precision.
        """
        chosen = self._replace(precision=session.options["precision"])
        chosen._check(f"this run trains in {chosen.precision}")
        return chosen

    def _check(self, subject: str) -> None:
        supported, default = self._backend.precisions(), self._default_precision
        if self.precision not in supported:
            raise OptionError(
                f"{subject}, but this rank's device supports only {', '.join(supported)}; pass "
                f"--precision {default}, or run on a GPU that supports {self.precision}"
            )
        has_strategy = make(self.strategy).name != "allreduce"
        if self.precision == "fp16" and self.framework == "keras" and has_strategy:
            raise OptionError(
                f"{subject}, but Keras cannot scale the loss with --strategy {self.strategy}; pass "
                f"--precision {default}, --strategy allreduce or --framework torch"
            )

    @property
    def _default_precision(self) -> str:
        return "bf16" if self.has_accelerator and "bf16" in self._backend.precisions() else "fp32"

    @property
    def _backend(self) -> ModuleType:
        """The module with the framework's ``precisions`` and ``has_accelerator``."""
        if self.framework == "keras":
            import hpc_dl.jobs.training.classify_keras as on_keras

            return on_keras
        import hpc_dl.jobs.training.compute_torch as on_torch

        return on_torch


def compute_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add ``--precision``, ``--accumulate`` and ``--compile`` to a click command."""
    options = (
        click.option(
            "--precision",
            type=click.Choice(["auto", *PRECISIONS]),
            default="auto",
            show_default=True,
            help="fp32: the framework's defaults. tf32: TensorFloat-32 matrix multiplications. "
            "bf16, fp16: mixed precision with float32 weights; fp16 scales the loss. auto: a "
            "resumed run keeps its precision; a new run uses bf16 on GPUs that support it, and "
            "fp32 elsewhere.",
        ),
        click.option(
            "--accumulate",
            type=click.IntRange(min=1),
            default=1,
            show_default=True,
            metavar="N",
            help="Accumulate the gradients of N batches in each optimizer step, and reduce them "
            "once. This trains like N times as many ranks. PyTorch only.",
        ),
        click.option(
            "--compile",
            is_flag=True,
            help="Apply torch.compile to each block of the model, so that gradient reduction still "
            "overlaps with the backward pass. PyTorch only.",
        ),
    )
    for option in reversed(options):
        command = option(command)
    return command
