"""The ``tcp`` communicator: ranks connected by sockets, which survive the failure of others.

An MPI job ends when its first rank is killed. Here, a membership service in the launcher (the
roster) evicts failed members. All others follow its view, so they need no consensus protocol, and a
member that is evicted or cannot reach the roster exits. MPI's own fault tolerance (ULFM) is not
used because it does not support srun, is slow to notice stopped ranks, and can hang between nodes
(open-mpi/ompi#13915).
"""
