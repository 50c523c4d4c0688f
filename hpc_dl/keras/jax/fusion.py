"""Tensor fusion for the training step on CPUs, as a custom XLA pass.

XLA combines independent all-reduces into one instruction, but its CPU runtime still calls Gloo once
per operand. This pass concatenates the operands, so that the instruction pays Gloo's latency once.
JAX has no interface for building such instructions, so the pass edits the text of the HLO module.
"""

import functools
import logging
import math
import re

import jax

log = logging.getLogger("hpc_dl")

#: The pass changes only programs that contain a jitted function of this name. The name is also part
#: of the key in JAX's persistent cache, which ignores custom passes. Change it whenever the pass
#: sends other messages, or a rank with a cached program would not match the others.
STEP_NAME = "hpc_dl_train_step"

_COMBINED = re.compile(
    r"^ *(?P<root>ROOT )?(?P<name>%[\w.-]+) = \((?P<shapes>[^()\n]*)\) "
    r"all-reduce\((?P<operands>[^()\n]*)\)(?P<attributes>.*)$",
    re.MULTILINE,
)
_SHAPE = re.compile(r"(?P<dtype>f32|f64)\[(?P<dimensions>[\d,]*)\](\{[\d,]*\})?")


@functools.cache
def install() -> None:
    """Register the pass. Before JAX 0.10.2, which added custom passes, nothing is fused."""
    if jax.__version_info__ >= (0, 10, 2):
        from jax.extend.xla import register_hlo_module_transformation

        register_hlo_module_transformation(_transform, name="hpc_dl_fusion", platforms="cpu")


def _transform(serialized: bytes) -> bytes | None:
    """Return an ``HloModuleProto`` with fused all-reduces, or None to leave it unchanged."""
    if STEP_NAME.encode() not in serialized:
        return None
    try:
        from jaxlib._hlo import HloModule, HloPrintOptions, hlo_module_from_text

        options = HloPrintOptions()
        options.print_large_constants = True
        text = HloModule.from_serialized_hlo_module_proto(serialized).to_string(options)
        fused = _COMBINED.sub(_fuse, text)
        if fused == text:
            return None
        return bytes(hlo_module_from_text(fused).as_serialized_hlo_module_proto())
    except (ImportError, AttributeError, RuntimeError) as error:
        # All ranks compile the same program, so they all get here.
        if jax.process_index() == 0:
            log.warning(
                "the gradients are all-reduced one by one, which is slower, because hpc_dl cannot "
                "fuse them with JAX %s: %.300s",
                jax.__version__,
                error,
            )
        return None


def _fuse(instruction: re.Match[str]) -> str:
    """Return the instructions that replace an all-reduce of several arrays of one dtype."""
    name, operands = instruction["name"], re.findall(r"%[\w.-]+", instruction["operands"])
    shapes = list(_SHAPE.finditer(instruction["shapes"]))
    dtypes = {shape["dtype"] for shape in shapes}
    if len(shapes) != len(operands) or len(dtypes) != 1:
        return instruction[0]
    (dtype,) = dtypes
    before, after, end = [], [], 0
    for i, (operand, shape) in enumerate(zip(operands, shapes, strict=True)):
        size = math.prod(int(n) for n in shape["dimensions"].split(",") if n)
        start, end = end, end + size
        # Layouts have been assigned. A bitcast keeps the order in memory, whatever the layout is.
        before.append(f"{name}.input{i} = {dtype}[{size}] bitcast({operand})")
        after += [
            f"{name}.slice{i} = {dtype}[{size}] slice({name}.reduced), slice={{[{start}:{end}]}}",
            f"{name}.output{i} = {shape[0]} bitcast({name}.slice{i})",
        ]
    inputs = ", ".join(f"{name}.input{i}" for i in range(len(operands)))
    outputs = ", ".join(f"{name}.output{i}" for i in range(len(operands)))
    lines = [
        *before,
        f"{name}.flat = {dtype}[{end}] concatenate({inputs}), dimensions={{0}}",
        f"{name}.reduced = {dtype}[{end}] all-reduce({name}.flat){instruction['attributes']}",
        *after,
        f"{instruction['root'] or ''}{name} = ({instruction['shapes']}) tuple({outputs})",
    ]
    return "\n".join(lines)
