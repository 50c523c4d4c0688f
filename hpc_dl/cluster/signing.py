"""The job's key, and the signatures of the pickles that its processes exchange.

Only `loads` unpickles what another process has sent; ruff rejects the other ways.
"""

import hmac
import io
import os
import pickle
import secrets
from collections.abc import Callable
from typing import Any, NamedTuple

from hpc_dl.cluster.launcher_env import (
    EXPECTED_SIZE,
    LAUNCH_SECRET,
    LOCAL_ROSTER,
    ROSTER_SECRET,
    SUPERVISOR_SECRET,
    find_place,
    is_one_mpirun,
    is_one_step,
)
from hpc_dl.errors import HpcDlError, LaunchError

#: The length of a key, and of a signature.
KEY_BYTES = 32


class _Adopted(NamedTuple):
    key: bytes
    size: int


_adopted: _Adopted | None = None


def signature(key: bytes, purpose: str, data: bytes | memoryview = b"") -> bytes:
    """Return an HMAC-SHA256 that is valid only for ``purpose``. It can serve as a derived key."""
    digest = hmac.new(key, f"{purpose}\0".encode(), "sha256")
    digest.update(data)
    return digest.digest()


def drawn_key(size: int) -> bytes:
    """Return the key that a launcher has drawn for a world of ``size`` ranks, or empty bytes.

    A key counts only if all ranks of that world must have inherited it. Those that a script starts
    over ssh would lack it, and those of another ``hpc-dl launch`` would have their own. Each rank
    decides this from its own environment, so no peer can talk it out of using the key.
    """
    text = None
    if LOCAL_ROSTER not in os.environ:  # A fault-tolerant job has no fixed size.
        text = os.environ.get(ROSTER_SECRET)
    if not text and os.environ.get(EXPECTED_SIZE) == str(size):
        text = os.environ.get(LAUNCH_SECRET)
    if not text and (is_one_step(size) or is_one_mpirun(size)):
        text = os.environ.get(SUPERVISOR_SECRET)
    return signature(os.fsencode(text), "job") if text else b""


def job_key(size: int | None = None) -> bytes:
    """Return the key of a world of this process, or empty bytes if it has none.

    Args:
        size: The number of ranks in that world. By default, it is the world that has last adopted
            a key, or else that of the launcher.
    """
    if _adopted is not None and size in (None, _adopted.size):
        return _adopted.key
    return drawn_key(size or _launched_size())


def _launched_size() -> int:
    return find_place().size or int(os.environ.get(EXPECTED_SIZE, 0))


def adopt_key(key: bytes, size: int) -> None:
    """Make ``key`` the job's key, once all of its ``size`` ranks have it. It may be empty."""
    global _adopted
    _adopted = _Adopted(key, size)


def keep_key() -> None:
    """Adopt the launcher's key if none was adopted, so that a script may change its environment."""
    if _adopted is None:
        adopt_key(job_key(), _launched_size())


def broadcast_key(rank: int, size: int, broadcast: Callable[[memoryview], object]) -> None:
    """Adopt rank 0's key, which it draws if it has none, through an in-place broadcast over MPI.

    Raises:
        LaunchError: Launchers have given this rank and rank 0 different keys.
    """
    given = drawn_key(size)
    row = bytearray([bool(given), *(given or job_key(size) or secrets.token_bytes(KEY_BYTES))])
    broadcast(memoryview(row))
    if row[0] and given and row[1:] != given:
        raise LaunchError(
            f"rank {rank} and rank 0 have inherited the keys of different jobs; unset "
            f"{LAUNCH_SECRET} and {SUPERVISOR_SECRET}, so that MPI broadcasts a key"
        )
    adopt_key(bytes(row[1:]), size)


def dumps(
    value: object, dump: Callable[[Any, Any], object] = pickle.dump, key: bytes | None = None
) -> memoryview:
    """Pickle a value with ``dump(value, file)``, and sign it with ``key`` or the job's key."""
    file = io.BytesIO()
    dump(value, file)
    if key is None:
        key = job_key()
    if key:
        file.write(signature(key, "pickle", file.getbuffer()))
    return file.getbuffer()


def loads(
    data: bytes | memoryview,
    load: Callable[[memoryview], Any] = pickle.loads,  # noqa: TID251
    key: bytes | None = None,
) -> Any:
    """Verify a result of `dumps`, and only then unpickle it with ``load``.

    Raises:
        HpcDlError: There is a key, and the data is not signed with it.
    """
    data = memoryview(data)
    if key is None:
        key = job_key()
    if key:
        given = data[-KEY_BYTES:]
        data = data[:-KEY_BYTES]
        if not hmac.compare_digest(given, signature(key, "pickle", data)):
            raise HpcDlError(
                "an object from another process is not signed with this job's key, so it was not "
                "unpickled: it is corrupt, or comes from another job. Start the job again; if this "
                "recurs, give all ranks the same variables and key file. If the nodes do not share "
                "a home, name that file in HPC_DL_SECRET_FILE, or set it to none for no key"
            )
    return load(data)
