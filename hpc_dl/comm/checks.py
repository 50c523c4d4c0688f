"""Argument checks."""

from hpc_dl.comm.base import check_number_type as check_number_type
from hpc_dl.comm.base import warn_once as warn_once
