"""Host the ``TCPStore`` of a large job, as a child process of rank 0.

This file is run by path and imports nothing from hpc_dl. Its arguments are the parent's process id
and the keyword arguments of ``TCPStore`` as JSON. It prints the port, and exits with its parent.
"""

import importlib
import json
import os
import signal
import sys
import time

#: Seconds between checks whether the parent is alive.
_POLL_SECONDS = 0.2


def main(parent: int, options: str) -> None:
    """Serve the store until the process ``parent`` has exited."""
    # Schedulers signal every process of a job, and the ranks may need the store to stop cleanly.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    store = importlib.import_module("torch.distributed").TCPStore(**json.loads(options))
    print(f"\nport {store.port}", flush=True)
    # A pipe would not reveal the parent's death, because its forked workers keep it open.
    while os.getppid() == parent:
        time.sleep(_POLL_SECONDS)
    os._exit(0)


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2])
