"""Compare Keras runs that were interrupted and resumed with uninterrupted ones.

keras_differential.py all [CASE...]  every case of keras_cases.py for this Keras and backend
keras_differential.py xla [CASE...]  the same with jit_compile=True
keras_differential.py signal FOLDER  two fits, each of which gets SIGTERM in its second step
keras_differential.py part FOLDER    two more steps of a training that suits any size and backend

Each case is killed after every step in turn, so each start resumes from a resumed run. It must end
with the weights, optimizer state, histories and files of a run that was never interrupted. A last
start finds the training complete, and must give the same result again.
"""

import gc
import logging
import os
import signal
import sys
import tempfile
import threading
import traceback
import warnings
from contextlib import contextmanager, suppress
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
from keras_cases import (
    CASES,
    COMPILE_OPTIONS,
    KIND,
    TENSORFLOW,
    Batches,
    Case,
    CrossValidation,
    arrays,
    dataset,
    keras,
    layers,
    net,
    optimizers,
    ours,
    rows,
    stock,
    validated,
)

import hpc_dl.keras as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.checkpoint.parts import part_of
from hpc_dl.errors import CheckpointError, OptionError, UnsupportedError
from hpc_dl.keras.backend import to_numpy
from hpc_dl.keras.callbacks.resume import completed_fits
from hpc_dl.runs import admission
from hpc_dl.training.keras_api import optimizer_variables

EVERY_STEP = {"every_steps": 1, "async_save": False}


class CrashError(Exception):
    pass


class Crash(stock.Callback):
    """Ends the run before the batch that follows a number of them, counted over all fits."""

    def __init__(self, batches):
        super().__init__()
        left = iter(range(batches))
        self.is_due = lambda: next(left, None) is None  # A closure is not saved.

    def on_train_batch_begin(self, batch, logs=None):
        if self.is_due():
            raise CrashError


@contextmanager
def scratch():
    """Yield a directory that all ranks share, and a list that receives rank 0's warnings."""
    messages, handler = [], logging.Handler(logging.WARNING)
    handler.emit = lambda record: messages.append(record.getMessage())
    logging.getLogger("hpc_dl").addHandler(handler)
    with tempfile.TemporaryDirectory() as own:
        try:
            yield Path(hvd.broadcast_object(own)), messages
        finally:
            logging.getLogger("hpc_dl").removeHandler(handler)
            hvd.allgather_object(None)


def start(case, folder, batches=10**6, seed=0):
    """Run a case as a new process would; return the result of each fit, or None after a crash."""
    completed_fits.clear()
    if KIND in TENSORFLOW:
        gc.freeze()  # Freeing the graphs of earlier runs would take longer than the runs.
    keras.backend.clear_session(**({} if KIND == "keras2" else {"free_memory": False}))
    if seed is not None:
        keras.utils.set_random_seed(seed + hvd.rank())
    files = folder / "files"
    files.mkdir(parents=True, exist_ok=True)
    saves = ours.CheckpointCallback(folder / "checkpoints", **EVERY_STEP | case.options)
    first = [Crash(batches), ours.BroadcastGlobalVariablesCallback(0), ours.MetricAverageCallback()]
    results = []

    def fit(model, callbacks, **arguments):
        history = model.fit(callbacks=[*first, *callbacks, saves], verbose=0, **arguments)
        variables = [*model.weights, *optimizer_variables(model.optimizer)]
        results.append([history.epoch, history.history, [np.array(to_numpy(v)) for v in variables]])

    try:
        case.script(fit, files)
    except CrashError:
        return None
    return {"fits": results, "files": {} if hvd.rank() else contents(files)}


def contents(folder):
    import h5py

    found = {}
    for path in folder.iterdir():
        if path.suffix == ".csv":
            found[path.name] = path.read_text()
            continue
        with h5py.File(path) as file:
            names = []
            file.visit(names.append)
            found[path.name] = [file[x][()] for x in names if isinstance(file[x], h5py.Dataset)]
    return found


def finish(case, folder, batches):
    """Start a case until it completes; return its result and the number of crashes."""
    for crashes in range(30):
        if (result := start(case, folder, batches)) is not None:
            return result, crashes
    raise AssertionError("the run makes no progress")


