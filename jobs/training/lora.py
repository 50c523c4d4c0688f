"""The language job's options for LoRA, and the adapter that they describe."""

import warnings
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, Self

import click

from hpc_dl.errors import MissingComponentError, OptionError

#: The default peak learning rate of an adapter.
LORA_LR = 2e-4
#: The subdirectory of a run directory that holds the model with its adapter merged.
MERGED = "merged"
_ALL_LINEAR = "all-linear"


class LoraOptions(NamedTuple):
    """The values of ``--lora`` and of the options that depend on it."""

    lora: int
    """The rank."""
    lora_alpha: int
    lora_targets: str = _ALL_LINEAR
    merge: bool = False

    @classmethod
    def of(cls, given: Mapping[str, Any]) -> Self | None:
        """Return the options among a command's arguments, or None without ``--lora``.

        Raises:
            OptionError: An option lacks the one on which it depends.
        """
        rank, alpha, targets, merge = (given[name] for name in cls._fields)
        if rank is None:
            for name in filter(given.get, cls._fields):
                raise OptionError(f"--{name.replace('_', '-')} needs an adapter; add --lora RANK")
            return None
        if given["pretrained"] is None:
            raise OptionError("--lora adapts a trained model; add --pretrained NAME")
        return cls(rank, alpha or 2 * rank, targets or _ALL_LINEAR, merge)

    def facts(self) -> dict[str, Any]:
        """Return the options in JSON-serializable form."""
        return self._asdict()

    def adapt(self, model: Any) -> Any:
        """Return a ``PeftModel``. Its initial values depend only on torch's seed.

        Raises:
            OptionError: The model lacks one of the layers, or peft cannot adapt it.
        """
        import torch

        try:
            import peft
        except ImportError as error:
            raise MissingComponentError(
                f"--lora needs peft, which cannot be imported ({error}); run `pip install peft`"
            ) from error
        names = [name.strip() for name in self.lora_targets.split(",")]
        layers = dict(model.named_modules())
        config = peft.LoraConfig(
            task_type="CAUSAL_LM",
            r=self.lora,
            lora_alpha=self.lora_alpha,
            target_modules=_ALL_LINEAR if names == [_ALL_LINEAR] else names,
        )
        # Building the model has drawn random numbers, and how many depends on the layout.
        with torch.random.fork_rng([]), warnings.catch_warnings():
            warnings.filterwarnings("ignore", "fan_in_fan_out")  # peft corrects it for GPT-2.
            torch.default_generator.manual_seed(torch.initial_seed())
            try:
                adapted = peft.get_peft_model(model, config)
            except ValueError as error:
                if all(_is_missing(name, layers) for name in names):
                    _check_targets(names, layers)
                raise OptionError(
                    f"--lora cannot adapt {self.lora_targets} ({str(error).splitlines()[0]}); name "
                    "the model's linear layers with --lora-targets"
                ) from error
        # peft replaces the names of experts' layers by those of their fused weights, and ignores a
        # misspelled name as long as another one matches.
        kept = adapted.peft_config["default"].target_modules
        _check_targets([name for name in names if name in kept], layers)
        return adapted


def _is_missing(name: str, layers: Mapping[str, Any]) -> bool:
    return name != _ALL_LINEAR and not any(f".{path}".endswith(f".{name}") for path in layers)


def _check_targets(names: Sequence[str], layers: Mapping[str, Any]) -> None:
    for name in names:
        if _is_missing(name, layers):
            linear = (p for p, m in layers.items() if getattr(m, "weight", None) is not None)
            known = {p.rpartition(".")[2] for p in linear if layers[p].weight.ndim == 2}
            raise OptionError.unknown("--lora-targets layer", name, known)


def lora_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options of `LoraOptions` to a click command."""
    options = (
        click.option(
            "--lora",
            type=click.IntRange(min=1),
            metavar="RANK",
            help="Freeze the pretrained model, and train LoRA adapters of this rank. The result "
            "in `model` is then the adapter. Needs peft.",
        ),
        click.option(
            "--lora-alpha",
            type=click.IntRange(min=1),
            help="Scale the adapters by this number over their rank. Default: twice the rank.",
        ),
        click.option(
            "--lora-targets",
            metavar="NAMES",
            help="The layers to adapt, such as q_proj,v_proj. Default: all linear layers but the "
            "output layer.",
        ),
        click.option(
            "--merge",
            is_flag=True,
            help=f"With --lora, also write the model with its adapter merged, to `{MERGED}`.",
        ),
    )
    for option in reversed(options):
        command = option(command)
    return command
