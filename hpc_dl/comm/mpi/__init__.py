"""The ``mpi`` communicator: plain MPI, with shared-memory all-reduce within a node."""
