"""Read a process's rank, peers, deadline and key from launchers and schedulers.

This file imports nothing, because the supervisor uses modules of this package under Python 3.6.
"""
