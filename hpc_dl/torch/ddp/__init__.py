"""Gradient compression for ``DistributedDataParallel`` and FSDP2, through communication hooks."""
