"""Read a rank's collectives from torch's flight recorder and from hpc_dl's communicators.

The flight recorder's dump functions are private to torch. They exist for NCCL in all supported
versions, and for Gloo in recent ones; without them, only the stacks show who is waiting.
"""

import json
import sys
from collections.abc import Callable, Iterator
from functools import partial
from itertools import groupby
from typing import Any, NamedTuple

from hpc_dl.health.instrumentation import observed

_DUMPS = ("_dump_nccl_trace_json", "_dump_fr_trace_json")
#: The NCCL backends of torch 2.16, for each of which a hook feeds a recorder of its own.
_HOOKED_BACKENDS = ("nccl2", "nccl-lazy")
#: A diagnosis names this many messages of a batch, and its last.
_MAX_MESSAGES = 7


class PendingCall(NamedTuple):
    """A collective that has not completed."""

    name: str
    """Its name and sequence number, such as ``all_reduce #812``."""
    arguments: str = ""
    """What must be equal on all ranks, such as the number of elements."""
    gpu_state: str = ""
    """With NCCL before torch 2.16, ``started`` once the GPU has been seen to reach the call, and
    else ``scheduled``."""


def _dumps() -> Iterator[tuple[Any, dict[str, Any]]]:
    # The first dump fixes the recorder's size, which a script may set until it creates a group.
    world = getattr(sys.modules.get("torch.distributed.distributed_c10d"), "_world", None)
    if not (getattr(world, "pg_map", None) or observed.collectives):
        return
    module = sys.modules.get("torch._C._distributed_c10d")
    for name in _DUMPS:
        if (dump := getattr(module, name, None)) is not None:
            yield dump, json.loads(dump(False, False))
    if module is not None and hasattr(world, "pg_flight_recorder_hooks"):
        for backend in _HOOKED_BACKENDS:
            dump = partial(module._dump_fr_trace_json, backend=backend)
            yield dump, json.loads(dump(False, False))


def count() -> int:
    """Return a number that changes when a collective starts or completes. Touches no device."""
    total = sum(
        int(group["last_enqueued_collective"]) + int(group["last_completed_collective"])
        for _, trace in _dumps()
        for group in trace.get("pg_status", {}).values()
    )
    return total + observed.collectives


def is_in_flight(is_blocked: bool) -> bool:
    """Return whether one of torch's collectives has not completed.

    Args:
        is_blocked: Whether the script stands still, so that there is time to read the entries. The
            counters alone can miss a call: messages and collectives are numbered separately, so
            all-reduce #7 looks complete after send #7.
    """
    return any(
        _is_behind(trace) or (is_blocked and _oldest_pending(dump, trace) is not None)
        for dump, trace in _dumps()
    )


def _is_behind(trace: dict[str, Any]) -> bool:
    groups = trace.get("pg_status", {}).values()
    return any(g["last_enqueued_collective"] != g["last_completed_collective"] for g in groups)


def own_call() -> PendingCall | None:
    """Return the collective that one of hpc_dl's communicators is in."""
    current = observed.current_collective
    found = current() if current is not None else None
    return None if found is None else PendingCall(*found)


def pending_call() -> PendingCall | None:
    """Return the oldest collective that has not completed.

    This takes tens of milliseconds and queries CUDA events, so it is only used for a diagnosis.
    """
    calls = (_oldest_pending(dump, trace) for dump, trace in _dumps())
    return next(filter(None, calls), None) or own_call()


def _oldest_pending(
    dump: Callable[[bool, bool], bytes], trace: dict[str, Any]
) -> PendingCall | None:
    def is_pending(entry: dict[str, Any]) -> bool:
        return not entry.get("retired") and entry.get("state") != "completed"

    is_old_nccl = getattr(dump, "__name__", "") == _DUMPS[0]
    if not is_old_nccl and not _is_behind(trace):  # Only that backend's counters are ambiguous.
        return None
    pending = list(filter(is_pending, json.loads(dump(True, True)).get("entries", ())))
    if not pending:
        return None  # This is the usual case, and listing only the active entries is cheap.
    if not is_old_nccl:
        # Each message has a number of its own, so a batch is all that a group has pending in a row.
        _, batch_of_oldest = next(groupby(pending, lambda x: (x.get("pg_id"), x.get("is_p2p"))))
        entries = list(batch_of_oldest)
        return _describe_batch(entries if entries[0].get("is_p2p") else entries[:1])
    # torch never retires the parts of a batch, such as its sends, but only an entry that follows
    # them with the same sequence numbers.
    batches: dict[tuple[int, ...], list[dict[str, Any]]] = {}
    for entry in json.loads(dump(True, False)).get("entries", ()):
        key = tuple(entry.get(name) for name in ("pg_id", "collective_seq_id", "p2p_seq_id"))
        batches.setdefault(key, []).append(entry)
    for batch in batches.values():
        if is_pending(batch[-1]):
            return _describe_batch(batch)._replace(gpu_state=batch[-1].get("state", ""))
    return None


def _describe_batch(batch: list[dict[str, Any]]) -> PendingCall:
    messages = [_describe(entry).name for entry in batch if entry.get("is_p2p")]
    if not messages:
        return _describe(batch[-1])
    earlier = [name.partition(" #")[0] for name in messages[:-1]]
    return PendingCall(", ".join([*earlier[:_MAX_MESSAGES], messages[-1]]))


def _describe(entry: dict[str, Any]) -> PendingCall:
    name = entry["profiling_name"].partition(":")[2] or entry["profiling_name"]
    number = entry.get("p2p_seq_id" if entry.get("is_p2p") else "collective_seq_id")
    # The inputs of the other collectives may differ between ranks.
    is_uniform = "reduce" in name or name == "broadcast"
    inputs = zip(entry.get("input_sizes", ()), entry.get("input_dtypes", ()), strict=False)
    shapes = [f"{dtype}{sizes}" for sizes, dtype in inputs if is_uniform]
    return PendingCall(f"{name} #{number}", ", ".join(shapes[:3]))