def resumes_exactly(name):
    case = CASES[name]
    # On TensorFlow, Keras begins another batch before it finds the end of such data.
    batches = 2 if name == "unknown length" else 1
    with scratch() as (folder, messages):
        expected = start(case, folder / "straight")
        found, crashes = finish(case, folder / "resumed", batches)
        assert crashes > 1, crashes
        np.testing.assert_equal(found, expected)
        np.testing.assert_equal(start(case, folder / "resumed", 0), expected)
        if name == "synchronized batch norm" and COMPILE_OPTIONS and hvd.rank() == 0:
            assert "runs without XLA" in messages.pop()
        if name == "accumulation":
            messages = [text for text in messages if "backward_passes_per_step" not in text]
        assert not messages, messages
    return crashes


# --- options and messages ---------------------------------------------------------------


def said(messages, text):
    """Return how often rank 0 has logged a text."""
    return hvd.broadcast_object(sum(text in message for message in messages))


def more_epochs_continue_the_training():
    """The earlier end has swapped in the moving average; the training does not continue from it."""
    short, long = (Case(optimizer=CASES["moving average"].optimizer, epochs=n) for n in (1, 2))
    with scratch() as (folder, _):
        start(short, folder / "extended")
        np.testing.assert_equal(start(long, folder / "extended", 3), start(long, folder / "long"))


def the_callback_does_not_change_the_training():
    data = (lambda: {"x": dataset()}) if KIND in TENSORFLOW else arrays
    with scratch() as (folder, _):
        found = start(Case(data=data), folder)["fits"][0][2]
        keras.utils.set_random_seed(hvd.rank())
        model = Case().compile(net())
        broadcast = ours.BroadcastGlobalVariablesCallback(0)
        model.fit(epochs=2, verbose=0, callbacks=[broadcast], **data())
        np.testing.assert_equal(found[:4], model.get_weights())


def losses_are_logged():
    """Unseeded data is logged once per resume, and unsavable state when ``fit`` begins."""

    class Tracker:
        pass

    class Forgetful(stock.Callback):
        def on_train_begin(self, logs=None):
            self.tracker, self.path, self.act = Tracker(), Path("x"), print
            self.late = stock.EarlyStopping()
            if KIND in TENSORFLOW:
                self.average = sys.modules["tensorflow"].train.ExponentialMovingAverage(0.9)

    def unseeded():
        while True:
            yield rows(2, seed=int.from_bytes(os.urandom(4)))

    case = Case(lambda _: [Forgetful()], lambda: {"x": unseeded(), "steps_per_epoch": 2})
    with scratch() as (folder, messages):
        assert start(case, folder, 0) is None
        lost = ["'tracker'", "'late'", *(["'average'"] if KIND in TENSORFLOW else [])]
        assert said(messages, "callback Forgetful") == len(lost)
        assert all(said(messages, name) == 1 for name in lost)
        start(case, folder, 3)
        assert said(messages, "not reproducible") == 0
        assert start(case, folder, 1)["fits"][0][0] == [0, 1]
        assert said(messages, "not reproducible") == 1


def another_fit_is_refused():
    """A restarted script has skipped its first fit, and comes with a fold, a trial or a stage."""

    def frozen():
        model = net()
        model.layers[0].trainable = False
        return model

    def fold():
        x, y = rows()
        y[3] = 1 - y[3]
        return {"x": x, "y": y, "batch_size": 2}

    def dropping(rate):
        return lambda: net(layers.Dropout(rate))

    def regularized(factor):
        return lambda: net(layers.Dense(2, kernel_regularizer=keras.regularizers.L2(factor)))

    def decaying(steps):
        return lambda: optimizers.SGD(optimizers.schedules.CosineDecay(0.1, steps))

    def sequence(seed):
        return lambda: {"x": Batches(seed), "shuffle": False}

    faster = Case(optimizer=lambda: optimizers.SGD(0.3, momentum=0.9), epochs=2)
    others = [
        (Case(epochs=1), Case(data=fold, epochs=1), "other data"),
        (Case(epochs=1), faster, "optimizer.learning_rate from 0.2"),
        (Case(model=dropping(0.1)), Case(model=dropping(0.2)), "rate of layer . was 0.1"),
        (Case(data=sequence(0)), Case(data=sequence(1)), "other data"),
        (Case(model=regularized(0.1)), Case(model=regularized(0.2)), "l2 of kernel_regularizer"),
        (Case(epochs=1), Case(compiled=lambda: {"loss_weights": [2.0]}), "loss_weights"),
        (Case(model=frozen), Case(epochs=3), "directory"),
        (Case(optimizer=decaying(5)), Case(optimizer=decaying(9)), "decay_steps of the schedule"),
    ]
    with scratch() as (folder, messages):
        for number, (first, second, cause) in enumerate(others):
            expected = start(first, folder / str(number))
            with pytest.raises(CheckpointError, match=cause):
                start(second, folder / str(number))
            np.testing.assert_equal(start(first, folder / str(number), 0), expected)
        assert said(messages, "cannot confirm") == 0
        start(others[0][0], folder / "0", seed=7)  # The next member of an ensemble.
        assert said(messages, "cannot confirm") == 1


