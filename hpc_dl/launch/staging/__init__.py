"""Staging: copy data and the Python environment to the local disks of a job's nodes.

A `coordinator` on the first node sends commands to an `agent` on each node. Agents run before the
environment has been copied, so they may import only the standard library.
"""
