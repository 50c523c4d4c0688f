"""``hpc-dl plan --model``: turn options into a comparison of meshes, and that into a command."""

import shlex
from pathlib import Path
from typing import Any, NamedTuple, cast

from hpc_dl.cli.options import given_options
from hpc_dl.cli.plan_layouts import ASSUMED, LayoutOptions, kept_bytes, render, to_json
from hpc_dl.core.text import plural
from hpc_dl.errors import OptionError
from hpc_dl.planning.layout import Candidate, Comparison
from hpc_dl.planning.mesh import MeshLayout, Training, compare_meshes
from hpc_dl.planning.scenario import OPTIMIZERS, Cluster, ModelSize
from hpc_dl.planning.transformer import Transformer, generic, read_transformer

#: The sustained TFLOP/s of a rank, unless given: 40 % of an H100's peak.
TFLOPS = 400
#: The tokens per sequence, unless given or the model accepts fewer.
CONTEXT = 4096


class MeshPlan(NamedTuple):
    """A comparison of meshes, with what is needed to print the command for one."""

    comparison: Comparison
    training: Training
    per_node: int
    name: str | None
    """The value of ``--model``, if it was given."""
    notes: list[str]
    lora: int | None = None
    """The value of ``--lora``, if it was given."""

    def show(self, as_json: bool) -> str:
        """Return the table and the command for the recommended layout, or JSON."""
        if as_json:
            return to_json(self.comparison, self._details)
        lines = [render(self.comparison, self.notes)]
        if (chosen := self.comparison.chosen) is not None:
            nodes = ["--nodes", chosen.ranks // self.per_node, "--tasks-per-node", self.per_node]
            command = ["hpc-dl", "submit", "jobs/language.py", *nodes, "--gpus-per-node"]
            command += [self.per_node, "--", *self.job_options(chosen)]
            lines += ["", "Train with this layout, after adding your --site and --data:"]
            lines += [f"  {shlex.join(map(str, command))}", "Or in your own script:"]
            lines += [f"  {line}" for line in self._script(chosen)]
        return "\n".join(lines)

    def job_options(self, candidate: Candidate) -> list[str]:
        """Return the options of ``jobs/language.py`` that select a layout."""
        layout, training = cast(MeshLayout, candidate.layout), self.training
        path = Path(self.name or "")
        is_config = self.name and path.exists() and not any(path.glob("*.safetensors"))
        options: list[Any] = ["--config" if is_config else "--pretrained", self.name or "MODEL"]
        if self.lora is not None:  # An adapter needs the weights, too.
            options = ["--pretrained", "MODEL" if is_config else self.name, "--lora", self.lora]
        for flag, degree in zip(("--pipeline", "--tensor"), layout.degrees, strict=False):
            if degree > 1:
                options += [flag, degree]
        options += ["--fsdp", layout.degrees.shard]
        if layout.checkpointing:
            options.append("--activation-checkpointing")
        if layout.stages > 1:  # One pass has the smallest bubble.
            options += ["--batch-size", layout.sequences * layout.microbatches]
            options += ["--microbatches", layout.microbatches]
        else:
            options += ["--batch-size", layout.sequences]
            if layout.microbatches > 1:
                options += ["--accumulate", layout.microbatches]
        if training.context >= 2:
            options += ["--context", int(training.context)]
        options += ["--precision", "bf16" if training.element == 2 else "fp32"]
        if self._compresses(layout):
            options += ["--compression", training.compression]
        return list(map(str, options))

    def _compresses(self, layout: MeshLayout) -> bool:
        return self.training.compression != "none" and layout.degrees.replicas > 1

    def _script(self, candidate: Candidate) -> list[str]:
        layout = cast(MeshLayout, candidate.layout)
        arguments = ["model", "mesh"]
        if layout.checkpointing:
            arguments.append("activation_checkpointing=True")
        if self.training.element == 2:
            arguments.append("dtype=torch.bfloat16")
        if layout.microbatches > 1:
            arguments.append(f"microbatches={layout.microbatches}")
        if self.lora is not None:
            arguments += ["adapt=lambda m: peft.get_peft_model(m, lora)", "frozen_base=True"]
        if self._compresses(layout):
            arguments.append(f"compression={self.training.compression!r}")
        lora = f'lora = peft.LoraConfig(r={self.lora}, target_modules="all-linear")'
        batch = plural(layout.sequences * layout.microbatches, "sequence")
        return [
            *([] if self.lora is None else [lora]),
            f"mesh = hvd.mesh({layout.degrees})",
            f"model = hvd.parallelize({', '.join(arguments)})",
            f"model.step(batch)  # of {batch}",
        ]

    def _details(self, candidate: Candidate) -> dict[str, Any]:
        layout = cast(MeshLayout, candidate.layout)
        return {
            "mesh": layout.degrees._asdict(),
            "activation_checkpointing": layout.checkpointing,
            "microbatches": layout.microbatches,
            "job_options": self.job_options(candidate),
        }


class MeshRequest(NamedTuple):
    """The options of ``hpc-dl plan`` that apply to meshes."""

    options: LayoutOptions
    cluster: Cluster
    compute: float
    tflops: float | None
    compression: str

    def for_model(self, name: str, lora: int | None = None) -> MeshPlan:
        """Compare the meshes for a model of Transformers, or for LoRA of the rank ``lora`` on it.

        Raises:
            OptionError: The model cannot be read, or the options contradict it.
        """
        options, given = self.options, given_options()
        if fixed := [flag for flag in ("layers", "activations") if flag in given]:
            raise OptionError(f"--{fixed[0]} follows from the config of --model; remove it")
        if "compute" in given and self.tflops is not None:
            raise OptionError("--tflops replaces --compute; pass only one of the two")
        model = read_transformer(name, lora)
        context = options.context or min(CONTEXT, model.context or CONTEXT)
        if model.context and context > model.context:
            raise OptionError(f"--context {context:g}: {name} takes at most {model.context} tokens")
        batch = options.batch or 1
        flops = model.flops(context) * context * batch * options.backward_passes
        compute = self.compute if "compute" in given else flops / 1e12 / (self.tflops or TFLOPS)
        defaults = {
            "batch": batch,
            "context": int(context),
            "precision": "mixed",
            "tflops": TFLOPS,
            "bandwidth": ASSUMED["bandwidth"],
            "per_node": 1,
        }
        skipped = {*given, "tflops"} if "compute" in given else given
        assumed = " ".join(
            f"--{flag.replace('per_node', 'ranks-per-node')} {value}"
            for flag, value in defaults.items()
            if flag not in skipped
        )
        size = (
            f"{model.params / 1e9:.3g}B" if model.params >= 999e6 else f"{model.params / 1e6:.3g}M"
        )
        notes = [f"{name}: {size} parameters in {model.layers} layers."]
        if lora is not None:
            trained = model.layers * model.adapter / 1e6
            notes.append(f"LoRA of rank {lora} on all linear layers trains {trained:.3g}M.")
        if model.limits.no_tensor:
            notes.append(f"No tensor parallelism: {model.limits.no_tensor}.")
        if model.limits.no_pipeline:
            notes.append(f"No pipeline parallelism: {model.limits.no_pipeline}.")
        if assumed:
            notes.append(f"Assumed: {assumed}.")
        precision = options.precision if "precision" in given else "mixed"
        found = self._compare(model, batch, context, precision, compute, name, notes)
        return found._replace(lora=lora)

    def for_size(self, size: ModelSize) -> MeshPlan:
        """Compare the meshes for a GPT that is known only by its size."""
        options = self.options
        context = options.context or size.activations / size.with_tokens(1, 1).activations
        notes = ["Assumed: a GPT of the usual proportions; pass --model for its real ones."]
        notes += options.assumed()
        model, batch = generic(size.params, size.layers), options.batch or 1
        return self._compare(model, batch, context, options.precision, self.compute, None, notes)

    def _compare(
        self,
        model: Transformer,
        batch: int,
        context: float,
        precision: str,
        compute: float,
        name: str | None,
        notes: list[str],
    ) -> MeshPlan:
        options = self.options
        spec = self.compression
        training = Training(
            model,
            batch,
            context,
            options.backward_passes,
            4 if precision == "float32" else 2,
            OPTIMIZERS[options.optimizer],
            compute,
            spec,
            kept_bytes(spec),
        )
        assert options.memory is not None
        found = compare_meshes(training, self.cluster, options.memory, options.microbatches)
        return MeshPlan(found, training, self.cluster.per_node, name, notes)
