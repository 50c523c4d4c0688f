"""Advisory locks on files that processes on several nodes use."""

import errno
import fcntl
import os
import struct
import sys

#: Linux's F_OFD_SETLK and F_OFD_SETLKW, which Pythons built against an old glibc do not name.
_SET = 37
_SET_AND_WAIT = 38


def lock_file(descriptor: int, wait: bool) -> None:
    """Lock a file that is open for writing, until all copies of the descriptor are closed.

    On GPFS, ``flock`` excludes only the processes of one node, whereas ``fcntl`` locks hold across
    the cluster. Those of an open file description otherwise behave like ``flock``. Some mounts,
    such as Lustre with ``localflock``, keep both kinds local, so no file may be deleted merely
    because this call has succeeded.

    Raises:
        BlockingIOError: Another process holds the lock, and ``wait`` is false.
        OSError: It has failed; with an error in ``NO_LOCKS``, the file system has no locks.
    """
    if sys.platform == "linux":
        whole_file = struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)
        try:
            command = _SET_AND_WAIT if wait else _SET
            fcntl.fcntl(descriptor, command, whole_file)
            return
        except PermissionError as error:  # POSIX allows EACCES for a lock that is held.
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN)) from error
        except OSError as error:
            if error.errno != errno.EINVAL:  # The kernel or the sandbox lacks such locks.
                raise
    if wait:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
    else:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
