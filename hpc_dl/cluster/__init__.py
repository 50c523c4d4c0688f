"""What launchers and schedulers tell a process: its rank, its peers, its deadline and its key.

This file imports nothing, because the supervisor uses modules of this package under Python 3.6.
"""
