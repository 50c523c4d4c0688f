"""Faults of many kinds, each a few words of the code that are changed."""

from typing import NamedTuple


class Fault(NamedTuple):
    """A place in the code, what stands there, and what a mistake would make of it.

    ``tests`` lists the files below tests/ that should find it, separated by spaces.
    """

    name: str
    file: str
    right: str
    wrong: str
    tests: str


#: Each undoes the fix of a real fault in training, which trials found in release 0.2.
TRAINING_FAULTS = (
    Fault(
        "earlier optimizer reduces",
        "hpc_dl/torch/sync/ownership.py",
        "                theirs.suspend(synchronizer)\n",
        "                pass\n",
        "parallel/test_torch_other_optimizers.py",
    ),
    Fault(
        "skipping rank misses clip",
        "hpc_dl/torch/sync/synchronizer.py",
        "missed = in_step and not was_suspended",
        "missed = False",
        "parallel/test_torch_other_optimizers.py",
    ),
    Fault(
        "loaded weights forgotten",
        "hpc_dl/strategies/session.py",
        "            runner.adopt_weights()\n",
        "",
        "unit/torch/test_outer_optimizers.py",
    ),
    Fault(
        "global state not saved",
        "hpc_dl/torch/strategies.py",
        "state[key][number] = {**state[key].get(number, {}), **entries[p]}",
        "pass",
        "unit/torch/test_outer_optimizers.py",
    ),
    Fault(
        "finish repeats momentum",
        "hpc_dl/strategies/diloco.py",
        "share = min(1.0, result.steps / self._every)",
        "share = 1.0",
        "unit/torch/test_outer_optimizers.py",
    ),
    Fault(
        "stale state after a resize",
        "hpc_dl/checkpoint/restoring/differences.py",
        "if refused := [name for name in reasons if not resume.accepts_loss(name)]:",
        "if refused := []:",
        "unit/checkpoint/test_whole_resume.py",
    ),
    Fault(
        "compiled pass never ends",
        "hpc_dl/core/patches.py",
        'if getattr(compiler, "in_compiled_autograd_region", False):',
        "if False:",
        "parallel/test_torch_compile_boundary.py",
    ),
)

#: Each undoes the fix of a real fault in the life of a run.
RUN_LIFE_FAULTS = (
    Fault(
        "copy resumed in original",
        "hpc_dl/launch/slurm/submission.py",
        "if not is_edited and (arguments or given or move):",
        "if not is_edited and (arguments or given):",
        "unit/launch/test_run_ownership.py",
    ),
    Fault(
        "another run continued",
        "hpc_dl/runs/experiment.py",
        "if not decision.refused:",
        "if True:",
        "unit/launch/test_run_ownership.py",
    ),
    Fault(
        "workers die of a cancel",
        "hpc_dl/stopping/children.py",
        "_protect_workers.install()\n    _keep_handlers_in_loaders.install()",
        "_keep_handlers_in_loaders.install()",
        "unit/launch/test_stop_requests.py",
    ),
)

