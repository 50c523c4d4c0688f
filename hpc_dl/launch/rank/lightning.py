"""Lightning's requeue checkpoint, for scripts without hpc_dl. Tested on Lightning 2.4 and 2.6.

The launcher installs these patches without importing torch or Lightning, so they cannot live in
``hpc_dl.torch.lightning.patches``. Each is applied when the script imports Lightning.
"""

import functools
import os
import signal
import sys
import threading
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from types import FrameType
from typing import Any, NoReturn

from hpc_dl.cluster.launcher_env import STARTED_BEFORE, real_path
from hpc_dl.core.patching import patch
from hpc_dl.errors import Interrupted
from hpc_dl.runs import resuming
from hpc_dl.runs.run_files import RESUMES
from hpc_dl.stopping import stop_requests

_PACKAGES = ("lightning.pytorch", "pytorch_lightning")
_CONNECTOR = "trainer.connectors.checkpoint_connector"
_CHECKPOINTS = f"{_CONNECTOR}._CheckpointConnector"
_SIGNALS = "trainer.connectors.signal_connector._SignalConnector"
#: How often and how long a validating rank waits for the others after a stop request.
_PAUSES = 3
_PAUSE_SECONDS = 10.0


def save_lightning_on_request() -> None:
    """Make every ``Trainer.fit`` of this process save Lightning's own requeue checkpoint.

    Under plain sbatch, Lightning answers SIGUSR1 by saving ``hpc_ckpt_N.ckpt``, which the next
    start loads. It does not install that handler if it finds torchrun's variables or another
    handler, as it does in a job from ``hpc-dl submit``. Its handler would also requeue the job,
    even a cancelled one, so ours only saves, and leaves the requeue to the supervisor.
    """
    check_lightnings_checkpoints()
    _save_on_request.install()


def check_lightnings_checkpoints() -> None:
    """Keep the requeue checkpoints of different runs apart. Call it before ``Trainer.fit``."""
    _check_checkpoints.install()


# A wrapped rank installs this during `import torch`, when Lightning's package may be half imported.
@patch(
    *(f"{package}.{_CONNECTOR}" for package in _PACKAGES),
    replaces=[
        "_CheckpointConnector._hpc_resume_path",
        "_CheckpointConnector._select_ckpt_path",
        "_CheckpointConnector.dump_checkpoint",
        "_CheckpointConnector.resume_start",
    ],
    feature="the check of whose checkpoint a Trainer loads, or its save on a stop request",
)
def _check_checkpoints(module: Any) -> None:
    _note_ckpt_path(module._CheckpointConnector)
    _keep_runs_apart(module._CheckpointConnector)


@patch(
    *_PACKAGES,
    replaces=[f"{_SIGNALS}.register_signal_handlers", f"{_SIGNALS}.teardown"],
    reads=[
        f"{_CHECKPOINTS}.hpc_save_path",
        "loops._TrainingEpochLoop._should_accumulate",
        "loops._TrainingEpochLoop.on_advance_end",
        "torch.distributed.distributed_c10d:_get_default_store",
    ],
    feature="a Trainer's save on a stop request",
)
def _save_on_request(package: Any) -> None:
    # Other runs would load a checkpoint that is not kept apart. That patch warns for both.
    if not _check_checkpoints.problem(f"{package.__name__}.{_CONNECTOR}"):
        _handle_signal(package.trainer.connectors.signal_connector._SignalConnector)


def _note_ckpt_path(kind: Any) -> None:
    """Record the kind of ``ckpt_path``, which the trainer forgets once it has found a file."""
    select = kind._select_ckpt_path

    @functools.wraps(select)
    def select_ckpt_path(connector: Any, state: Any, ckpt_path: Any, *rest: Any, **kw: Any) -> Any:
        connector.hpc_dl_loads_last = ckpt_path == "last"
        connector.hpc_dl_is_named = ckpt_path not in (None, "last", "hpc")
        return select(connector, state, ckpt_path, *rest, **kw)

    kind._select_ckpt_path = select_ckpt_path


