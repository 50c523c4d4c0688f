"""The adapter for Keras on JAX: connecting the ranks, and collectives on host values.

XLA reduces the gradients within the training step; see ``hpc_dl.keras.jax.step``.
"""

import functools
import logging
import os
import socket
from collections.abc import Callable, Sequence
from typing import Any, ClassVar

import jax
import keras
import ml_dtypes
import numpy as np

from hpc_dl.cluster.framework_variables import VISIBLE_DEVICES
from hpc_dl.cluster.launcher_env import SHARED_GPUS
from hpc_dl.comm import Op, stall
from hpc_dl.comm.protocol import Array, FaultTolerant
from hpc_dl.core.arrays.convert import is_keras_variable
from hpc_dl.core.framework_versions import SUPPORTED, require_version
from hpc_dl.core.text import plural
from hpc_dl.errors import LaunchError, UnsupportedError
from hpc_dl.health import probe
from hpc_dl.keras.jax import patches
from hpc_dl.stopping import shutdown
from hpc_dl.sync.options import CastTable
from hpc_dl.world import ProcessSet, broadcast_object, collectives, current, global_process_set
from hpc_dl.world.basics import init_framework

log = logging.getLogger("hpc_dl")

#: The attribute in which a model keeps its ``GlobalStep``, since callbacks wrap ``train_function``.
STEP_ATTRIBUTE = "_global_step"
#: How long a rank that has finished waits for the others. With JAX's default of five minutes, it
#: would abort a rank 0 that is still evaluating or exporting.
_EXIT_SECONDS = 10**6
#: How long a failed rank waits for the others. JAX aborts those that outlive rank 0.
_FAILED_EXIT_SECONDS = 5

_is_exiting = False


def unsupported(what: str, instead: str = "remove it") -> UnsupportedError:
    """Return the error for a feature that only the other backends have."""
    return UnsupportedError(
        f"{what} is not supported on the JAX backend, where XLA averages all gradients over all "
        f"ranks; {instead}, or set KERAS_BACKEND=tensorflow or KERAS_BACKEND=torch"
    )


def init(
    comm: Any = None, process_sets: Sequence[ProcessSet | Sequence[int]] | str | None = None
) -> None:
    """Connect the ranks of the job and their JAX runtimes, and give each rank its GPU.

    Collective: every rank must call it before JAX computes anything, unless the script has called
    ``jax.distributed.initialize()`` itself.

    Args:
        comm: The communicator for host values: a spec such as ``"mpi"``, an mpi4py communicator,
            or a list of ranks. By default it follows from the launcher.
        process_sets: Subsets of the ranks to register, as ``ProcessSet`` objects or lists of ranks.

    Raises:
        UnsupportedError: The job is elastic, or Keras or JAX is too old.
        LaunchError: JAX has already started without these ranks.
    """
    init_framework(comm, process_sets, "jax")
    world = current().comm
    if current().group.is_elastic or isinstance(world, FaultTolerant):
        raise unsupported("an elastic or fault-tolerant job", "use --max-restarts")
    if world.size == 1:
        return
    if tuple(map(int, keras.__version__.split(".")[:2])) < (3, 16):
        raise UnsupportedError(
            f"several ranks on JAX need Keras 3.16 or later, and this is {keras.__version__}; run "
            "`pip install 'keras>=3.16'`"
        )
    patches.keep_gloo_from_preempting.install()
    if not jax.distributed.is_initialized():
        _connect()
        platform = jax.default_backend().upper()  # All ranks take part in starting the backend.
        if world.rank == 0:
            devices = plural(int(os.environ.get(SHARED_GPUS, world.size)), platform)
            log.info("JAX reduces the gradients itself, on %s", devices)
    if jax.process_count() != world.size:
        raise LaunchError(
            f"JAX has connected {jax.process_count()} processes, but this job has {world.size} "
            "ranks; let hvd.init() initialize JAX, and keep the same ranks after hvd.shutdown()"
        )
    if jax.default_backend() == "cpu" and not jax.config.jax_platforms:
        from hpc_dl.comm.cuda_builds import check_unseen_gpus

        check_unseen_gpus("jax", may_warn=False)  # JAX warns by itself.
    probe.threads_spin = jax.default_backend() == "gpu"  # NCCL's proxy thread polls the network.
    patches.order_exit.install(_at_exit, _wait_for_all_ranks)
    patches.keep_variables_local.install(local_copy)
    patches.keep_variables_local.require()
    patches.make_train_functions_with.require()