def unseeded_fits_resume():
    """Only a finished fit that nothing else identifies needs ``replay_batches=False``."""

    def unseeded():
        return {"x": Batches(int.from_bytes(os.urandom(4)))}

    stages = type(CASES["fine-tuning"])(data=unseeded)
    with scratch() as (folder, messages):
        assert start(Case(data=unseeded, epochs=1), folder, 2, seed=None) is None
        assert start(Case(data=unseeded, epochs=1), folder, 1, seed=None) is not None
        expected = start(Case(data=unseeded), folder, 3, seed=None)
        with pytest.raises(CheckpointError, match="replay_batches=False"):
            start(Case(data=unseeded), folder, seed=None)
        trusting = Case(data=unseeded, options={"replay_batches": False})
        np.testing.assert_equal(start(trusting, folder, 0, seed=None), expected)
        assert said(messages, "cannot confirm") == 1
        assert start(stages, folder / "stages", 8, seed=None) is None
        assert start(stages, folder / "stages", 4, seed=None) is not None


def a_source_with_its_own_generator_is_exact_or_named():
    case = Case(data=lambda: {"x": Batches(noise=0.1), "shuffle": False}, epochs=3)
    with scratch() as (folder, messages):
        expected = start(case, folder / "straight")
        start(case, folder / "first", 3)
        np.testing.assert_equal(start(case, folder / "first"), expected)
        assert said(messages, "not reproducible") == 0
        start(case, folder / "second", 6)
        start(case, folder / "second")
        assert said(messages, "not reproducible") == 1


def a_start_time_belongs_to_its_process():
    """A rollback keeps it, and a restart does not."""
    clock, seen = iter(range(99)), []

    class Budget(stock.Callback):
        def on_train_begin(self, logs=None):
            self.started = next(clock)

        def on_train_batch_end(self, batch, logs=None):
            seen.append(self.started)

    x, y = rows(8)
    y[4:6] *= np.nan
    data = {"x": x, "y": y, "batch_size": 2, "shuffle": False}
    case = Case(lambda _: [Budget()], lambda: data, options={"on_divergence": "rollback"}, epochs=1)
    with scratch() as (folder, messages):
        start(case, folder, 1)
        start(case, folder)
        assert next(clock) == 3
        assert seen[0] == 0, seen
        assert set(seen[1:]) == {1}, seen
        assert said(messages, "callback Budget has set 'started'") == 1


def a_rollback_skips_the_offending_batch():
    def data(poisoned):
        x, y = rows(8)
        y[4:6] *= np.nan
        keep = slice(None) if poisoned else [0, 1, 2, 3, 6, 7]
        return {"x": x[keep], "y": y[keep], "batch_size": 2, "shuffle": False}

    case = Case(data=lambda: data(True), options={"on_divergence": "rollback", "every_steps": 3})
    with scratch() as (folder, _):
        found = start(case, folder / "poisoned")["fits"][0]
        expected = start(Case(data=lambda: data(False)), folder / "clean")["fits"][0]
        np.testing.assert_equal([found[0], found[2]], [expected[0], expected[2]])


