"""Patches of Lightning for scripts that do not import hpc_dl. Tested on Lightning 2.4 and 2.6.

The launcher installs them without importing torch or Lightning, so they cannot live in
``hpc_dl.torch.lightning.patches``. Each is applied when the script imports its target.
"""

import functools
import inspect
import logging
import os
import signal
import sys
import threading
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any, NoReturn

from hpc_dl.core import stop_requests
from hpc_dl.core.import_hooks import when_imported
from hpc_dl.errors import Interrupted, LaunchError
from hpc_dl.health import independent_ranks

log = logging.getLogger("hpc_dl")

# --- ranks that would train alone -----------------------------------------------------

#: Module, the class in it that chooses the strategy, and the class that users call.
_CONNECTORS = (
    (
        "lightning.pytorch.trainer.connectors.accelerator_connector",
        "_AcceleratorConnector",
        "Trainer",
    ),
    (
        "pytorch_lightning.trainer.connectors.accelerator_connector",
        "_AcceleratorConnector",
        "Trainer",
    ),
    ("lightning.fabric.connector", "_Connector", "Fabric"),
    ("lightning_fabric.connector", "_Connector", "Fabric"),
)


def guard_lightning() -> None:
    """Refuse a ``Trainer`` or ``Fabric`` with which each rank of a job would train alone.

    With ``devices="auto"``, Lightning picks its single-device strategy whenever a process sees at
    most one GPU, and ignores ``WORLD_SIZE``.
    """
    for module, connector, name in _CONNECTORS:
        when_imported(module, functools.partial(_guard, connector, name))


def _guard(connector: str, name: str, module: ModuleType) -> None:
    kind: Any = getattr(module, connector, None)
    if kind is None:
        return
    init = kind.__init__

    @functools.wraps(init)
    def checked_init(self: Any, *args: Any, **kwargs: Any) -> None:
        init(self, *args, **kwargs)
        given = inspect.signature(init).bind(self, *args, **kwargs).arguments
        is_alone = type(self.strategy).__name__ == "SingleDeviceStrategy"
        if is_alone and given.get("strategy", "auto") == "auto":
            _check(name, given.get("devices", "auto"))

    kind.__init__ = checked_init


def _check(name: str, devices: object) -> None:
    size = int(os.environ.get("WORLD_SIZE", "1"))
    if size == 1:
        return
    local_size = int(os.environ.get("LOCAL_WORLD_SIZE", size))
    remedy = f"Pass devices={local_size}, num_nodes={size // local_size}"
    if name == "Trainer":
        remedy += ", or import hpc_dl.lightning and pass strategy='hpc_dl'"
    if devices in ("auto", -1, "-1"):
        raise LaunchError(
            f"{name}(devices={devices!r}) chose a single device, so each of the {size} ranks would "
            f"train its own model. {remedy}. If the ranks are meant to be independent, pass "
            "devices=1"
        )
    # Lightning recommends a single-device Trainer on rank 0 for testing, which needs no warning.
    if os.environ.get("RANK") == "1":
        independent_ranks.check.is_settled = True
        log.warning(
            "%s(devices=%r): each of the %d ranks works alone, with its own model. %s to train "
            "one model",
            name,
            devices,
            size,
            remedy,
        )


# --- the requeue checkpoint -----------------------------------------------------------


def save_lightning_on_request() -> None:
    """Make every ``Trainer.fit`` of this process save Lightning's own requeue checkpoint.

    Under plain sbatch, Lightning answers SIGUSR1 by saving ``hpc_ckpt_N.ckpt``, which the next
    start loads. It does not install that handler if it finds torchrun's variables or another
    handler, as it does in a job from ``hpc-dl submit``. Its handler would also requeue the job,
    even a cancelled one, so ours saves the same file and leaves the requeue to the supervisor.
    """
    for package in ("lightning.pytorch", "pytorch_lightning"):
        when_imported(f"{package}.trainer.connectors.signal_connector", _handle_signal)
        when_imported(f"{package}.trainer.connectors.checkpoint_connector", _note_ckpt_path)


def _note_ckpt_path(module: ModuleType) -> None:
    """Record ``ckpt_path="last"``, which the trainer forgets if there is no checkpoint yet."""
    kind: Any = module._CheckpointConnector
    select = kind._select_ckpt_path

    @functools.wraps(select)
    def select_ckpt_path(connector: Any, state: Any, ckpt_path: Any, *rest: Any, **kw: Any) -> Any:
        connector.hpc_dl_loads_last = ckpt_path == "last"
        return select(connector, state, ckpt_path, *rest, **kw)

    kind._select_ckpt_path = select_ckpt_path


