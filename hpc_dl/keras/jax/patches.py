"""Process-wide patches of JAX and of Keras' JAX backend, tested on JAX 0.12 and Keras 3.16."""

import atexit
import ctypes
import functools
import os
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import keras

from hpc_dl.core.patching import patch
from hpc_dl.health.instrumentation import observed

_TRAINING = "training on several ranks of JAX"


def _is_on_jax() -> bool:
    return bool(keras.config.backend() == "jax")


@patch(
    "keras.src.backend",
    replaces=["Variable._direct_assign"],
    feature=_TRAINING,
    required=True,
    only_if=_is_on_jax,
)
def keep_variables_local(backend: Any, local_copy: Callable[[Any], Any]) -> None:
    """Make variables without a layout keep this rank's replica of a global array.

    Any later use of a global array would be a collective.
    """
    assign = backend.Variable._direct_assign

    @functools.wraps(assign)
    def assign_local_copy(variable: Any, value: Any) -> None:
        assign(variable, local_copy(value) if variable._layout is None else value)

    backend.Variable._direct_assign = assign_local_copy


@patch(
    "keras",
    replaces=["Model.make_train_function"],
    feature=_TRAINING,
    required=True,
    only_if=_is_on_jax,
)
def make_train_functions_with(
    package: Any, make: Callable[[Any, Callable[..., None], bool], None]
) -> None:
    """Let ``make(model, original, force)`` create the training function of every model."""
    original = package.Model.make_train_function

    @functools.wraps(original)
    def make_train_function(model: Any, force: bool = False) -> None:
        make(model, original, force)

    package.Model.make_train_function = make_train_function


def compile_train_step(model: Any, make_function: Callable[..., None], step: Any) -> Any:
    """Return the training function that Keras makes of ``step`` in place of ``train_step``."""
    attributes = vars(model)
    own = attributes.get("train_step")
    attributes["train_step"] = step
    try:
        make_function(model, force=True)
    finally:
        del attributes["train_step"]
        attributes.update({} if own is None else {"train_step": own})
    return model.train_function


@patch(
    "jax",
    replaces=["jax._src.distributed:State.shutdown"],
    reads=["jax._src.api:clean_up", "jax._src.distributed:global_state.client"],
    feature="an orderly exit of ranks that end at different times",
)
def order_exit(_: Any, at_exit: Callable[[], None], wait: Callable[[], None]) -> None:
    """Call ``at_exit`` before JAX's exit handler, and ``wait`` just before JAX disconnects.

    Both may use the two functions below.
    """
    from jax._src.distributed import State

    shutdown = State.shutdown

    @functools.wraps(shutdown)
    def wait_and_shut_down(state: Any) -> None:
        wait()
        shutdown(state)

    State.shutdown = wait_and_shut_down
    atexit.register(at_exit)


def all_reach_barrier(name: str, seconds: int) -> bool:
    """Wait at a barrier of JAX's coordination service, and return whether all ranks came."""
    from jax._src import distributed

    client = distributed.global_state.client
    if client is None:  # The script has shut it down.
        return True
    try:
        client.wait_at_barrier(name, 1000 * seconds)
    except RuntimeError:
        return False
    return True


def skip_exit_barrier() -> None:
    """Keep JAX's exit handler from waiting for the other ranks, which may wait for this one."""
    from jax._src import api, distributed

    atexit.unregister(api.clean_up)
    # Python must not free the connection either: its destructors wait, or abort the process.
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(dict(vars(distributed.global_state))))


@patch(
    "jax",
    replaces=["jaxlib._jax:make_gloo_tcp_collectives"],
    feature="the choice of a network with GLOO_SOCKET_IFNAME",
)
def use_interface(_: Any, interface: str) -> None:
    """Send JAX's CPU collectives over an interface, instead of the network of the host's name."""
    native: Any = sys.modules["jaxlib._jax"]
    make = native.make_gloo_tcp_collectives
    native.make_gloo_tcp_collectives = functools.partial(make, interface=interface)


@patch(
    "jax",
    replaces=["jaxlib._jax:make_gloo_tcp_collectives"],
    feature="fast collectives on CPUs",
    only_if=lambda: hasattr(os, "SCHED_BATCH"),
)
def keep_gloo_from_preempting(_: Any) -> None:
    """Start Gloo's event loop under ``SCHED_BATCH``, so that it preempts no thread when it wakes.

    The loop spins while another thread holds the lock of a connection. If it has taken that
    thread's core, it spins for a whole time slice, which adds milliseconds to a collective.
    """
    native: Any = sys.modules["jaxlib._jax"]
    make = native.make_gloo_tcp_collectives

    def use_batch_policy() -> None:
        with suppress(OSError):  # Some sandboxes have no scheduling policies.
            if os.sched_getscheduler(0) == os.SCHED_OTHER:
                os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))

    def make_in_batch_thread(*args: Any, **kwargs: Any) -> Any:
        # The loop inherits the policy of the thread that starts it.
        with ThreadPoolExecutor(1, initializer=use_batch_policy) as pool:
            return pool.submit(make, *args, **kwargs).result()

    native.make_gloo_tcp_collectives = make_in_batch_thread


def call_in_main_thread(callbacks: Any, kind: type[Any]) -> None:
    """Make an asynchronous ``CallbackList`` call the callbacks of one class right after each step.

    Their collectives must stay in program order. They get the logs as arrays: a synchronous list
    would convert them to numbers, and so wait for the device.
    """
    from keras.src.utils.python_utils import pythonify_logs

    def call_others(batch: int, logs: Any) -> None:
        numbers = pythonify_logs(logs)
        for callback in callbacks.callbacks:
            if not isinstance(callback, kind):
                callback.on_train_batch_end(batch, logs=numbers)

    def on_train_batch_end(batch: int, logs: Any = None) -> None:
        observed.other_steps += 1  # This bypasses the method that the health monitor wraps.
        if callbacks._executor is None:  # It exists from `on_train_begin` on.
            call_others(batch, logs)
        else:
            callbacks._async_dispatch(call_others, batch, logs)
        for callback in callbacks.callbacks:
            if isinstance(callback, kind):
                callback.on_train_batch_end(batch, logs=logs)

    # Only once: a `CheckpointCallback` earlier in the list has wrapped the method by now.
    if callbacks._async_train and "on_train_batch_end" not in vars(callbacks):
        callbacks.on_train_batch_end = on_train_batch_end
