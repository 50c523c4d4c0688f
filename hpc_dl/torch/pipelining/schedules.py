"""Pipeline schedules: torch's for training, and a deadlock-free order for forward-only passes."""

import enum
from collections.abc import Sequence
from typing import Any, NamedTuple

from hpc_dl.core.text import plural
from hpc_dl.errors import OptionError


class ScheduleSpec(NamedTuple):
    """A schedule of ``torch.distributed.pipelining``."""

    name: str
    torch_class: str
    stages_per_rank: int | None = 1
    """The required number of stages per rank; None allows any number."""
    in_v: bool = False
    """Whether the second half of the stages is placed on the ranks in reverse order."""

    @property
    def splits_backward(self) -> bool:
        """Whether the weight gradients are computed after, and apart from, the input gradients."""
        return "ZeroBubble" in self.torch_class

    def stages_of(self, rank: int, ranks: int, stages: int) -> list[int]:
        """Return the numbers of the stages on a rank of the pipeline."""
        return [stage for stage in range(stages) if self.rank_of(stage, ranks) == rank]

    def rank_of(self, stage: int, ranks: int) -> int:
        """Return the rank within the pipeline that owns a stage."""
        return 2 * ranks - 1 - stage if self.in_v and stage >= ranks else stage % ranks

    def make(self, stages: Sequence[Any], microbatches: int, loss: Any) -> Any:
        """Create torch's schedule for the stages on this rank.

        Raises:
            OptionError: the schedule does not support this number of micro-batches.
        """
        from torch.distributed import pipelining

        kind = getattr(pipelining, self.torch_class)
        several = self.stages_per_rank != 1
        try:
            return kind(
                list(stages) if several else stages[0],
                microbatches,
                loss_fn=loss,
                scale_grads=False,
            )
        except ValueError as error:
            raise OptionError(
                f"schedule={self.name!r} with microbatches={microbatches}: {error} Change "
                "microbatches=, or use schedule='gpipe', which allows any number"
            ) from None


SCHEDULES = {
    schedule.name: schedule
    for schedule in (
        ScheduleSpec("gpipe", "ScheduleGPipe"),
        ScheduleSpec("1f1b", "Schedule1F1B"),
        ScheduleSpec("interleaved", "ScheduleInterleaved1F1B", None),
        ScheduleSpec("zero-bubble", "ScheduleInterleavedZeroBubble", None),
        ScheduleSpec("zbv", "ScheduleZBVZeroBubble", 2, in_v=True),
    )
}


def find_schedule(name: str) -> ScheduleSpec:
    """Return a schedule by name.

    Raises:
        OptionError: the name is unknown.
    """
    if name.lower() not in SCHEDULES:
        raise OptionError.unknown("value for schedule", name, SCHEDULES)
    return SCHEDULES[name.lower()]


def check_stages(schedule: ScheduleSpec, stages: int, ranks: int) -> None:
    """Raise ``OptionError`` if a schedule does not support these numbers of stages and ranks."""
    per_rank = schedule.stages_per_rank
    if stages != ranks * (per_rank or max(1, stages // ranks)):
        needed = f"{per_rank} on each" if per_rank else "equally many on each"
        raise OptionError(
            f"{stages} stages on the {plural(ranks, 'rank')} of a pipeline: "
            f"schedule={schedule.name!r} needs {needed}. Change split=, or hvd.mesh(pipeline=...)"
        )


class Action(enum.Enum):
    """An action in a forward-only pass, on one stage's output for one micro-batch."""

    COMPUTE = enum.auto()
    SEND = enum.auto()
    RECEIVE = enum.auto()


def forward_order(
    owners: Sequence[int], microbatches: int, rank: int
) -> list[tuple[Action, int, int]]:
    """Return the actions of one rank in order, each with its stage and micro-batch.

    NCCL runs the sends and receives between two ranks on one stream, and a large send blocks that
    stream until the peer reaches the matching receive. So all transfers of a pass are put in one
    global order, and every rank issues its own in that order.

    Time is divided into ticks. In each, a rank computes at most one micro-batch of one stage, and
    then the outputs of that tick are transferred.

    Args:
        owners: the rank of each stage.

    >>> [(action.name, stage) for action, stage, _ in forward_order([0, 1, 0], 1, rank=1)]
    [('RECEIVE', 0), ('COMPUTE', 1), ('SEND', 1)]
    """
    busy_until = dict.fromkeys(owners, 0)
    ticks = [0] * microbatches
    timed: list[tuple[tuple[int, ...], tuple[Action, int, int]]] = []
    for stage, owner in enumerate(owners):
        successor = owners[stage + 1] if stage + 1 < len(owners) else owner
        for number in range(microbatches):
            tick = ticks[number] = busy_until[owner] = max(ticks[number], busy_until[owner]) + 1
            if rank == owner:
                timed.append(((tick, 0), (Action.COMPUTE, stage, number)))
            if owner != successor and rank in (owner, successor):
                action = Action.SEND if rank == owner else Action.RECEIVE
                # Even stages send first, so that the transfers of a tick do not form a chain.
                timed.append(((tick, 1 + stage % 2, stage), (action, stage, number)))
    return [step for _, step in sorted(timed, key=lambda entry: entry[0])]
