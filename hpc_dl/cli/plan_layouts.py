"""``hpc-dl plan --memory``: options and output of the comparison of parallel layouts."""

import json
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import click

from hpc_dl.cli.options import given_options, parse_count, parse_size
from hpc_dl.compress import Scheme, make, policy_of
from hpc_dl.errors import OptionError
from hpc_dl.planning.layout import Candidate, Comparison, MemoryUse
from hpc_dl.planning.scenario import OPTIMIZERS, PRECISIONS, ModelSize, usual_layers
from hpc_dl.sync.auto.cost import MARK, align_columns

#: The values assumed for options that are not given.
ASSUMED = {"compute": "300ms", "bandwidth": "100Gbit"}
#: The bytes per element of a residual, by its storage type.
RESIDUAL_BYTES = {"fp32": 4, "bf16": 2, "int8": 1, "off": 0}
#: Other names of the precisions, as in Lightning and Transformers. float16 takes as much memory as
#: bfloat16.
_PRECISION_ALIASES = {
    **dict.fromkeys(("fp32", "32", "32-true", "tf32"), "float32"),
    **dict.fromkeys(("amp", "bf16-mixed", "16-mixed"), "mixed"),
    **dict.fromkeys(("bf16", "bf16-true", "fp16", "float16", "16-true"), "bfloat16"),
}


def _parse_precision(text: str) -> str:
    name = _PRECISION_ALIASES.get(text.lower(), text.lower())
    if name not in PRECISIONS:
        raise click.BadParameter(f"{text!r} is not one of {', '.join(PRECISIONS)}")
    return name


_OPTIONS = (
    click.option(
        "--memory",
        type=parse_size,
        metavar="SIZE",
        help="Memory per rank, such as 80GB. Selects the comparison of parallel layouts.",
    ),
    click.option(
        "--optimizer",
        type=click.Choice(list(OPTIMIZERS), case_sensitive=False),
        default="adam",
        show_default=True,
        help="Optimizer, which determines the size of its state.",
    ),
    click.option(
        "--precision",
        type=_parse_precision,
        metavar=f"[{'|'.join(PRECISIONS)}]",
        default="float32",
        show_default=True,
        help="mixed (or amp): torch.autocast with float32 weights. bfloat16 (or bf16, fp16): the "
        "weights themselves have 16 bits.",
    ),
    click.option(
        "--activations",
        type=parse_size,
        metavar="SIZE",
        help="Activation memory per rank, such as 12GB.",
    ),
    click.option(
        "--batch",
        type=click.IntRange(min=1),
        help="Sequences per rank, to estimate the activations of a GPT instead of --activations.",
    ),
    click.option(
        "--context", type=parse_count, metavar="N", help="Tokens per sequence, such as 2048."
    ),
    click.option(
        "--backward-passes",
        type=click.IntRange(min=1),
        default=1,
        show_default=True,
        help="Gradient accumulation steps per optimizer step.",
    ),
    click.option(
        "--layers",
        type=click.IntRange(min=1),
        help="Number of layers. Default: typical for a GPT of this size.",
    ),
    click.option(
        "--microbatches",
        type=click.IntRange(min=1),
        help="Micro-batches per pipeline step. Default: 4 per stage.",
    ),
)


def layout_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the layout options to a command."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


class LayoutOptions(NamedTuple):
    """The values of the layout options."""

    memory: float | None
    optimizer: str
    precision: str
    activations: float | None
    batch: int | None
    context: float | None
    backward_passes: int
    layers: int | None
    microbatches: int | None

    def refuse_without_memory(self) -> None:
        """Raise an ``OptionError`` if a layout option was given without ``--memory``."""
        given = given_options()
        for name in self._fields:
            if name in given and name != "optimizer":  # It is documented without --memory.
                raise OptionError(
                    f"--{name.replace('_', '-')} describes what a model needs on a rank; add "
                    "--memory, as in --memory 80GB, to compare layouts"
                )

    def assumed(self, measured: bool = False) -> Iterator[str]:
        """Yield a sentence for each assumption that replaces a missing option.

        Args:
            measured: Whether the step time and link speeds come from a measured run.
        """
        given = given_options()
        missing = [name for name in ASSUMED if name not in given]
        if missing and not measured:
            values = " and ".join(f"--{name} {ASSUMED[name]}" for name in missing)
            yield f"Assumed: {values}."
        if self.activations is None and self.batch is None:
            yield "Without activations: add --activations, or --batch and --context."

    def model(self, params: float, spec: str) -> ModelSize:
        """Return the description of a model that is trained with these options.

        Args:
            spec: The gradient compression.

        Raises:
            OptionError: The options contradict each other.
        """
        if (self.batch is None) != (self.context is None):
            raise OptionError(
                "--batch and --context must be given together, as in --batch 4 --context 2048"
            )
        if self.batch is not None and self.activations is not None:
            raise OptionError(
                "--activations replaces --batch and --context; pass only one of the two"
            )
        scheme = make(spec)
        cast = policy_of(scheme).cast
        model = ModelSize(
            params,
            self.layers or usual_layers(params),
            PRECISIONS[self.precision],
            OPTIMIZERS[self.optimizer],
            self.activations or 0.0,
            passes=self.backward_passes,
            cast=0 if cast in (None, "none") else 2,
            compression=None if cast else _kept(scheme),
        )
        if self.batch is not None and self.context is not None:
            return model.with_tokens(self.batch, self.context)
        return model


