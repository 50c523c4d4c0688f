"""A run: its directory, its settings and their comparison, its starts, and its sweep task.

This file imports nothing, because the supervisor uses modules of this package under Python 3.6.
"""
