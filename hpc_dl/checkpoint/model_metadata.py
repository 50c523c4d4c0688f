"""What a run knows of its model besides the weights, for the header of an exported file."""

import json
from collections.abc import Sequence
from pathlib import Path

from hpc_dl.core.files import replace_file
from hpc_dl.errors import CheckpointError

#: In the folder of a run: a JSON list with the name of each class, by its label.
CLASSES = "classes.json"


def write_classes(run: Path, names: Sequence[str]) -> None:
    """Write the class names into the folder of a run.

    Raises:
        CheckpointError: it cannot be written.
    """
    text = json.dumps(list(names), indent=0, ensure_ascii=False)
    try:  # Bytes of a folder's name that are not UTF-8 become escapes of JSON.
        replace_file(run / CLASSES, [text.encode(errors="backslashreplace"), b"\n"])
    except OSError as error:
        raise CheckpointError(
            f"{run / CLASSES} cannot be written ({error.strerror}); free space, or give another "
            "--run-dir"
        ) from error


def model_metadata(checkpoints: Path) -> dict[str, str]:
    """Return texts for the header of a safetensors file: ``classes``, a JSON list, if it is known.

    Args:
        checkpoints: the folder of that name in the folder of a run.

    Raises:
        CheckpointError: the file of the class names is damaged.
    """
    folder = checkpoints.resolve()
    path = folder.parent / CLASSES
    if folder.name != "checkpoints" or not path.exists():
        return {}
    try:
        return {"classes": json.dumps(json.loads(path.read_bytes()))}
    except (OSError, ValueError) as error:
        raise CheckpointError(f"{path} cannot be read ({error}); repair or remove it") from error