def kept_bytes(spec: str) -> int:
    """Return the extra bytes per gradient element that a compression or cast keeps."""
    scheme = make(spec)
    cast = policy_of(scheme).cast
    if cast is None:
        return _kept(scheme)
    return 0 if cast == "none" else 2


def _kept(scheme: Scheme) -> int:
    """Return the bytes per gradient element that a scheme keeps in addition to its bucket."""
    return RESIDUAL_BYTES[scheme.residual] + (4 if scheme.momentum > 0 else 0)


def to_json(comparison: Comparison, details: Callable[[Candidate], Any] = lambda _: {}) -> str:
    """Return a JSON list with one object per layout, which includes its ``details``."""
    rows = [
        {
            "layout": found.layout.name,
            "ranks": found.ranks,
            "fits": found.fits,
            "memory": found.memory.total,
            **found.memory._asdict(),
            "idle": found.layout.idle,
            "compression": found.step.name,
            "sent": found.step.sent,
            "network": found.step.network,
            "step": found.step.step,
            "best": found is comparison.chosen,
            **details(found),
        }
        for found in _listed(comparison)
    ]
    return json.dumps(rows, indent=2)


def _listed(comparison: Comparison) -> list[Candidate]:
    """Return the layouts, followed by the chosen one if it needs more ranks."""
    candidates, chosen = [*comparison.candidates], comparison.chosen
    return candidates if chosen is None or chosen in candidates else [*candidates, chosen]


def render(comparison: Comparison, assumed: Sequence[str] = ()) -> str:
    """Return the table of layouts, with advice if none fits.

    Args:
        assumed: Sentences about the assumptions that were made.
    """
    titles = ["layout", "ranks", "fits", "GB", *MemoryUse._fields, "GB sent", "idle", "step ms"]
    lines = [titles]
    for found in _shown(comparison):
        name = found.layout.name
        memory = (found.memory.total, *found.memory)
        lines.append(
            [
                f"{name} {MARK}" if found is comparison.chosen else name,
                str(found.ranks),
                "yes" if found.fits else "no",
                *(f"{nbytes / 1e9:.2f}" for nbytes in (*memory, found.step.sent)),
                f"{found.layout.idle:.0%}",
                f"{found.step.step * 1e3:.1f}",
            ]
        )
    return "\n".join([align_columns(lines), *_advice(comparison), *assumed])


def _shown(comparison: Comparison) -> Iterator[Candidate]:
    """Yield all layouts without a pipeline, and for each pipeline the first that fits."""
    done = set()
    for found in _listed(comparison):
        stages = found.layout.stages
        first = found.fits and stages not in done
        named = found is comparison.chosen or (found is comparison.smallest and not found.fits)
        if stages == 1 or first or named:
            yield found
        if found.fits:
            done.add(stages)


def _advice(comparison: Comparison) -> list[str]:
    """Return lines that state the memory shortfall, and how many ranks would be enough."""
    chosen = comparison.chosen
    memory = comparison.memory
    if chosen is not None and chosen.ranks == comparison.ranks:
        return []
    least = comparison.smallest
    lines = [
        f"Nothing fits {memory / 1e9:g} GB on {comparison.ranks} ranks: {least.layout.name} needs "
        f"{(least.memory.total - memory) / 1e9:.2f} GB more.",
    ]
    if chosen is not None:
        return [*lines, f"{chosen.ranks} ranks are enough, with {chosen.layout.name}."]
    name, nbytes = max(zip(MemoryUse._fields, least.memory, strict=True), key=lambda use: use[1])
    return [*lines, f"More ranks do not help: {nbytes / 1e9:.2f} GB of it are {name}."]
