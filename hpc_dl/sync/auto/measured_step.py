"""What a run has measured of its steps, to predict those on other numbers of ranks."""

import json
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.core.arrays import Parameter, type_named
from hpc_dl.errors import DataError
from hpc_dl.sync.auto.links import Links

#: The file in the folder of a run.
FILE = "measured_step.json"


class MeasuredStep(NamedTuple):
    """The steps of a run whose ranks all-reduce gradients; times are those of the slowest rank."""

    ranks: int
    per_node: int
    step: float
    """Seconds of a step."""
    compute: float
    """Seconds of it without waiting for other ranks."""
    backward: float
    """Seconds from the first gradient of a step to the last."""
    parameters: tuple[Parameter, ...]
    """The gradients, in the order in which they become ready."""
    memory: int
    """Most bytes that a rank has used so far: of its GPU, else of the host."""
    spare_core: bool
    links: Links

    def write(self, folder: Path) -> None:
        """Write it into the folder of the run."""
        values = self._asdict()
        values["parameters"] = [[p.name, p.shape, str(p.dtype)] for p in self.parameters]
        values["links"] = self.links._asdict()
        new = folder / f".{FILE}"
        new.write_text(json.dumps(values) + "\n")
        new.replace(folder / FILE)

    @classmethod
    def read(cls, path: Path) -> "MeasuredStep":
        """Read such a file.

        Raises:
            DataError: it is damaged, or of another version.
        """
        try:
            values: dict[str, Any] = json.loads(path.read_text())
            parameters = tuple(
                Parameter(name, tuple(shape), np.dtype(type_named(dtype)))
                for name, shape, dtype in values.pop("parameters")
            )
            return cls(parameters=parameters, links=Links(**values.pop("links")), **values)
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise DataError(f"{path} cannot be read: {error}") from error
