"""Exceptions that elastic scripts catch, as in ``horovod.common.exceptions``."""

from hpc_dl.errors import HpcDlError as HorovodInternalError
from hpc_dl.world.elastic import HostsUpdatedInterrupt

__all__ = ["HorovodInternalError", "HostsUpdatedInterrupt"]
