"""Reduce a nested state to a short fingerprint for each value."""

import json
import re
from collections.abc import Iterator, Mapping

import numpy as np
import xxhash

from hpc_dl.checkpoint.format.tensors import bytes_of
from hpc_dl.checkpoint.format.tree import VALUES, flatten
from hpc_dl.checkpoint.rehearsal.records import Fingerprint
from hpc_dl.checkpoint.snapshot import host_array
from hpc_dl.errors import CheckpointError

#: A longer list, such as a replay buffer, gets one fingerprint.
_LONGEST_LIST = 1000
_SAMPLES = 4
#: The trainers' notes on how to resume, which differ between a first start and a resumed one.
_BOOKKEEPING = re.compile(
    r".*/fit/(?!callbacks$)[^/]*|of rank/trainer/(loaders|metrics)"
    r"|trainer/(attributes|lightning/(loops|hyper_parameters|callbacks/(ModelCheckpoint|Timer).*))"
    # The bundled jobs derive these from Keras' running means, which round differently on resuming.
    r"|run/losses|of rank/sums"
)


def leaves(state: object, path: str = "") -> Iterator[tuple[str, object]]:
    """Yield the values of a nested state with their paths."""
    if _BOOKKEEPING.fullmatch(path):
        return
    if type(state) is list and "/fit/callbacks/" in path:
        # A Keras callback's attributes are saved as (name, (kind, content)).
        state = {name: x[1] if np.isscalar(x[1]) else x for name, x in state}
    if type(state) is list and len(state) <= _LONGEST_LIST and not all(map(np.isscalar, state)):
        state = dict(enumerate(state))
    if isinstance(state, Mapping):
        for key, value in state.items():
            yield from leaves(value, path if key == VALUES else f"{path}/{key}".removeprefix("/"))
    else:
        yield path, state.to_local() if hasattr(state, "to_local") else state


def fingerprint(value: object) -> Fingerprint:
    """Return the fingerprint of a value. Tensors on a GPU are copied to the host one by one."""
    try:
        flat = flatten(value)
    except CheckpointError:  # Other libraries' states may hold any object.
        return Fingerprint(type(value).__name__)
    text = json.dumps(flat.structure)
    digest = xxhash.xxh3_64(text.encode())
    if not flat.tensors:
        return Fingerprint(text if len(text) <= 40 else f"#{digest.hexdigest()}")
    for tensor in flat.tensors.values():
        array = host_array(tensor).reshape(-1)
        digest.update(bytes_of(array))
    sample = array[:: array.size // _SAMPLES + 1].real
    numbers = [] if array.dtype.kind in "SU" else sample.astype(float).tolist()
    return Fingerprint(f"#{digest.hexdigest()}", numbers)
