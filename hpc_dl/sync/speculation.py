"""Speculative reduction: send gradients during backward, and confirm them in the optimizer step.

Keras and the strategies receive gradients only in the optimizer step, and a script may change or
drop them until then. To overlap communication with backward nevertheless, they use one protocol:

1. **Send** each chunk (see ``chunks``) as soon as backward has computed it.
2. **Check**, in the step, that the gradients are the ones that were sent, and that all chunks came
   from the same backward pass.
3. **Vote**, because a change on one rank invalidates the sum on all.
4. **Send again** if the vote fails. This is why compression with residuals never sends early.

The callers differ in how they check. ``hpc_dl.keras.torch_reduction`` compares tensor versions.
``hpc_dl.strategies.allreduce`` compares values, and adds its vote to the exchange of sample counts
that it needs anyway. A TensorFlow graph (``hpc_dl.tensorflow.gradients``) passes the final
gradients, so it needs no predictor, and votes only on interrupted passes.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np

from hpc_dl.comm import Op
from hpc_dl.sync.chunks import ChunkedReduction
from hpc_dl.world import Group
from hpc_dl.world.collectives import allreduce_in_group


class SendPredictor:
    """Predicts from the last vote whether gradients can be sent during the next backward pass.

    Until a vote has shown that backward produces the final gradients on all ranks, hooks only watch
    them. A script that always changes its gradients therefore never sends anything twice.
    """

    def __init__(self) -> None:
        self._confirmed_at: int | None = None

    def record(self, is_final: bool, joins: int = 0) -> None:
        """Record whether the gradients of a step were final after backward on all ranks.

        Args:
            joins: ``Group.joins``, if ranks may call ``hvd.join()``. They miss the votes meanwhile,
                so a prediction expires when this number changes.
        """
        self._confirmed_at = joins if is_final else None

    def should_send(self, joins: int = 0) -> bool:
        """Return whether to send early. The result is the same on all ranks."""
        return self._confirmed_at == joins


def finish_speculative(step: ChunkedReduction) -> tuple[list[Any], bool]:
    """Finish a reduction that the caller can repeat.

    Returns:
        The results, and whether they include chunks of a backward pass that an error interrupted.
    """
    is_mixed, step.is_mixed = step.is_mixed, False  # No warning is needed: they are sent again.
    return step.finish(), is_mixed


def count_votes(group: Group, name: str, flags: Sequence[bool]) -> list[int]:
    """Return the number of ranks on which each flag is set. Collective: every rank must call it."""
    counts = np.array(flags, np.int32)
    allreduce_in_group(group, counts, Op.SUM, 1.0, name)
    return [int(count) for count in counts]
