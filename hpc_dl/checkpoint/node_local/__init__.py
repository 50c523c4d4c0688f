"""Checkpoints on the nodes' own disks, and the redundancy that rebuilds those of a lost node."""
