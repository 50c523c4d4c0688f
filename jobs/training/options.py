"""The command-line options and error handling that training jobs such as ``digits.py`` share."""

import importlib
import math
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple, Self

import click

from hpc_dl.checkpoint.divergence.detection import ACTIONS
from hpc_dl.checkpoint.node_local.redundancy import parse_scheme
from hpc_dl.cluster.launcher_env import RUN_DIR, find_launcher, was_started_before
from hpc_dl.comm.abort import end_job
from hpc_dl.comm.cuda_builds import import_torch_before_keras
from hpc_dl.compress import policy_of
from hpc_dl.data.sampling.batch_split import parse_balance
from hpc_dl.errors import (
    CheckpointError,
    DataError,
    LaunchError,
    MissingComponentError,
    OptionError,
    TrainingDivergedError,
    UnsupportedError,
)
from hpc_dl.jobs.training.session import Saving, Session
from hpc_dl.launch.protocol import ExitWithMessage
from hpc_dl.strategies import Place, Strategy, Travels, make
from hpc_dl.strategies.allreduce import AllReduce

PRECISIONS = ("fp32", "tf32", "bf16", "fp16")

#: The module that each framework needs, and the extra that installs it.
FRAMEWORKS = {
    "torch": ("torch", "torch"),
    "keras": ("keras", "tensorflow"),
}

#: Errors whose message is enough, and that are printed without a traceback.
_USER_ERRORS = (
    *(OptionError, MissingComponentError, UnsupportedError),
    *(DataError, CheckpointError, LaunchError, TrainingDivergedError),
)

#: The key of ``--on-divergence`` in click's ``Context.meta``. It is not passed to the command, so
#: that copies of earlier jobs support it too.
_ON_DIVERGENCE = "hpc_dl.on_divergence"

#: The help text of ``--lr`` for jobs that scale it linearly with the global batch size.
SCALED_RATE = (
    "Base learning rate for one rank. It is multiplied by the number of ranks whose gradients are "
    "averaged in a step."
)


class JobCommand(click.Command):
    """A click command that prints a user error as one message and then aborts all ranks."""

    def invoke(self, ctx: click.Context) -> Any:
        """Run the job, and handle user errors."""
        try:
            return super().invoke(ctx)
        except _USER_ERRORS as error:
            code = 2 if isinstance(error, OptionError | DataError) else 1
            launcher = find_launcher()
            if launcher is not None and launcher.name == "hpc-dl launch":
                # The launcher shows the message once, even if every rank reports it.
                raise ExitWithMessage(f"Error: {error}", code) from error
            click.secho(f"Error: {error}", fg="red", err=True)
            if launcher is not None:
                # If only this rank has failed, the others would wait forever.
                end_job(code)
            ctx.exit(code)


class JobOptions(NamedTuple):
    """The options that all jobs share."""

    framework: str
    epochs: int
    batch_size: int
    lr: float
    seed: int
    comm: str
    compression: str
    strategy: str
    run_dir: Path | None
    checkpoint_every: int | None
    resume: str
    checkpoint_local: Path | None
    checkpoint_redundancy: str | None
    keep_batch: bool = False
    balance: str | None = None

    @property
    def saving(self) -> Saving:
        """The job's checkpoint and resume policy.

        A scheduler restarts a job with the same options. ``--resume`` therefore applies only to the
        first start, and later starts resume from the newest checkpoint.
        """
        resume = "auto" if was_started_before() else self.resume
        saving = Saving(
            self.checkpoint_every,
            resume,
            self.checkpoint_local,
            self.checkpoint_redundancy,
            within_epochs=make(self.strategy).repeatable,
        )
        context = click.get_current_context(silent=True)
        saving.on_divergence = None if context is None else context.meta.get(_ON_DIVERGENCE)
        return saving

    @property
    def shares_gradients(self) -> bool:
        """Whether each step averages the gradients of all ranks."""
        return make(self.strategy).travels is Travels.GRADIENT

    @property
    def keeps_batch(self) -> bool:
        """Whether the global batch size stays constant when the world size changes.

        Raises:
            OptionError: The strategy is not allreduce.
        """
        if self.keep_batch and make(self.strategy).name != "allreduce":
            raise OptionError(
                f"--keep-batch and --strategy {self.strategy}: only allreduce has a global batch; "
                "remove one of the options"
            )
        return self.keep_batch

    @property
    def shares(self) -> str | None:
        """The load-balancing spec for `TrainingPlan`.

        Raises:
            OptionError: The strategy cannot weight gradients by sample count.
        """
        if self.balance is not None and make(self.strategy).name != "allreduce":
            raise OptionError(
                f"--balance {self.balance} and --strategy {self.strategy}: only allreduce weights "
                "gradients by sample count, which unequal batches require; remove one of the "
                "options"
            )
        return self.balance

    @property
    def counting_strategy(self) -> Strategy:
        """The strategy for Keras, weighted by sample count if ranks have unequal batches."""
        strategy = make(self.strategy)
        if self.shares is not None and isinstance(strategy, AllReduce):
            return replace(strategy, weighted=True)
        return strategy

    def facts(self) -> dict[str, Any]:
        """Return the options that affect the results, in JSON-serializable form."""
        excluded = ("run_dir", "resume", "keep_batch", "balance")
        return {
            name: value
            for name, value in self._asdict().items()
            if name not in excluded and not name.startswith("checkpoint_")
        }


