"""The number of collective calls that each thread has made, on any of hpc_dl's communicators."""

import threading


class _Calls(threading.local):
    count = 0
    """It grows by at least one with each call."""


calls = _Calls()
