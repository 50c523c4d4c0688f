"""Horovod's elastic API for TensorFlow, available as ``hvd.elastic``.

The state classes for Keras models come from ``hpc_dl.keras`` and import Keras on first use.
"""

import importlib
from collections.abc import Sequence
from typing import Any

import numpy as np

from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.sync.parameters import up_to_date
from hpc_dl.tensorflow.functions import broadcast_variables
from hpc_dl.world.elastic import HostsUpdatedInterrupt, ObjectState, State, run

__all__ = [
    "HostsUpdatedInterrupt",
    "ObjectState",
    "State",
    "TensorFlowKerasState",  # noqa: F822  (see ``__getattr__``)
    "TensorFlowState",
    "run",
]


def __getattr__(name: str) -> Any:
    if name == "TensorFlowKerasState":
        return importlib.import_module("hpc_dl.keras.elastic").TensorFlowKerasState
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


class TensorFlowState(ObjectState):
    """The state of a TensorFlow training run, which ``run`` synchronizes across the ranks.

    Args:
        variables: All variables that training changes, including the optimizer's, in the same order
            on all ranks.
        session: Must be None; TensorFlow 1 is not supported.
        **kwargs: Plain values, such as the step number. They become attributes.

    Raises:
        OptionError: No variables were given.
        UnsupportedError: A session was given.
    """

    def __init__(self, variables: Sequence[Any] | None = None, session: Any = None, **kwargs: Any):
        if session is not None:
            raise UnsupportedError(
                "session belongs to TensorFlow 1, which is not supported; remove the argument"
            )
        if not variables:
            raise OptionError(
                "TensorFlowState needs the variables, because TensorFlow 2 has no global list of "
                "them. Pass variables=[*model.variables, *optimizer.variables]"
            )
        super().__init__(**kwargs)
        self.variables = list(variables)
        self._saved_variables = self._copy_variables()

    def save(self) -> None:
        self._saved_variables = self._copy_variables()
        super().save()

    def restore(self) -> None:
        for variable, value in zip(self.variables, self._saved_variables, strict=True):
            up_to_date(variable).assign(value.copy())
        super().restore()

    def sync(self) -> None:
        broadcast_variables(self.variables, root_rank=0)
        self._saved_variables = self._copy_variables()
        super().sync()

    def _copy_variables(self) -> list[Any]:
        return [np.array(up_to_date(variable).numpy()) for variable in self.variables]