def _connect() -> None:
    """Start ``jax.distributed``. JAX's own detection knows neither all launchers nor sub-jobs."""
    world, environ = current().comm, os.environ
    address, bind_address = environ.get("JAX_COORDINATOR_ADDRESS"), None
    if not address or environ.get("WORLD_SIZE", str(world.size)) != str(world.size):
        is_one_node = world.local_size == world.size
        host = "127.0.0.1" if is_one_node else socket.gethostname()
        address = broadcast_object(f"{host}:{_free_port()}" if world.rank == 0 else None)
        bind_address = address if is_one_node else f"[::]:{address.rpartition(':')[2]}"
    _bypass_proxy(address.rpartition(":")[0].strip("[]"))
    if interfaces := environ.get("GLOO_SOCKET_IFNAME"):
        patches.use_interface.install(interfaces.split(",")[0])  # JAX takes only one.
    # JAX then creates a context, and preallocates memory, only on this GPU.
    visible = next((environ[name].split(",") for name in VISIBLE_DEVICES if name in environ), [])
    index = world.local_rank % len(visible) if visible else world.local_rank
    # This service would take over SIGTERM, which has to save a checkpoint or end the rank.
    if "jax_enable_preemption_service" not in jax.config.values:
        require_version("jax", SUPPORTED["jax"][1], "training on several ranks")
    jax.config.update("jax_enable_preemption_service", False)
    try:
        jax.distributed.initialize(
            address,
            world.size,
            world.rank,
            None if environ.get("JAX_LOCAL_DEVICE_IDS") else [index],
            coordinator_bind_address=bind_address,
            shutdown_timeout_seconds=_EXIT_SECONDS,
        )
    except RuntimeError as error:
        raise LaunchError(
            "JAX could not connect the ranks. Call hvd.init() before creating any model, "
            f"optimizer or array. JAX reported: {error}"
        ) from error


def _bypass_proxy(host: str) -> None:
    """Keep gRPC from connecting to the coordinator through the site's web proxy."""
    environ = os.environ
    if any(environ.get(name) for name in ("grpc_proxy", "https_proxy", "http_proxy")):
        # gRPC reads `no_proxy` only if its own variable is not set.
        others = environ.get("no_grpc_proxy", environ.get("no_proxy"))
        environ["no_grpc_proxy"] = f"{others},{host}" if others else host


def _free_port() -> int:
    with socket.socket() as listener:
        listener.bind(("", 0))
        return int(listener.getsockname()[1])


def _at_exit() -> None:
    global _is_exiting
    _is_exiting = True
    # If all ranks exit with an error code, as after a checkpoint, JAX can still end in order.
    if shutdown.has_failed() and not patches.all_reach_barrier("hpc_dl exit", _FAILED_EXIT_SECONDS):
        patches.skip_exit_barrier()


def _wait_for_all_ranks() -> None:
    """Wait before disconnecting, because JAX's client ignores ``shutdown_timeout_seconds``."""
    if _is_exiting:
        stall.leave_all()  # A rank that waits for this one in a collective would never arrive.
    patches.all_reach_barrier("hpc_dl disconnect", _EXIT_SECONDS)


def device() -> str:
    """Return this rank's device, for ``keras.device``, which numbers those of all ranks."""
    current()
    own = jax.local_devices()[0]
    return f"{own.platform}:{own.id}"


def is_global() -> bool:
    """Return whether Keras computes on the batches of all ranks, as it does in a training step."""
    distribution = keras.distribution.distribution()
    return distribution is not None and bool(distribution.device_mesh.backend_mesh.is_multi_process)


