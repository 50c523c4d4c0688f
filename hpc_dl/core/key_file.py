"""Find the key of a job whose launcher draws none, in the private file that a variable names."""

import functools
import logging
import os
import shlex
import stat

from hpc_dl.core.launcher_env import is_one_step
from hpc_dl.core.signing import job_key, signature
from hpc_dl.errors import OptionError

log = logging.getLogger("hpc_dl.comm")
#: Names the file. A site's module may set it for all users, so the file need not exist.
SECRET_FILE = "HPC_DL_SECRET_FILE"
#: The remedy if the ranks of one job have different keys.
SAME_KEY = (
    f"start all ranks with the same environment, and the same key file in {SECRET_FILE} or none"
)
_MIN_BYTES = 16
_MAX_BYTES = 4096


def find_key(size: int) -> bytes:
    """Return the job's key, or else one that is derived from the key file, or else empty bytes.

    Args:
        size: The number of ranks of the whole job.

    Raises:
        OptionError: The file is not private, cannot be read, or is too short.
    """
    if key := job_key(size):
        return key
    secret = _read(_path()) if _path() else b""
    if not secret:
        return b""
    # A script may also run one srun for each node, or connect the torchrun agents of several jobs.
    # Such ranks have different IDs, and must still derive the same key.
    names = ("SLURM_JOB_ID", "SLURM_STEP_ID") if is_one_step(size) else ()
    return signature(secret, f"job {'.'.join(os.environ.get(name, '') for name in names)}")


def warn_if_missing() -> None:
    """Warn if a key file is named. Call it on rank 0 of a job in which no rank has found a key."""
    if path := _path():
        _warn_once(path)


@functools.cache
def _warn_once(path: str) -> None:
    log.warning(
        "%s names %s, which no rank has found, so this job runs without a key; %s",
        *(SECRET_FILE, path, _how_to_create(path)),
    )


def _path() -> str:
    return os.path.expanduser(os.environ.get(SECRET_FILE, ""))


def _how_to_create(path: str) -> str:
    return f"create it with `(umask 077; head -c 32 /dev/urandom >{shlex.quote(path)})`"


def _read(path: str) -> bytes:
    """Return the secret in a key file, or empty bytes if there is no such file."""
    try:
        # Opening a named pipe would otherwise block.
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
            found = os.fstat(file.fileno())
            secret = file.read(_MAX_BYTES) if stat.S_ISREG(found.st_mode) else b""
    except (FileNotFoundError, NotADirectoryError):
        return b""
    except OSError as error:
        raise OptionError(
            f"{SECRET_FILE} names {path}, which cannot be read ({error.strerror}); name a private "
            "file of your own, or unset the variable to run without a key"
        ) from None
    if not stat.S_ISREG(found.st_mode):
        problem = "is not a regular file"
    elif found.st_uid not in (os.geteuid(), 0):
        problem = "belongs to another user"
    elif found.st_mode & 0o077:
        problem = f"other users can access (mode {stat.S_IMODE(found.st_mode):o}, not 600)"
    elif len(secret) < _MIN_BYTES:
        problem = f"has fewer than {_MIN_BYTES} bytes"
    else:
        return secret
    raise OptionError(
        f"{SECRET_FILE} names {path}, which {problem}. Name another path or remove this file, and "
        f"{_how_to_create(path)}"
    )