def _handle_signal(module: ModuleType) -> None:
    kind: Any = module._SignalConnector
    register, teardown = kind.register_signal_handlers, kind.teardown

    # Our CheckpointCallback replaces this method on its trainer, and so turns the handler off.
    @functools.wraps(register)
    def register_signal_handlers(connector: Any) -> None:
        register(connector)  # The teardown restores the handlers that this finds.
        trainer, deferred = connector.trainer, signal.getsignal(signal.SIGUSR1)
        cluster = trainer._accelerator_connector.cluster_environment
        if (
            trainer.state.fn == "fit"
            and isinstance(deferred, stop_requests.DeferredSignal)
            and getattr(cluster, "auto_requeue", True)
            # "last" ignores a requeue checkpoint, so keep training toward the next regular one.
            and not getattr(trainer._checkpoint_connector, "hpc_dl_loads_last", False)
            and threading.current_thread() is threading.main_thread()
        ):
            handler = _RequeueSave(trainer)
            signal.signal(signal.SIGUSR1, handler)
            if deferred.received:
                handler.save_after_step()

    @functools.wraps(teardown)
    def teardown_handlers(connector: Any) -> None:
        handler = signal.getsignal(signal.SIGUSR1)
        teardown(connector)
        if isinstance(handler, _RequeueSave) and not connector.trainer.interrupted:
            handler.end_fit()

    kind.register_signal_handlers, kind.teardown = register_signal_handlers, teardown_handlers


class _RequeueSave:
    """The SIGUSR1 handler of one call of ``fit``."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._is_requested = self._is_counted = False

    def __call__(self, number: int, _frame: FrameType | None) -> None:
        stop_requests.intercepted.add(number)  # If `fit` ends first, the script has not stopped.
        if self._trainer.validating and not self._is_requested:
            # Validation may outlast the warning, and changes no state.
            self._is_requested = True
            self._save_and_exit()
        self.save_after_step()

    def save_after_step(self) -> None:
        """Save at the end of a step. Within one, another rank may be blocked in its all-reduce."""
        if self._is_requested:
            return
        self._is_requested = True
        loop = self._trainer.fit_loop.epoch_loop
        advance_end = loop.on_advance_end

        def on_advance_end(*arguments: Any, **options: Any) -> None:
            advance_end(*arguments, **options)
            if not loop._should_accumulate() and self._is_due(loop._batches_that_stepped):
                self._save_and_exit()

        loop.on_advance_end = on_advance_end

    def _is_due(self, step: int) -> bool:
        """Agree on a step through torch's store, so that no step needs a further collective."""
        torch = sys.modules["torch"]
        size, device = self._trainer.world_size, self._trainer.strategy.root_device
        if size == 1 or not torch.distributed.is_initialized():
            return True
        if device.type != "cpu":  # No host may run ahead of the step that another one chooses.
            torch.get_device_module(device).synchronize(device)
        store = torch.distributed.distributed_c10d._get_default_store()
        aware = store.add("hpc_dl/stop/ranks", 0 if self._is_counted else 1)
        self._is_counted = True
        # Once all ranks look here after each step, none can pass the next one unaware.
        return aware >= size and step >= int(
            store.compare_set("hpc_dl/stop/step", "", f"{step + 1}")
        )

    def _save_and_exit(self) -> NoReturn:
        trainer = self._trainer
        for logger in trainer.loggers:
            logger.finalize("finished")
        # Rank 0 names the file, because the others might already see the one that it writes.
        path = trainer._checkpoint_connector.hpc_save_path(trainer.default_root_dir)
        path = trainer.strategy.broadcast(path)
        trainer.save_checkpoint(path)
        message = f"Lightning has saved {path} at step {trainer.global_step}"
        if trainer.is_global_zero:
            print(f"hpc-dl: {message}", file=sys.stderr, flush=True)
        stop_requests.note_final_save()
        raise Interrupted(message)

    def end_fit(self) -> None:
        """Retire the requeue checkpoints of a ``fit`` that is complete.

        Lightning would load them in every later ``test``, ``predict`` or ``fit`` in this directory.
        """
        trainer = self._trainer
        vars(trainer.fit_loop.epoch_loop).pop("on_advance_end", None)
        if self._is_requested:  # A later `fit` must still stop.
            signal.raise_signal(signal.SIGUSR1)
        if "HPC_DL_STARTED_BEFORE" not in os.environ and "hpc_ckpt_" not in str(trainer.ckpt_path):
            return
        if trainer.is_global_zero:
            for path in Path(trainer.default_root_dir).glob("hpc_ckpt_*.ckpt"):
                path.replace(path.with_name(path.name.replace("hpc_ckpt_", "used_requeue_", 1)))
        trainer.strategy.barrier()
