"""Data-parallel TensorFlow with Horovod's API.

import hpc_dl.tensorflow as hvd

hvd.init()
tape = hvd.DistributedGradientTape(tape)
hvd.broadcast_variables(model.variables, root_rank=0)

For Keras models, use ``hpc_dl.keras``. Its optimizer wrapper and its layer are also available here,
and import Keras only when they are used.
"""

import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from hpc_dl.comm import cuda_builds as _cuda_builds
from hpc_dl.core.framework_versions import check_versions
from hpc_dl.core.lazy import lazy_exports
from hpc_dl.errors import MissingComponentError, OptionError, UnsupportedError

try:
    _cuda_builds.import_torch_before_tensorflow()
    import tensorflow as _tensorflow
except ModuleNotFoundError as error:
    raise MissingComponentError(
        f"hpc_dl.tensorflow needs TensorFlow ({error}); run `pip install 'hpc_dl[tensorflow]'`"
    ) from error
else:
    check_versions("tensorflow")

from hpc_dl.comm import Op
from hpc_dl.sync.options import gradient_options as _gradient_options
from hpc_dl.tensorflow import mpi_ops
from hpc_dl.tensorflow import sync_batch_norm as sync_batch_norm
from hpc_dl.tensorflow.collectives import (
    allgather,
    allreduce,
    alltoall,
    barrier,
    broadcast,
    grouped_allgather,
    grouped_allreduce,
    grouped_reducescatter,
    join,
    reducescatter,
)
from hpc_dl.tensorflow.compression import Compression, Compressor
from hpc_dl.tensorflow.compression import parse_gradient_compression as _parse_gradient_compression
from hpc_dl.tensorflow.devices import assign_gpus as _assign_gpus
from hpc_dl.tensorflow.devices import device
from hpc_dl.tensorflow.functions import (
    BroadcastGlobalVariablesHook,
    allgather_object,
    broadcast_,
    broadcast_global_variables,
    broadcast_object,
    broadcast_object_fn,
    broadcast_variables,
    local_rank_op,
    local_size_op,
    process_set_included_op,
    rank_op,
    size_op,
)
from hpc_dl.tensorflow.tape import DistributedGradientTape, PartialDistributedGradientTape
from hpc_dl.tensorflow.util import _executing_eagerly as _executing_eagerly
from hpc_dl.tensorflow.util import refs_to_vars, vars_to_refs
from hpc_dl.tensorflow.v1_optimizer import DistributedV1Optimizer as _DistributedV1Optimizer
from hpc_dl.world import (
    Adasum,
    Average,
    Max,
    Min,
    ProcessSet,
    Product,
    Sum,
    add_process_set,
    ccl_built,
    cross_rank,
    cross_size,
    cuda_built,
    ddl_built,
    global_process_set,
    gloo_built,
    gloo_enabled,
    gpu_available,
    is_homogeneous,
    is_initialized,
    local_rank,
    local_size,
    mpi_built,
    mpi_enabled,
    mpi_threads_supported,
    nccl_built,
    rank,
    remove_process_set,
    report,
    rocm_built,
    shutdown,
    size,
)
from hpc_dl.world.basics import init_framework as _init_framework
from hpc_dl.world.state import CommunicatorLike

if TYPE_CHECKING:
    import keras

    from hpc_dl.sync.options import CompressionSpec
    from hpc_dl.tensorflow import elastic
    from hpc_dl.tensorflow.tensor_types import Variable
    from hpc_dl.world.timeline import start_timeline, stop_timeline

_get_optional, __dir__ = lazy_exports(
    __name__, {"hpc_dl.world.timeline": ["start_timeline", "stop_timeline"]}
)


def __getattr__(name: str) -> Any:
    if name == "SyncBatchNormalization":
        return sync_batch_norm.SyncBatchNormalization
    return _get_optional(name)


def init(
    comm: CommunicatorLike = None,
    process_sets: Sequence[ProcessSet | Sequence[int]] | str | None = None,
    framework: str | None = "tensorflow",
) -> None:
    """Connect the ranks of the job, and give each rank its GPU.

    Collective: every rank must call it, before TensorFlow runs its first operation. If a node has
    several ranks, each one sees only the GPU numbered ``local_rank()``. Memory growth is enabled,
    because NCCL needs GPU memory too. Settings that the script has already made are kept, and it
    can still call ``set_visible_devices`` and ``set_memory_growth`` afterwards.

    Args:
        comm: The communicator: a spec such as ``"torch"`` or ``"mpi"``, an mpi4py communicator, or
            a list of ranks. By default it follows from the launcher and the hardware.
        process_sets: Subsets of the ranks to register, as ``ProcessSet`` objects or lists of ranks.
        framework: The framework for which Horovod must have been built to be chosen.
    """
    first = not is_initialized()
    _init_framework(comm, process_sets, framework)
    if "keras" in sys.modules and sys.modules["keras"].backend.backend() == "tensorflow":
        # For synchronized layers, and for collectives in a `train_step` that Keras would compile
        # with XLA. Custom loops work with any version of Keras.
        with suppress(MissingComponentError, UnsupportedError):
            import hpc_dl.keras  # noqa: F401
    if first:
        _assign_gpus(comm)


