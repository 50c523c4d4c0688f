"""Collectives that survive rank failures and admit new ranks.

The roster in the launcher (``hpc_dl.comm.tcp.roster``) evicts a failed rank, and publishes a new
membership view. Survivors learn of the eviction in ``Member._update_view``
(``hpc_dl.comm.tcp.member``), which calls ``remove_members`` on its listeners. The current group is
one of them, and makes the collectives that wait for the lost rank raise ``PeerFailedError``.

``ElasticCommunicator.retries_collectives`` then selects one of two recovery designs:

Retry (True, the default)
    The ranks vote after each collective, or after all gradient buckets of a step
    (``hpc_dl.sync.repeatable_step``). After a loss, the survivors regroup, restore the inputs and
    repeat the call, so the script sees no error and loses no step. The ``Checkpointer`` admits new
    ranks between steps, and sends them the training state.

Rollback (False, within ``hvd.elastic.run``)
    This is Horovod's design, implemented in ``hpc_dl.world.elastic``. The error unwinds the
    training function. The survivors call ``regroup``, restore the last committed ``State``, and
    call the function again, which is also when new ranks are admitted.
"""
