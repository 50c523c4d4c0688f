"""Model metadata, such as class names, for the header of an exported safetensors file."""

import json
from collections.abc import Sequence
from pathlib import Path

from hpc_dl.core.files import replace_file
from hpc_dl.errors import CheckpointError

#: A file in the run directory: a JSON list of class names, indexed by label.
CLASSES = "classes.json"


def write_classes(run: Path, names: Sequence[str]) -> None:
    """Write the class names to the run directory.

    Raises:
        CheckpointError: It cannot be written.
    """
    text = json.dumps(list(names), indent=0, ensure_ascii=False)
    try:  # Bytes of a directory name that are not UTF-8 become JSON escapes.
        replace_file(run / CLASSES, [text.encode(errors="backslashreplace"), b"\n"])
    except OSError as error:
        raise CheckpointError(
            f"{run / CLASSES} cannot be written ({error.strerror}); free some space, or pass "
            "another --run-dir"
        ) from error


def model_metadata(checkpoints: Path) -> dict[str, str]:
    """Return safetensors metadata: ``classes`` as a JSON list, if the run recorded them.

    Args:
        checkpoints: The ``checkpoints`` directory of a run.

    Raises:
        CheckpointError: The file of class names is corrupt.
    """
    folder = checkpoints.resolve()
    path = folder.parent / CLASSES
    if folder.name != "checkpoints" or not path.exists():
        return {}
    try:
        return {"classes": json.dumps(json.loads(path.read_bytes()))}
    except (OSError, ValueError) as error:
        raise CheckpointError(f"{path} cannot be read ({error}); repair or remove it") from error
