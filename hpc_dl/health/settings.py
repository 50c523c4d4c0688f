"""The environment variables and intervals of the health monitor."""

import math
import signal
from collections.abc import Mapping
from datetime import timedelta

from hpc_dl.cluster.launcher_env import HANG_TIMEOUT as HANG_TIMEOUT
from hpc_dl.cluster.launcher_env import STEP_TIMEOUT
from hpc_dl.errors import OptionError

#: 0 turns the monitor off.
ENABLED = "HPC_DL_MONITOR"
#: The addresses and the secret of a coordinator that runs in the launcher.
ADDRESS = "HPC_DL_MONITOR_ADDRESS"
SECRET = "HPC_DL_MONITOR_SECRET"
#: The name under which the ranks report that directory.
RUN_SAMPLE = "the run directory"
#: The name under which they report a ``timeout=`` of their own that exceeds the hang timeout.
TIMEOUT_SAMPLE = "the timeout of collectives"
#: The hang timeout of ``supervise`` and of the site profiles, in seconds.
DEFAULT_HANG_TIMEOUT = 1800
#: The PID of a worker and the socket of its monitor, for the ranks that its script starts.
PARENT = "HPC_DL_MONITOR_PARENT"
#: Set for the monitor of ranks that have attached themselves only by creating a process group.
MAY_SERVE = "HPC_DL_MONITOR_MAY_SERVE"
#: A copy of ``verdict.VERDICT_SOCKET``, because the ranks need nothing else from that module.
VERDICT_SOCKET = "HPC_DL_VERDICT_SOCKET"
#: The name of the monitor's process.
MONITOR_TITLE = b"hpc-dl monitor"

#: Seconds between two samples of a rank.
TICK = 1.0
#: Ticks after which the ranks give up on a monitor that has stopped asking, and kill it.
ABANDON_TICKS = 20
#: Makes ``faulthandler`` write a process's stacks for the monitor, where ptrace is forbidden.
DUMP_SIGNAL = signal.SIGRTMAX - 3


def hang_timeout(environ: Mapping[str, str]) -> float:
    """Return the seconds after which a hung job is ended, or 0 if it never is.

    Raises:
        OptionError: ``HPC_DL_HANG_TIMEOUT`` has an invalid value.
    """
    return _seconds(HANG_TIMEOUT, environ)


def step_timeout(environ: Mapping[str, str]) -> float:
    """Return the seconds without a step, batch or collective after which a job is ended, or 0.

    Raises:
        OptionError: ``HPC_DL_STEP_TIMEOUT`` has an invalid value.
    """
    return _seconds(STEP_TIMEOUT, environ)


def check_timeout(option: str, seconds: float) -> None:
    """Raise ``OptionError`` unless ``seconds`` is valid for ``--hang-timeout`` or the like."""
    if not 0 <= seconds < math.inf:
        raise OptionError(
            f"{option} {seconds:g}: expected a number of seconds, or 0 to let a hung job run"
        )


def _seconds(variable: str, environ: Mapping[str, str]) -> float:
    text = environ.get(variable) or "0"
    try:
        seconds = float(text)
    except ValueError:
        seconds = math.nan
    if not 0 <= seconds < math.inf:
        raise OptionError(f"{variable}={text!r}; give seconds, or 0 to never end a hung job")
    return seconds


def collective_timeout(environ: Mapping[str, str]) -> timedelta | None:
    """Return the default timeout of process groups, or None to keep torch's.

    NCCL's watchdog cannot tell a hang from ranks that wait for a long validation. The hang timeout
    can, so it replaces the watchdog. Without it, nothing else would end a hung job.
    """
    if not hang_timeout(environ) or environ.get(ENABLED) == "0":
        return None
    return timedelta(days=24)  # Some backends keep the milliseconds in 32 bits.