def _keep_runs_apart(kind: Any) -> None:
    """Mark each checkpoint with its run, and keep Lightning from finding those of other runs."""
    from hpc_dl.launch.rank import lightning_checkpoints as checkpoints
    from hpc_dl.runs.admission import new_facts

    dump = kind.dump_checkpoint
    resume = kind.resume_start
    find = kind._hpc_resume_path.fget

    @functools.wraps(dump)
    def dump_checkpoint(connector: Any, *args: Any, **kwargs: Any) -> Any:
        mark = {checkpoints.KEY: new_facts() if connector.trainer.is_global_zero else {}}
        return dump(connector, *args, **kwargs) | mark

    @functools.wraps(resume)
    def resume_start(connector: Any, *args: Any, **kwargs: Any) -> None:
        resume(connector, *args, **kwargs)
        is_named = connector._user_managed or getattr(connector, "hpc_dl_is_named", True)
        if connector._ckpt_path and not is_named:
            trainer = connector.trainer
            path = Path(connector._ckpt_path)
            is_fit = trainer.state.fn == "fit"
            checkpoints.check(path, connector._loaded_checkpoint, is_fit, trainer.is_global_zero)
            if is_fit and trainer.is_global_zero and checkpoints.is_for_requeue(str(path)):
                resuming.report(RESUMES)

    def hpc_resume_path(connector: Any) -> Any:
        if (folder := _local_root(connector.trainer)) is None:
            return find(connector)
        path = checkpoints.newest(folder)
        return path and str(path)

    kind.dump_checkpoint = dump_checkpoint
    kind.resume_start = resume_start
    kind._hpc_resume_path = property(hpc_resume_path)


def _local_root(trainer: Any) -> Path | None:
    """Return the directory of a trainer's requeue checkpoints, unless it is a URL."""
    root = str(trainer.default_root_dir)
    # Other jobs must see a reserved name at once, which they would not in a mirror of 0.3.0.
    return None if "://" in root else Path(real_path(root))


def _handle_signal(kind: Any) -> None:
    register = kind.register_signal_handlers
    teardown = kind.teardown

    # Our CheckpointCallback replaces this method on its trainer, and so turns the handler off.
    @functools.wraps(register)
    def register_signal_handlers(connector: Any) -> None:
        on_sigterm = signal.getsignal(signal.SIGTERM)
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
            # After scancel, Lightning's own handler would exit without saving.
            if on_sigterm is signal.SIG_DFL or isinstance(on_sigterm, stop_requests.DeferredSignal):
                signal.signal(signal.SIGTERM, handler)
            handler.is_requested |= deferred.received or getattr(on_sigterm, "received", False)

    @functools.wraps(teardown)
    def teardown_handlers(connector: Any) -> None:
        handler = signal.getsignal(signal.SIGUSR1)
        teardown(connector)
        if isinstance(handler, _RequeueSave):
            handler.end_fit()

    kind.register_signal_handlers, kind.teardown = register_signal_handlers, teardown_handlers


