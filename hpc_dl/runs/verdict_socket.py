"""Tell a job's launcher that the monitor has ended the job, without writing a file.

The run directory has the same record, unless its disk is full or has failed. An abstract Unix
socket needs no file system, and reaches the launcher from any process on its machine.

The supervisor of Slurm jobs may import this with Python 3.6, so it uses only the standard library.
"""

import json
import os
import socket
import struct
from contextlib import suppress
from typing import Any, Dict, Mapping, Optional

#: The name of the launcher's socket.
VERDICT_SOCKET = "HPC_DL_VERDICT_SOCKET"
#: Seconds that either side waits for the other.
_TIMEOUT = 5.0


class VerdictListener:
    """Receives the record of the hang for which the ranks of a job were killed."""

    def __init__(self) -> None:
        name = f"hpc-dl-verdict-{os.urandom(8).hex()}"
        self.variables = {VERDICT_SOCKET: name}
        """The environment variables with which the monitor finds this listener."""
        self._record: Optional[Dict[str, Any]] = None
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.bind(f"\0{name}")
        self._socket.listen()
        self._socket.setblocking(False)

    def poll(self) -> Optional[Dict[str, Any]]:
        """Return the fields of the last `hpc_dl.health.records.Hang`, if any has arrived."""
        while True:
            try:
                link, _ = self._socket.accept()
            except OSError:
                break
            with link, link.makefile("rb") as file, suppress(OSError, ValueError):
                peer = link.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
                if struct.unpack("iII", peer)[1] == os.geteuid():  # Anybody can connect.
                    link.settimeout(_TIMEOUT)
                    self._record = json.load(file)
        return self._record

    def close(self) -> None:
        """Stop listening."""
        self._socket.close()


def send_verdict(environ: Mapping[str, str], record: Mapping[str, Any]) -> None:
    """Send the record of a hang to the launcher, if one is listening on this machine."""
    if VERDICT_SOCKET in environ:
        with suppress(OSError), socket.socket(socket.AF_UNIX) as link:
            link.settimeout(_TIMEOUT)
            link.connect(f"\0{environ[VERDICT_SOCKET]}")
            link.sendall(json.dumps(record).encode(), socket.MSG_NOSIGNAL)