def local_copy(x: Any) -> Any:
    """Return this rank's replica of a global array, in the same memory; other values unchanged."""
    is_array = isinstance(x, jax.Array) and not isinstance(x, jax.core.Tracer)
    is_replicated = is_array and not x.is_fully_addressable and x.is_fully_replicated
    return x.addressable_data(0) if is_replicated else x


def only_in_global_step(update: Callable[..., Any]) -> Callable[..., Any]:
    """Make an optimizer's method refuse gradients that only this rank has computed."""

    @functools.wraps(update)
    def checked_update(*args: Any, **kwargs: Any) -> Any:
        if not (is_global() or global_process_set.is_single()):
            raise unsupported(
                "calling a DistributedOptimizer outside of fit() and train_on_batch()",
                "move the call into the model's train_step",
            )
        return update(*args, **kwargs)

    return checked_update


# --- collectives on host values -----------------------------------------------------------


class _NoCompressor:
    """Send values as they are."""

    wire_dtype: ClassVar[Any] = None

    @classmethod
    def compress(cls, array: Array) -> tuple[Array, Any]:
        is_cast = cls.wire_dtype is not None and array.dtype.kind == "f"
        return array.astype(cls.wire_dtype) if is_cast else array, array.dtype

    @classmethod
    def decompress(cls, array: Array, ctx: Any) -> Array:
        return array.astype(ctx, copy=False)


class _FP16Compressor(_NoCompressor):
    wire_dtype = np.float16


class _BF16Compressor(_NoCompressor):
    wire_dtype = ml_dtypes.bfloat16


class Compression:
    """The built-in casts: ``none``, ``fp16`` and ``bf16``."""

    none = _NoCompressor
    fp16 = _FP16Compressor
    bf16 = _BF16Compressor


_CASTS = CastTable(none=_NoCompressor, fp16=_FP16Compressor, bf16=_BF16Compressor)
parse_gradient_compression = _CASTS.parse_gradient_compression


def to_host(value: Any) -> Array:
    """Copy a value to a new NumPy array.

    Raises:
        UnsupportedError: The value is being traced.
    """
    native = value.value if is_keras_variable(value) else value
    if any(isinstance(x, jax.core.Tracer) for x in jax.tree.leaves(native)):
        raise UnsupportedError(
            "on the JAX backend, collectives take host values and concrete arrays, but this value "
            "is being traced; call them outside of jax.jit and jax.grad. Within train_step, "
            "remove the call: its arrays already hold the batches of all ranks"
        )
    return np.array(native, order="C")


def _like(value: Any, result: Array) -> Any:
    """Convert a result to the kind of its input. JAX would cut 64-bit host values to 32 bits."""
    if isinstance(value, jax.Array | keras.Variable):
        return keras.ops.convert_to_tensor(result, result.dtype.name)
    return result


def allreduce(
    value: Any,
    average: bool | None = None,
    compression: Any = Compression.none,
    op: Op | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Reduce a value over the ranks."""
    compressor = _CASTS.find_compressor(compression)
    compressed, context = compressor.compress(to_host(value))
    array = np.require(compressed, requirements=["C", "W"])
    scale = collectives.ScaleFactors(prescale_factor, postscale_factor).prescale(array)
    collectives.allreduce_now(array, collectives.resolve_op(op, average), scale, name, process_set)
    return _like(value, compressor.decompress(array, context))


def allgather(value: Any, name: str | None = None) -> Any:
    """Concatenate the values of all ranks along dimension 0."""
    return _like(
        value, collectives.allgather_start(to_host(value), name, global_process_set).wait()
    )


def broadcast(value: Any, root_rank: int, name: str | None = None) -> Any:
    """Return the value of ``root_rank``."""
    array = to_host(value)
    collectives.broadcast_start(array, root_rank, name, global_process_set).wait()
    return _like(value, array)


def reducescatter(value: Any, name: str | None = None, op: Op = Op.AVERAGE) -> Any:
    """Reduce a value over all ranks, and return this rank's shard along dimension 0."""
    array, factors = to_host(value), collectives.ScaleFactors()
    handle = collectives.reducescatter_start(array, Op(op), factors, name, global_process_set)
    return _like(value, handle.wait())