class _RequeueSave:
    """The stop signals' handler for one call of ``fit``.

    A handler may interrupt any code, so it only sets a flag. The ranks save between two batches:
    within one, another rank may be blocked in a collective.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.is_requested = self._is_counted = False
        self._pauses = 0
        loop = trainer.fit_loop.epoch_loop
        strategy = trainer.strategy
        advance_end = loop.on_advance_end
        validate = strategy.validation_step

        def on_advance_end(*arguments: Any, **options: Any) -> None:
            advance_end(*arguments, **options)
            may_save = self.is_requested and not loop._should_accumulate()
            if may_save and self._is_due(loop._batches_that_stepped):
                self._save_and_exit()

        # Validation may outlast the warning.
        def validation_step(*arguments: Any, **options: Any) -> Any:
            output = validate(*arguments, **options)
            if self.is_requested and trainer.validating and self._all_pause(loop.total_batch_idx):
                self._save_and_exit()
            return output

        loop.on_advance_end = on_advance_end
        strategy.validation_step = validation_step

    def __call__(self, number: int, _frame: FrameType | None) -> None:
        stop_requests.intercepted.add(number)  # If `fit` ends first, the script has not stopped.
        self.is_requested = True

    def _synchronized_store(self) -> Any:
        """Wait for the device, and return torch's store, or None if this rank is alone."""
        torch, device = sys.modules["torch"], self._trainer.strategy.root_device
        if self._trainer.world_size == 1 or not torch.distributed.is_initialized():
            return None
        if device.type != "cpu":  # No host may run ahead of a collective that it has queued.
            torch.get_device_module(device).synchronize(device)
        return torch.distributed.distributed_c10d._get_default_store()

    def _is_due(self, step: int) -> bool:
        """Agree on a step through torch's store, so that no step needs a further collective."""
        if (store := self._synchronized_store()) is None:
            return True
        aware = store.add("hpc_dl/stop/ranks", 0 if self._is_counted else 1)
        self._is_counted = True
        if aware < self._trainer.world_size:
            return False
        # Once all ranks look here after each step, none can pass the next one unaware.
        return step >= int(store.compare_set("hpc_dl/stop/step", "", f"{step + 1}"))

    def _all_pause(self, step: int) -> bool:
        """Wait briefly for the other ranks, and return whether all of them are waiting here.

        Ranks validate at their own pace, so they cannot agree on a batch in advance. One that does
        not come may be in a collective that needs this rank, which therefore continues. If every
        pause fails, the ranks save after the next training step.
        """
        while self._pauses < _PAUSES:
            if (store := self._synchronized_store()) is None:
                return True
            self._pauses += 1
            key = f"hpc_dl/stop/pause-{step}-{self._pauses}"
            if store.check([key]):  # The others have given up on this pause.
                continue
            is_last = store.add(f"{key}/ranks", 1) == self._trainer.world_size
            if not is_last:
                with suppress(RuntimeError):  # A timeout. A lost store raises again below.
                    store.wait([key], timedelta(seconds=_PAUSE_SECONDS))
            # The last rank to arrive or the first to give up decides for all.
            decision: bytes = store.compare_set(key, "", "save" if is_last else "continue")
            store.set(key, decision)  # Unlike compare_set, this is sure to wake the others.
            return decision == b"save"
        return False

    def _save_and_exit(self) -> NoReturn:
        from hpc_dl.launch.rank.lightning_checkpoints import reserve

        trainer = self._trainer
        for logger in trainer.loggers:
            logger.finalize("finished")
        # Rank 0 names the file, because the others might already see the one that it writes.
        folder, path = _local_root(trainer), ""
        if trainer.is_global_zero and folder is not None:
            path = str(reserve(folder))
        elif trainer.is_global_zero:
            path = trainer._checkpoint_connector.hpc_save_path(trainer.default_root_dir)
        path = trainer.strategy.broadcast(path)
        trainer.save_checkpoint(path)
        message = f"Lightning has saved {path} at step {trainer.global_step}"
        if trainer.is_global_zero:
            hint = "a later job of this experiment continues from it, so delete it to start over"
            print(f"hpc-dl: {message}; {hint}", file=sys.stderr, flush=True)
        stop_requests.note_final_save()
        raise Interrupted(message)

    def end_fit(self) -> None:
        """Unwrap the trainer, and retire the requeue checkpoints of a ``fit`` that is complete.

        Lightning would load them in every later ``test``, ``predict`` or ``fit`` in this directory.
        """
        from hpc_dl.launch.rank.lightning_checkpoints import is_for_requeue, retire

        trainer = self._trainer
        vars(trainer.fit_loop.epoch_loop).pop("on_advance_end", None)
        vars(trainer.strategy).pop("validation_step", None)
        if trainer.interrupted:
            return
        if self.is_requested:  # A later `fit` must still stop.
            signal.raise_signal(signal.SIGUSR1)
        has_loaded = is_for_requeue(str(trainer.ckpt_path))
        if STARTED_BEFORE not in os.environ and not has_loaded:
            return
        if trainer.is_global_zero and (folder := _local_root(trainer)) is not None:
            retire(folder, with_unmarked=has_loaded)
        trainer.strategy.barrier()
