"""Find the key of a job whose launcher draws none, in a private file that is made on first use."""

import os
import secrets
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from hpc_dl.cluster.launcher_env import is_one_step
from hpc_dl.cluster.signing import KEY_BYTES, job_key, signature
from hpc_dl.errors import LaunchError, OptionError

#: Names the file. With the value ``none``, the job runs without a key.
SECRET_FILE = "HPC_DL_SECRET_FILE"
_DEFAULT = "~/.hpc_dl_key"
_REMEDIES = (
    f"set {SECRET_FILE} to a private file that is the same on all nodes, or, if you trust everyone "
    f"on the network, set {SECRET_FILE}=none to run without a key"
)
#: The remedy if the ranks of one job have different keys.
SAME_KEY = (
    "start all ranks with the same environment and key file. If the nodes do not share a writable "
    f"home for {_DEFAULT}, {_REMEDIES}"
)
_MIN_BYTES = 16
_MAX_BYTES = 4096


def find_key(size: int) -> bytes:
    """Return the job's key, or else one that is derived from the key file.

    The key is empty only for a single rank, or if the user has opted out.

    Args:
        size: The number of ranks of the whole job.

    Raises:
        OptionError: The file cannot be created or read, is not private, or is too short.
    """
    scope = key_file_scope(size)
    path = os.environ.get(SECRET_FILE) or _DEFAULT
    if not scope or path == "none":
        return job_key(size)
    return signature(_read(os.path.expanduser(path)), scope)


def key_file_scope(size: int) -> str:
    """Return the name under which a job derives its key from the file, or "" if it needs none."""
    if size == 1 or job_key(size):
        return ""
    # A script may also run one srun for each node, or connect the torchrun agents of several jobs.
    # Such ranks have different IDs, and must still derive the same key.
    names = ("SLURM_JOB_ID", "SLURM_STEP_ID") if is_one_step(size) else ()
    return f"job {'.'.join(os.environ.get(name, '') for name in names)}"


@contextmanager
def key_to_compare(size: int) -> Iterator[bytes]:
    """Yield the result of `find_key` to a block that raises ``LaunchError`` if the ranks' differ.

    A rank that cannot use its file takes part with a random key, so that the others fail instead
    of waiting for it. It then raises its own error.
    """
    try:
        key = find_key(size)
    except OptionError:
        with suppress(LaunchError):
            yield secrets.token_bytes(KEY_BYTES)
        raise
    yield key


def _create(path: str) -> None:
    """Create a key file. Of several ranks, one wins, and none sees a partial file."""
    temporary = f"{path}.{secrets.token_hex(8)}"
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with open(descriptor, "wb") as file:
            file.write(secrets.token_bytes(KEY_BYTES))
            file.flush()
            os.fsync(descriptor)
        with suppress(FileExistsError):
            os.link(temporary, path)
    finally:
        os.unlink(temporary)


def _read(path: str) -> bytes:
    """Return the secret in a key file, which is created if necessary."""
    try:
        if not os.path.lexists(path):
            _create(path)
        # Opening a named pipe would otherwise block.
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
            found = os.fstat(file.fileno())
            secret = file.read(_MAX_BYTES) if stat.S_ISREG(found.st_mode) else b""
    except OSError as error:
        raise OptionError(
            f"the key file {path} cannot be created or read ({error.strerror}); {_REMEDIES}"
        ) from None
    if not stat.S_ISREG(found.st_mode):
        problem = "is not a regular file"
    elif found.st_uid not in (os.geteuid(), 0):
        problem = "belongs to another user"
    elif found.st_mode & 0o077:
        problem = f"is open to other users (mode {stat.S_IMODE(found.st_mode):o}, not 600)"
    elif len(secret) < _MIN_BYTES:
        problem = f"has fewer than {_MIN_BYTES} bytes"
    else:
        return secret
    raise OptionError(
        f"the key file {path} {problem}. Remove it, so that a new one is created. Otherwise, "
        f"{_REMEDIES}"
    )
