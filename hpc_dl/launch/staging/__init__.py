"""Copy data and the Python environment to the disks of a job's nodes.

A `coordinator` on the first node commands an `agent` on each node. Agents run before the
environment is there: they and all that they import need only the standard library.
"""