FAULTS = (
    *TRAINING_FAULTS,
    *RUN_LIFE_FAULTS,
    Fault(
        "sign in a kernel",
        "hpc_dl/compress/signs.py",
        "np.where(negative, -scale, scale)",
        "np.where(negative, scale, -scale)",
        "unit/compress/test_quantisers.py unit/compress/test_kernels.py",
    ),
    Fault(
        "barrier skipped",
        "hpc_dl/comm/shm/collectives.py",
        """\
            self.barrier.wait()
            self._reduce_share(views, op, scale)
            self.barrier.wait()""",
        """\
            self.barrier.wait()
            self._reduce_share(views, op, scale)""",
        "parallel/test_conformance_mpi.py",
    ),
    Fault(
        "residual dropped",
        "hpc_dl/sync/exchange/base.py",
        "self.residual.store(new.residual)",
        "self.residual.store(new.residual * 0)",
        "unit/sync/test_compression.py",
    ),
    Fault(
        "rename before fsync",
        "hpc_dl/core/files.py",
        "                os.fsync(descriptor)\n        finally",
        "                pass\n        finally",
        "unit/core/test_files.py integration/faults/test_saves.py",
    ),
    Fault(
        "requeue left out",
        "hpc_dl/launch/slurm/supervisor.py",
        'return call("scontrol", "requeue", self.job) is not None',
        "return True",
        "unit/launch/test_slurm_supervisor.py",
    ),
    Fault(
        "halves rounded early",
        "hpc_dl/comm/kernels.py",
        "ufunc(total, chunk.astype(np.float32), out=total)",
        "total = ufunc(total, chunk).astype(chunk.dtype).astype(np.float32)",
        "unit/comm/test_kernels.py",
    ),
    Fault(
        "topology without a mean",
        "hpc_dl/strategies/topology.py",
        "partner[order[pairs : 2 * pairs]] = order[:pairs]",
        "partner[order[pairs : 2 * pairs]] = order[0]",
        "unit/strategies/test_topology.py",
    ),
    Fault(
        "gradient counted twice",
        "hpc_dl/strategies/server/shard.py",
        "self._next[worker] = push.number + 1",
        "self._next[worker] = push.number",
        "unit/strategies/test_staleness.py",
    ),
    Fault(
        "guard that never looks",
        "hpc_dl/sync/replica_guard.py",
        "return step in FIRST_CHECKS or (step > 0 and step % FIRST_CHECKS[-1] == 0)",
        "return False",
        "unit/sync/test_guard.py",
    ),
    Fault(
        "passes not averaged",
        "hpc_dl/keras/accumulation.py",
        "sums.append(s.value / self._passes)",
        "sums.append(s.value)",
        "parallel/test_keras_optimizer.py",
    ),
    Fault(
        "gradient of a part",
        "hpc_dl/torch/collectives.py",
        "returned, _ = apply_function(Alltoall, grads[0], ctx.received, None, ctx.group)",
        "returned = grads[0]",
        "parallel/test_torch_collectives.py",
    ),
    Fault(
        "checksum not compared",
        "hpc_dl/checkpoint/store.py",
        "if found.xxh3 != record.xxh3:",
        "if found.bytes != record.bytes:",
        "unit/checkpoint/test_checkpointer.py unit/checkpoint/test_cli.py",
    ),
    Fault(
        "parity of the wrong kind",
        "hpc_dl/checkpoint/node_local/redundancy.py",
        "functools.reduce(np.bitwise_xor, blocks)",
        "functools.reduce(np.bitwise_or, blocks)",
        "unit/checkpoint/test_levels.py",
    ),
    Fault(
        "zeros of a joined rank",
        "hpc_dl/world/group.py",
        "zeros = zeros_of(rows, call.dtype)",
        "zeros = zeros_of(rows, call.dtype) + 1",
        "unit/world/test_group.py",
    ),
    Fault(
        "exit code lost",
        "hpc_dl/launch/driver/job_result.py",
        "    if failed:\n        return _failed_ranks_result(job, failed)\n",
        "",
        "unit/launch/test_result.py",
    ),
    Fault(
        "stall not told of",
        "hpc_dl/comm/stall.py",
        "if self.warn_seconds > 0 and last.next_warning <= waited:",
        "if self.warn_seconds > 0 and last.next_warning < 0:",
        "unit/comm/test_stall.py",
    ),
    Fault(
        "signal not passed on",
        "hpc_dl/launch/driver/job.py",
        "send_signal(ranks if complete else [mpirun.pid], number)",
        "send_signal([] if complete else [mpirun.pid], number)",
        "integration/launch/test_launch_signals.py",
    ),
    Fault(
        "halves scaled too late",
        "hpc_dl/comm/horovod/on_torch.py",
        "if tensor.dtype.itemsize == 2:",
        "if False:",
        "parallel/test_torch_conformance.py",
    ),
    Fault(
        "samples again after a restart",
        "hpc_dl/data/sampling/sampler.py",
        "        start = self._position.consumed\n",
        "        start = 0\n",
        "unit/data/test_sampler.py",
    ),
    Fault(
        "rate not scaled by ranks",
        "jobs/training/options.py",
        "return options.lr * (size if options.shares_gradients else 1)",
        "return options.lr",
        "unit/jobs/test_options.py",
    ),
    Fault(
        "root forgotten",
        "hpc_dl/comm/mpi/large_count.py",
        "comm.Bcast([piece, piece.nbytes, MPI.BYTE], root)",
        "comm.Bcast([piece, piece.nbytes, MPI.BYTE], 0)",
        "parallel/test_conformance_mpi.py",
    ),
)