def DistributedOptimizer(  # noqa: N802  (Horovod's name)
    optimizer: "keras.optimizers.Optimizer | _tensorflow.compat.v1.train.Optimizer",
    name: str | None = None,
    use_locking: bool = False,
    device_dense: str = "",
    device_sparse: str = "",
    compression: "CompressionSpec" = Compression.none,
    sparse_as_dense: bool = False,
    backward_passes_per_step: int = 1,
    op: Op = Op.AVERAGE,
    gradient_predivide_factor: float = 1.0,
    average_aggregated_gradients: bool = False,
    num_groups: int = 0,
    groups: "int | Sequence[Sequence[Variable]] | None" = None,
    process_set: ProcessSet = global_process_set,
    scale_local_gradients: bool = True,
    guard: bool = True,
) -> "keras.optimizers.Optimizer | _tensorflow.compat.v1.train.Optimizer":
    """Make an optimizer apply gradients that are reduced over all ranks.

    For a Keras optimizer, this is ``hpc_dl.keras.DistributedOptimizer``, which documents the
    arguments, with the argument order of ``horovod.tensorflow``. A ``tf.compat.v1.train.Optimizer``
    is wrapped in a new one, whose ``compute_gradients`` and ``minimize`` reduce the gradients.
    ``use_locking`` applies only to the latter.

    Raises:
        OptionError: The optimizer is of neither kind or is already distributed, or an option is
            invalid.
    """
    if isinstance(optimizer, _tensorflow.compat.v1.train.Optimizer):
        options = _gradient_options(
            op,
            _parse_gradient_compression(compression),
            gradient_predivide_factor,
            sparse_as_dense,
            num_groups if groups is None else groups,
            process_set,
            guard,
        )
        return _DistributedV1Optimizer(
            optimizer,
            name,
            use_locking,
            options,
            backward_passes_per_step,
            average_aggregated_gradients,
            scale_local_gradients,
        )
    if use_locking:
        raise OptionError("use_locking=True applies only to TensorFlow 1 optimizers; remove it")
    import hpc_dl.keras

    return hpc_dl.keras.DistributedOptimizer(
        optimizer,
        name=name,
        device_dense=device_dense,
        device_sparse=device_sparse,
        compression=compression,
        sparse_as_dense=sparse_as_dense,
        gradient_predivide_factor=gradient_predivide_factor,
        op=op,
        backward_passes_per_step=backward_passes_per_step,
        average_aggregated_gradients=average_aggregated_gradients,
        num_groups=num_groups,
        groups=groups,
        process_set=process_set,
        scale_local_gradients=scale_local_gradients,
        guard=guard,
    )


__all__ = [
    "Adasum",
    "Average",
    "BroadcastGlobalVariablesHook",
    "Compression",
    "Compressor",
    "DistributedGradientTape",
    "DistributedOptimizer",
    "Max",
    "Min",
    "PartialDistributedGradientTape",
    "ProcessSet",
    "Product",
    "Sum",
    "SyncBatchNormalization",
    "add_process_set",
    "allgather",
    "allgather_object",
    "allreduce",
    "alltoall",
    "barrier",
    "broadcast",
    "broadcast_",
    "broadcast_global_variables",
    "broadcast_object",
    "broadcast_object_fn",
    "broadcast_variables",
    "ccl_built",
    "cross_rank",
    "cross_size",
    "cuda_built",
    "ddl_built",
    "device",
    "elastic",
    "global_process_set",
    "gloo_built",
    "gloo_enabled",
    "gpu_available",
    "grouped_allgather",
    "grouped_allreduce",
    "grouped_reducescatter",
    "init",
    "is_homogeneous",
    "is_initialized",
    "join",
    "local_rank",
    "local_rank_op",
    "local_size",
    "local_size_op",
    "mpi_built",
    "mpi_enabled",
    "mpi_ops",
    "mpi_threads_supported",
    "nccl_built",
    "process_set_included_op",
    "rank",
    "rank_op",
    "reducescatter",
    "refs_to_vars",
    "remove_process_set",
    "report",
    "rocm_built",
    "shutdown",
    "size",
    "size_op",
    "start_timeline",
    "stop_timeline",
    "vars_to_refs",
]
