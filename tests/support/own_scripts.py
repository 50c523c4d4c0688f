"""The scripts in ``examples/scripts``, which know nothing of their launcher."""

from collections.abc import Iterable
from pathlib import Path

from in_turn import Script

FOLDER = Path(__file__).parents[2] / "examples" / "scripts"
#: They can run in turn on the same ranks; only TensorFlow's has to be the first.
PYTORCH = ("horovod", "ddp", "fsdp2", "lightning", "transformers", "accelerate")
OTHERS = ("jax", "tf_distribute")


def words(name: str, nodes: int = 1) -> list[object]:
    """Return the command line of a script for two ranks on so many nodes."""
    layout = ("--devices", 2 // nodes, "--num-nodes", nodes)
    return [FOLDER / f"train_{name}.py", *(layout if name == "lightning" else ())]


def scripts(names: Iterable[str], folder: Path, nodes: int = 1) -> dict[str, Script]:
    """Return scripts that run in a folder, for `in_turn`."""
    return {name: Script(folder, words(name, nodes)) for name in names}


def check(output: str) -> None:
    """Check that the two ranks of a script have trained together."""
    assert "FAILED" not in output, output
    assert " of 2: loss " in output, output
    assert " of 1: loss " not in output, output
