"""The environment variables by which hpc_dl recognizes a launcher."""

from hpc_dl.cluster.launcher_env import _LAUNCHERS

#: A process without them was started by hand.
LAUNCHER_VARIABLES = frozenset(" ".join(map(" ".join, _LAUNCHERS.values())).split())