def job_options(
    epochs: int,
    batch_size: int,
    lr: float,
    *,
    samples: str = "images",
    frameworks: Sequence[str] = tuple(FRAMEWORKS),
    lr_help: str = SCALED_RATE,
) -> Callable[[Any], Any]:
    """Return a decorator that adds the `JobOptions` to a click command.

    Args:
        epochs: The default of ``--epochs``.
        batch_size: The default of ``--batch-size``.
        lr: The default of ``--lr``.
        samples: The plural noun for the job's samples, for help texts.
        frameworks: The supported frameworks. The first is the default.
        lr_help: The help text of ``--lr``.
    """
    options = (
        click.option(
            "--framework",
            type=click.Choice(list(frameworks)),
            default=frameworks[0],
            show_default=True,
            help="Training framework.",
        ),
        click.option(
            "--epochs",
            type=click.IntRange(min=1),
            default=epochs,
            show_default=True,
            help=f"Number of passes over the training {samples}.",
        ),
        click.option(
            "--batch-size",
            type=click.IntRange(min=1),
            default=batch_size,
            show_default=True,
            help=f"{samples.capitalize()} per step on each rank.",
        ),
        click.option(
            "--keep-batch",
            is_flag=True,
            help="In an elastic job, keep the global batch size constant. By default, the "
            "global batch size and the learning rate scale with the number of ranks.",
        ),
        click.option(
            "--balance",
            metavar="[speed|speed:multiple_of=8,largest=96]",
            is_flag=False,
            flag_value="speed",
            callback=_check_balance,
            help=f"Give faster ranks more {samples} per step. The global batch size is unchanged.",
        ),
        click.option(
            "--lr",
            type=float,
            callback=_check_positive,
            default=lr,
            show_default=True,
            help=lr_help,
        ),
        click.option(
            "--seed",
            type=click.IntRange(min=0, max=2**32 - 1),
            default=1,
            show_default=True,
            help=f"Random seed for the initial weights and the order of the {samples}.",
        ),
        click.option(
            "--comm",
            default="auto",
            show_default=True,
            metavar="auto|mpi|torch|horovod|serial",
            help="Communicator, optionally with options, as in mpi:cuda=stage.",
        ),
        click.option(
            "--compression",
            default="none",
            show_default=True,
            metavar="none|bf16|fp8|auto|...",
            help="Gradient compression. `hpc-dl compress list` shows the choices.",
        ),
        click.option(
            "--strategy",
            default="allreduce",
            show_default=True,
            metavar="allreduce|local_sgd:every=8|gossip|...",
            help="Synchronization strategy. `hpc-dl strategies` shows the choices.",
        ),
        click.option(
            "--run-dir",
            type=click.Path(path_type=Path),
            envvar="HPC_DL_RUN_DIR",
            help="Output directory. Default: runs/JOB-DATE-TIME.",
        ),
        click.option(
            "--checkpoint-every",
            type=click.IntRange(min=0),
            metavar="STEPS",
            help="Save a checkpoint every STEPS steps; 0 disables saving. By default, the "
            "interval is chosen to keep the overhead low.",
        ),
        click.option(
            "--resume",
            default="auto",
            show_default=True,
            metavar="auto|never|STEP",
            callback=_check_resume,
            help="auto: resume an unfinished run with the same options from its newest "
            "checkpoint. never: start from scratch. STEP: resume from the checkpoint of "
            "that step, every time the option is given. A job that Slurm restarts "
            "always uses auto.",
        ),
        click.option(
            "--checkpoint-local",
            type=click.Path(path_type=Path),
            metavar="DIR",
            help="Save to this node-local directory first, such as /dev/shm, and then copy "
            "to --run-dir.",
        ),
        click.option(
            "--checkpoint-redundancy",
            metavar="partner|xor:set=8|rs:k=2",
            callback=_check_redundancy,
            help="Store redundant data so that node-local checkpoints survive the loss of "
            "one node (k nodes with rs).",
        ),
        click.option(
            "--on-divergence",
            type=click.Choice(ACTIONS),
            expose_value=False,
            callback=lambda ctx, _, value: ctx.meta.update({_ON_DIVERGENCE: value}),
            help="Reaction to NaN, infinity or a loss spike. rollback: return to the last "
            "checkpoint and skip the offending batch. By default, spikes are logged, and "
            "non-finite parameters stop the job.",
        ),
    )

    def add(command: Any) -> Any:
        for option in reversed(options):
            command = option(command)
        return command

    return add