def an_error_after_a_divergence_rolls_back():
    """A callback refuses NaN before the checkpointer has seen the step."""

    def refuse_nan(batch, logs):
        if KIND == "jax":  # Keras empties the variables during an epoch.
            model.state_sync()
        if not np.isfinite(to_numpy(model.weights[0])).all():
            raise ValueError("Input contains NaN")

    x, y = rows(8)
    y[4:6] *= np.nan
    model = Case().compile(net())
    with scratch() as (folder, _):
        callbacks = [
            ours.BroadcastGlobalVariablesCallback(0),
            stock.LambdaCallback(on_batch_end=refuse_nan),
            ours.CheckpointCallback(folder, on_divergence="rollback", **EVERY_STEP),
        ]
        model.fit(x, y, 2, shuffle=False, verbose=0, callbacks=callbacks)
    assert int(to_numpy(model.optimizer.iterations)) == 3


def a_script_may_restore_by_itself():
    """It repeats interrupted epochs, keeps the best value, and can move to the one-line form."""

    def run(folder, batches, epochs=3):
        keras.utils.set_random_seed(0)
        model, ended = Case().compile(net()), []
        stops = stock.EarlyStopping(patience=9)
        with Checkpointer(folder / "checkpoints", **EVERY_STEP).track(model=model) as checkpoint:
            done = checkpoint.restore() or 0
            notes = stock.LambdaCallback(on_epoch_end=lambda epoch, logs: ended.append(epoch))
            callbacks = [Crash(batches), stops, notes, ours.CheckpointCallback(checkpoint, done)]
            with suppress(CrashError):
                options = {"initial_epoch": done // 3, "epochs": epochs, "callbacks": callbacks}
                model.fit(verbose=0, **options, **validated())
        return ended, stops.best_epoch, stops.wait

    with scratch() as (folder, _):
        found = [run(folder, batches) for batches in (2, 4, 4)]
        assert [ended for ended, *_ in found] == [[], [0], [1]], found
        if hvd.size() == 1:
            assert found[-1][1:] == (0, 1), found
        assert start(Case(epochs=3), folder, 2)["fits"][0][0] == [2]


def a_checkpointer_saves_and_restores_within_an_epoch():
    """On JAX, the variables are empty at that time."""
    weights = []

    def after_batch(batch, logs):
        if batch == 0:
            checkpoint.save(1)
        if batch == 2:
            if KIND == "jax":
                with pytest.raises(UnsupportedError, match="also track the model"):
                    part_of("layer", model.layers[0]).state()
            assert checkpoint.restore() == 1

    for steps in (1, 3):
        keras.utils.set_random_seed(0)
        model = Case().compile(net())
        with scratch() as (folder, _), Checkpointer(folder).track(model=model) as checkpoint:
            saves = stock.LambdaCallback(on_batch_end=after_batch)
            model.fit(verbose=0, callbacks=[saves], **arrays(2 * steps, shuffle=False))
        weights.append([np.array(to_numpy(v)) for v in optimizer_variables(model.optimizer)])
        weights[-1] += model.get_weights()
    np.testing.assert_equal(*weights)


def steps_without_a_save_leave_jax_alone():
    """They neither fill the variables nor convert the logs, which would wait for the device."""
    if KIND != "jax":
        return
    from keras.src.utils import python_utils

    counts = []
    for steps in (3, 12):
        model, calls = Case().compile(net()), []
        fill, convert = model._get_jax_state, python_utils.pythonify_logs

        def note_conversion(logs, calls=calls, convert=convert):
            if logs and threading.current_thread() is threading.main_thread():
                calls.append("convert")
            return convert(logs)

        with (
            scratch() as (folder, _),
            mock.patch.object(python_utils, "pythonify_logs", note_conversion),
            mock.patch.object(type(model), "_get_jax_state", side_effect=fill) as filled,
        ):
            saves = ours.CheckpointCallback(folder, every_steps=100, async_save=False)
            callbacks = [ours.BroadcastGlobalVariablesCallback(0), saves]
            model.fit(verbose=0, callbacks=callbacks, **arrays(2 * steps))
        counts.append((filled.call_count, len(calls)))
    assert counts[0] == counts[1], counts


def mistakes_are_named():
    with pytest.raises(OptionError, match="every_steps"):
        ours.CheckpointCallback("checkpoints", every_step=1)
    with pytest.raises(OptionError, match="done=3"):
        ours.CheckpointCallback("checkpoints", 3)
    with scratch() as (folder, _):
        start(Case(), folder, 1)
        with pytest.raises(OptionError, match="initial_epoch=1"):
            start(Case(data=lambda: arrays(initial_epoch=1)), folder)
        with pytest.raises(OptionError, match="BackupAndRestore"):
            start(Case(lambda files: [stock.BackupAndRestore(str(files))]), folder)
        if KIND in ("tensorflow", "torch") and hvd.size() > 1:
            swaps = CASES["swapped average"]
            case = Case(
                swaps.callbacks, optimizer=swaps.optimizer, distributed={"shard": "optimizer"}
            )
            with pytest.raises(UnsupportedError, match="SwapEMAWeights"):
                start(case, folder / "sharded")


CHECKS = (
    losses_are_logged,
    mistakes_are_named,
    more_epochs_continue_the_training,
    the_callback_does_not_change_the_training,
    a_rollback_skips_the_offending_batch,
    an_error_after_a_divergence_rolls_back,
    a_script_may_restore_by_itself,
)
#: These are not part of the quick selection on torch.
MORE_CHECKS = (
    another_fit_is_refused,
    unseeded_fits_resume,
    a_source_with_its_own_generator_is_exact_or_named,
    a_start_time_belongs_to_its_process,
    a_checkpointer_saves_and_restores_within_an_epoch,
    steps_without_a_save_leave_jax_alone,
)


def train_until_signal(folder):
    def before_batch(batch, logs):
        if batch == 1:
            os.kill(os.getpid(), signal.SIGTERM)

    stops = stock.LambdaCallback(on_batch_begin=before_batch)
    case = CrossValidation(lambda _: [stops], optimizer=CASES["moving average"].optimizer)
    print("epochs", [epochs for epochs, *_ in start(case, Path(folder))["fits"]])


def train_a_part(folder):
    """The last part compares the result with plain Keras on the global batches."""
    x = np.random.default_rng(0).normal(size=(16, 3)).astype("float32")

    def model():
        made = net(layers.Dropout(1e-9))  # It has a seed, but no effect.
        dice = np.random.default_rng(1)
        made.set_weights([dice.normal(size=w.shape) for w in made.get_weights()])
        return made

    own = x[hvd.rank() :: hvd.size()]
    data = {"x": own, "y": own[:, :1], "batch_size": 4 // hvd.size(), "shuffle": False}
    case = Case(data=lambda: data, model=model, optimizer=lambda: optimizers.Adam(0.1))
    if (result := start(case, Path(folder), 2)) is not None:
        control = model()
        control.compile(case.optimizer(), "mse")
        control.fit(x, x[:, :1], 4, 2, verbose=0, shuffle=False)
        for found, expected in zip(result["fits"][0][2], control.get_weights(), strict=False):
            np.testing.assert_allclose(found, expected, 1e-4, 1e-5)
        print("equals the control")


def main(mode, *names):
    admission.remember_model = lambda *_: None  # A new model stands for a restarted process.
    warnings.simplefilter("ignore")
    hvd.init()
    if mode in ("signal", "part"):
        (train_until_signal if mode == "signal" else train_a_part)(*names)
        return
    if mode == "xla":
        COMPILE_OPTIONS["jit_compile"] = True
    logging.getLogger("hpc_dl.checkpoint").setLevel(logging.WARNING)
    jobs = {name: lambda x=name: resumes_exactly(x) for name in CASES if KIND in CASES[name].kinds}
    jobs |= {check.__name__: check for check in (*CHECKS, *MORE_CHECKS)}
    failed = []
    for name in [name for name in names or jobs if name in jobs]:
        try:
            outcome = f"passed {name}: {jobs[name]() or 0} restarts"
        except (Exception, pytest.fail.Exception):
            outcome = f"FAILED {name} on rank {hvd.rank()}: {traceback.format_exc()}"
            failed.append(name)
        if hvd.rank() == 0 or name in failed:
            print(outcome, flush=True)
    assert not failed, failed


if __name__ == "__main__":
    main(*sys.argv[1:])
