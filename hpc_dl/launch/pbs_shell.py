"""Open MPI's remote shell under PBS: ``python -m hpc_dl.launch.pbs_shell HOST COMMAND...``.

``pbs_tmrsh`` starts a program on another node as a part of the job. Unlike ssh, it does not pass
the words to a shell, which Open MPI's command line needs.
"""

import os
import sys

if __name__ == "__main__":
    host, *words = sys.argv[1:]
    os.execvp("pbs_tmrsh", ["pbs_tmrsh", host, "/bin/sh", "-c", " ".join(words)])
