"""Keep Lightning's own requeue checkpoint working in a job from ``hpc-dl submit``.

Under plain sbatch, Lightning answers SIGUSR1 by saving ``hpc_ckpt_N.ckpt``, which the next start
loads. It does not install that handler if it finds torchrun's variables or another handler, as it
does here. Its handler would also requeue the job, even a cancelled one, so this module saves the
same file and leaves the requeue to the supervisor.

This patches private classes of Lightning. It is not in ``hpc_dl.torch.lightning.patches`` because
it is for scripts that import nothing of this package.
"""

import functools
import os
import signal
import sys
import threading
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any, NoReturn

from hpc_dl.core import stop_requests
from hpc_dl.core.import_hooks import when_imported
from hpc_dl.errors import Interrupted


def install() -> None:
    """Make every ``Trainer.fit`` of this process save on a stop request. Imports no Lightning."""
    for package in ("lightning.pytorch", "pytorch_lightning"):
        when_imported(f"{package}.trainer.connectors.signal_connector", _patch)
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


def _patch(module: ModuleType) -> None:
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
