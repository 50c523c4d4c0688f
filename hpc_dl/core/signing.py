"""The job's key, and the signatures of the pickles that its processes exchange.

Only `loads` unpickles what another process has sent; ruff rejects the other ways.
"""

import hmac
import io
import os
import pickle
import secrets
from collections.abc import Callable
from typing import Any

from hpc_dl.core.launcher_env import LAUNCH_SECRET, ROSTER_SECRET
from hpc_dl.errors import HpcDlError, LaunchError

#: The length of a key, and of a signature.
KEY_BYTES = 32
_adopted = b""


def signature(key: bytes, purpose: str, data: bytes | memoryview = b"") -> bytes:
    """Return an HMAC-SHA256 that is valid only for ``purpose``. It can serve as a derived key."""
    digest = hmac.new(key, f"{purpose}\0".encode(), "sha256")
    digest.update(data)
    return digest.digest()


def _launcher_key() -> bytes:
    """Return the key that the launcher has put in the environment, or empty bytes."""
    text = os.environ.get(ROSTER_SECRET) or os.environ.get(LAUNCH_SECRET)
    return signature(os.fsencode(text), "job") if text else b""


def job_key() -> bytes:
    """Return the key of this process's job, or empty bytes if it has none."""
    return _adopted or _launcher_key()


def adopt_key(key: bytes) -> None:
    """Make ``key`` the job's key, once all of its ranks have it."""
    global _adopted
    _adopted = key


def broadcast_key(rank: int, broadcast: Callable[[memoryview], object]) -> None:
    """Adopt rank 0's key, which it draws if it has none, through an in-place broadcast over MPI.

    Raises:
        LaunchError: Launchers have given this rank and rank 0 different keys.
    """
    is_given = bool(_launcher_key())
    own = job_key() or secrets.token_bytes(KEY_BYTES)
    row = bytearray([is_given, *own])
    broadcast(memoryview(row))
    if row[0] and is_given and row[1:] != own:
        raise LaunchError(
            f"rank {rank} and rank 0 have different values of {LAUNCH_SECRET}; give all ranks the "
            "same one, or unset it, so that MPI broadcasts a key"
        )
    adopt_key(bytes(row[1:]))


def dumps(
    value: object, dump: Callable[[Any, Any], object] = pickle.dump, key: bytes | None = None
) -> memoryview:
    """Pickle a value with ``dump(value, file)``, and sign it with ``key`` or the job's key."""
    file = io.BytesIO()
    dump(value, file)
    if key := key or job_key():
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
    if key := key or job_key():
        given = data[-KEY_BYTES:]
        data = data[:-KEY_BYTES]
        if not hmac.compare_digest(given, signature(key, "pickle", data)):
            raise HpcDlError(
                "an object from another process is not signed with this job's key, so it was not "
                "unpickled: it is corrupt, or comes from another job. Start the job again; if this "
                f"recurs, check that all ranks get the same {LAUNCH_SECRET}"
            )
    return load(data)
