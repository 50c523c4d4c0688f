"""The ``horovod`` communicator: Horovod's collectives over NCCL, MPI or Gloo."""