class ComputeOptions(NamedTuple):
    """The values of `compute_options`, and the job options that they interact with.

    These are separate from `JobOptions` because a job has to apply them itself: an older copy of a
    job must not accept them and then ignore them.
    """

    framework: str
    strategy: str
    precision: str
    """One of `PRECISIONS`, or ``"auto"`` until `for_session` has chosen one."""
    accumulate: int
    """The number of micro-batches in an optimizer step."""
    compile: bool

    @classmethod
    def of(cls, given: Mapping[str, Any]) -> Self:
        """Extract the compute options from all options of a command."""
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
        """Return the options to record in the run directory. `defaults` fills in None values."""
        precision = None if self.precision == "auto" else self.precision
        return {"precision": precision, "accumulate": self.accumulate, "compile": self.compile}

    def defaults(self) -> dict[str, Any]:
        """Check the options, and return the defaults for a new run on this rank's device.

        Raises:
            OptionError: The device does not support the precision, or the framework an option.
        """
        if self.framework == "keras" and (self.accumulate > 1 or self.compile):
            option = "--compile" if self.compile else f"--accumulate {self.accumulate}"
            raise OptionError(
                f"{option} is supported only with --framework torch; remove it for Keras"
            )
        if self.precision != "auto":
            self._check(f"--precision {self.precision}")
        return {"precision": self._default_precision}

    def for_session(self, session: Session) -> Self:
        """Return the options with the run's precision: a resumed run keeps the one it began with.

        Raises:
            OptionError: This rank's device or the strategy does not support that precision.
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
            import hpc_dl.jobs.training.keras_loop as on_keras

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
            help="Apply torch.compile to each block of the model. A run may be resumed with or "
            "without it. PyTorch only.",
        ),
    )
    for option in reversed(options):
        command = option(command)
    return command


def as_submitted(path: str) -> str:
    """Map a node's staged copy back to the path given to ``--stage-data``; keep other paths.

    The copy's path differs in each Slurm job, but a run's options must not change when it resumes.
    """
    staged, run = os.environ.get("HPC_DL_DATA"), os.environ.get(RUN_DIR)
    if not staged or not run or os.path.realpath(path) != os.path.realpath(staged):
        return path
    from hpc_dl.launch.slurm import record

    for folder in (Path(run), Path(run).parent):  # A sweep's tasks run in subdirectories.
        if (folder / record.SUBMIT).exists():
            given = record.read(folder).settings.get("stage_data")
            return os.path.normpath(given) if given else path
    return path


def adapter(framework: str) -> ModuleType:
    """Import ``hpc_dl.torch`` or ``hpc_dl.keras``.

    Raises:
        MissingComponentError: The framework is not installed, or cannot be imported.
    """
    # Otherwise, TensorFlow logs its build options on every rank.
    os.environ.setdefault("TF_CPP_MIN_LOG_LEVEL", "1")
    needed, extra = FRAMEWORKS[framework]
    if framework == "keras":
        import_torch_before_keras()
    try:
        importlib.import_module(needed)
    except ImportError as error:
        raise MissingComponentError(
            f"--framework {framework} needs {needed}, which cannot be imported ({error}); run "
            f"`pip install 'hpc_dl[{extra}]'`"
        ) from error
    return importlib.import_module(f"hpc_dl.{framework}")


def optimizer_momentum(compression: str, momentum: float) -> float:
    """Return the momentum for the optimizer: 0 if the compressor applies momentum itself."""
    return 0.0 if policy_of(compression).takes_momentum else momentum


def learning_rate(options: JobOptions, size: int) -> float:
    """Return the learning rate for ``size`` ranks, proportional to the batch of a step.

    A step covers the batches of all ranks if they average gradients, and otherwise only one batch.
    """
    return options.lr * (size if options.shares_gradients else 1)


def _check_resume(ctx: click.Context, parameter: click.Parameter, value: str) -> str:
    if value not in ("auto", "never") and not value.isdigit():
        raise click.BadParameter(f"{value!r} is not 'auto', 'never' or a step number.")
    return value


def _check_balance(ctx: click.Context, parameter: click.Parameter, value: str | None) -> str | None:
    try:
        parse_balance(value)
    except OptionError as error:
        raise click.BadParameter(str(error)) from error
    return value


def _check_redundancy(
    ctx: click.Context, parameter: click.Parameter, value: str | None
) -> str | None:
    try:
        if value is not None:
            parse_scheme(value)
    except OptionError as error:
        raise click.BadParameter(str(error)) from error
    return value


def _check_positive(ctx: click.Context, parameter: click.Parameter, value: float) -> float:
    if not (math.isfinite(value) and value > 0):
        raise click.BadParameter(f"{value} is not a finite number above 0.")
    return value
