"""The ``torch`` communicator: NCCL, RCCL or XCCL on GPUs, and gloo or a tree on the host."""
