"""What only Keras on JAX has to get right: one XLA program trains on the batches of all ranks."""

import os
import re
import threading
from contextlib import suppress
from pathlib import Path

import jax
import keras
import numpy as np
import pytest
from jax.experimental.sparse import BCOO
from keras import layers
from keras_training import batch, equal_on_all_ranks, furthest, model, shard

import hpc_dl.keras as hvd
from hpc_dl.errors import MismatchError, ReplicaDivergenceError, UnsupportedError
from hpc_dl.health import probe
from hpc_dl.keras.jax import step as global_step
from hpc_dl.world import Group, reports

pytestmark = [pytest.mark.slow, pytest.mark.ranks(2, backend="jax")]

SGD = keras.optimizers.SGD


@pytest.fixture(autouse=True)
def _world():
    hvd.init()
    if hvd.size() == 1:
        pytest.skip("one rank runs plain Keras")


def distributed(net, **options):
    net.compile(hvd.DistributedOptimizer(SGD(0.1, momentum=0.9)), "mse", **options)
    return net


def own_and_whole(sizes):
    """Return this rank's samples for batches of these sizes, and those of all ranks, in order."""
    whole = [batch(number, rows * hvd.size()) for number, rows in enumerate(sizes)]
    own = [[np.split(x, hvd.size())[hvd.rank()] for x in pair] for pair in whole]
    return ([np.concatenate(x) for x in zip(*pairs, strict=True)] for pairs in (own, whole))


def broadcast():
    return hvd.callbacks.BroadcastGlobalVariablesCallback(0)


@pytest.mark.parametrize(("steps_per_execution", "synchronized"), [(1, False), (2, True)])
def test_dropout_batch_norm_and_a_partial_batch_equal_one_process(
    steps_per_execution, synchronized
):
    def make(seed, synchronized):
        keras.utils.set_random_seed(seed)
        norm = layers.BatchNormalization(synchronized=synchronized)
        return keras.Sequential([layers.Dense(4), layers.Dropout(0.5), norm, layers.Dense(3)])

    own, whole = own_and_whole([4, 4, 4, 3])
    options = {"epochs": 2, "shuffle": False, "verbose": 0}
    alone = make(0, synchronized=False)
    alone.compile(SGD(0.1, momentum=0.9), "mse")
    expected = alone.fit(*whole, batch_size=4 * hvd.size(), **options).history
    net = distributed(make(hvd.rank(), synchronized), steps_per_execution=steps_per_execution)
    got = net.fit(*own, batch_size=4, callbacks=[broadcast()], **options).history
    assert furthest(alone.get_weights(), net.get_weights()) <= 2e-5
    assert got["loss"] == pytest.approx(expected["loss"], rel=1e-5)
    assert equal_on_all_ranks(net.get_weights())


def test_variables_are_broadcast_together():
    net = keras.Sequential([keras.Input((2,)), *[layers.Dense(2) for _ in range(10)]])
    group = hvd.global_process_set.group()
    before = group.calls
    hvd.broadcast_variables(net.weights, 0)
    assert group.calls - before == 2  # the comparison of the shapes, and one broadcast
    assert equal_on_all_ranks(net.get_weights())


class Doubled(keras.Sequential):
    """A stateless training step, as in the guides of keras.io."""

    def train_step(self, state, data):
        trainable, others, slots, metrics = state

        def loss_of(values):
            predicted, updated = self.stateless_call(values, others, data[0], training=True)
            return 2 * ((predicted - data[1]) ** 2).mean(), updated

        (loss, others), gradients = jax.value_and_grad(loss_of, has_aux=True)(trainable)
        trainable, slots = self.optimizer.stateless_apply(slots, gradients, trainable)
        return {"own": loss}, (trainable, others, slots, metrics)


@pytest.mark.system
def test_a_custom_step_equals_one_process():
    own, whole = own_and_whole([4, 4])
    alone, net = (Doubled([keras.Input((5,)), model()]) for _ in range(2))
    alone.compile(SGD(0.1, momentum=0.9), "mse")
    expected = alone.fit(*whole, batch_size=4 * hvd.size(), shuffle=False, verbose=0).history
    got = distributed(net).fit(*own, batch_size=4, shuffle=False, verbose=0).history
    assert furthest(alone.get_weights(), net.get_weights()) <= 1e-5
    assert got["own"] == pytest.approx(expected["own"], rel=1e-5)


def test_the_step_has_an_all_reduce_and_no_host_callback(monkeypatch):
    programs, jit = [], jax.jit

    def recording_jit(function, **options):
        compiled = jit(function, **options)

        def run(*args):
            programs.append(compiled.lower(*args).compile().as_text())
            return compiled(*args)

        return run

    monkeypatch.setattr("keras.src.backend.jax.trainer.jit", recording_jit)
    distributed(model()).train_on_batch(*shard(0, 4 * hvd.size()))
    (program,) = programs
    assert "all-reduce" in program
    assert not re.search(
        r"all-gather|custom_call_target=\"[^\"]*callback|is_host_transfer", program
    )


def test_only_the_event_loop_of_gloo_has_the_batch_policy():
    policies = []
    for thread in Path("/proc/self/task").iterdir():
        with suppress(ProcessLookupError):
            policies.append(os.sched_getscheduler(int(thread.name)))
    assert policies.count(os.SCHED_BATCH) == 1
    assert os.sched_getscheduler(0) == os.SCHED_OTHER


def test_the_callbacks_neither_read_nor_assign_the_state_in_each_step(monkeypatch):
    net, syncs, readers = distributed(model()), [], set()
    net.train_on_batch(*shard(0, 2 * hvd.size()))
    sync, convert = type(net).state_sync, keras.src.utils.python_utils.pythonify_logs

    def counted_sync(self):
        syncs.append(not self._jax_state_synced)
        sync(self)

    def noted_convert(logs):
        if logs and isinstance(logs.get("loss"), jax.Array) and not net._jax_state_synced:
            readers.add(threading.current_thread())
        return convert(logs)

    monkeypatch.setattr(type(net), "state_sync", counted_sync)
    monkeypatch.setattr("keras.src.utils.python_utils.pythonify_logs", noted_convert)
    callbacks = [
        *(broadcast(), hvd.callbacks.MetricAverageCallback(), hvd.callbacks.ReportCallback()),
        keras.callbacks.EarlyStopping("loss"),
    ]
    net.fit(*shard(0, 40 * hvd.size()), batch_size=2, verbose=0, callbacks=callbacks)
    reports.close(complete=False)  # Later tests in this process have their own run directories.
    assert sum(syncs) == 1
    assert threading.current_thread() not in readers


def test_the_state_is_made_global_only_after_a_callback_has_accessed_it(monkeypatch):
    converted, counts, to_global = [], [], global_step._to_global

    def recording(x, batch_axis=None):
        if batch_axis is None:
            converted.append(x.shape)
        return to_global(x, batch_axis)

    class Halve(keras.callbacks.Callback):
        def on_train_batch_end(self, batch, logs=None):
            counts.append(len(converted))
            converted.clear()
            if batch == 2:
                self.model.set_weights([w / 2 for w in self.model.get_weights()])

    monkeypatch.setattr(global_step, "_to_global", recording)
    _, whole = own_and_whole([4] * 5)
    options = {"batch_size": 4 * hvd.size(), "shuffle": False, "verbose": 0}
    alone, net = model(), model()
    for each in (alone, net):
        each.compile(SGD(0.1, momentum=0.9), "mse")
    hvd.fit(net, *whole, callbacks=[Halve()], **options)
    assert [bool(count) for count in counts] == [True, False, False, True, False]
    alone.fit(*whole, callbacks=[Halve()], **options)
    assert furthest(alone.get_weights(), net.get_weights()) <= 1e-5


def test_a_sparse_batch_is_refused():
    net = distributed(keras.Sequential([keras.Input((3,)), layers.Dense(1)]))
    net.make_train_function()
    sparse = BCOO.fromdense(np.eye(3, dtype=np.float32))
    state = net._get_jax_state(True, True, True, True)
    with pytest.raises(UnsupportedError, match="pass dense arrays"):
        net.train_function(state, iter([(sparse, jax.numpy.ones(3))]))


def test_a_checkpoint_callback_counts_steps_before_other_callbacks(tmp_path):
    directory = hvd.broadcast_object(tmp_path)
    callbacks = [hvd.callbacks.CheckpointCallback(directory), broadcast()]
    distributed(model()).fit(
        *shard(0, 6 * hvd.size()), batch_size=2, verbose=0, callbacks=callbacks
    )
    hvd.allgather_object(None)
    assert list(directory.glob("step-000000003*"))


def test_metrics_are_combined_once():
    """Those of training are global already, and those of validation are not."""
    own, whole = own_and_whole([4, 4])

    def history(optimizer, data, callbacks):
        net = keras.Sequential([model(), layers.Activation("sigmoid")])
        net.compile(optimizer, "mse", metrics=[keras.metrics.TruePositives(name="hits")])
        data = data[0], (data[1] > 0).astype("float32")
        options = {"batch_size": len(data[0]) // 2, "shuffle": False, "verbose": 0}
        return net.fit(*data, validation_data=data, callbacks=callbacks, **options).history

    expected = history(SGD(0.1), whole, [])
    got = history(hvd.DistributedOptimizer(SGD(0.1)), own, [hvd.callbacks.MetricAverageCallback()])
    assert expected["hits"][0] > 0
    assert got == {name: pytest.approx(values, rel=1e-5) for name, values in expected.items()}


def test_one_rank_may_evaluate_predict_save_and_load(tmp_path):
    net, (x, y) = distributed(model()), shard(0, 8 * hvd.size())

    def alone(*_):
        if hvd.rank() == 0:
            predicted = net.predict(x[:3], verbose=0)
            assert predicted.shape == (3, 3)
            loss = net.evaluate(x[:3], y[:3], verbose=0)
            assert loss == pytest.approx(((predicted - y[:3]) ** 2).mean(), rel=1e-5)
            net.save(tmp_path / "net.keras")
            net.set_weights(hvd.load_model(tmp_path / "net.keras").get_weights())

    callbacks = [keras.callbacks.LambdaCallback(on_epoch_end=alone)]
    net.fit(x, y, batch_size=4, epochs=2, verbose=0, callbacks=callbacks)
    assert equal_on_all_ranks(net.get_weights())


def test_weights_that_were_not_broadcast_are_found_without_a_callback():
    net = distributed(model(seed=hvd.rank()))
    with pytest.raises(ReplicaDivergenceError, match=r"after step 1 .*hidden/kernel"):
        net.fit(*shard(0, 8 * hvd.size()), batch_size=4, verbose=0)
    hvd.broadcast_global_variables(0, net)
    net.fit(*shard(0, 8 * hvd.size()), batch_size=4, verbose=0)


def test_unequal_batches_and_models_are_errors_on_all_ranks():
    net, is_last = distributed(model()), hvd.rank() == hvd.size() - 1
    with pytest.raises(MismatchError, match=r"same shape.*float32\[3, 5\].*float32\[2, 5\]"):
        net.fit(*batch(0, 7 - is_last), batch_size=4, verbose=0)
    with pytest.raises(MismatchError, match=r"same number.*no further batch"):
        net.fit((batch(n, 4) for n in range(4 - is_last)), verbose=0, shuffle=False)
    assert equal_on_all_ranks(net.get_weights())
    other = model()
    other.layers[0].trainable = is_last
    with pytest.raises(MismatchError, match="kernel"):
        distributed(other).train_on_batch(*batch(0, 4))


def test_an_optimizer_may_be_wrapped_after_it_has_trained_and_after_shutdown():
    net = model()
    net.compile(SGD(0.1), "mse")
    net.train_on_batch(*shard(0, 4 * hvd.size()))
    assert not equal_on_all_ranks(net.get_weights())
    hvd.shutdown()
    keras.utils.clear_session(free_memory=False)
    hvd.init()
    hvd.DistributedOptimizer(net.optimizer)
    net.fit(*shard(1, 4 * hvd.size()), verbose=0, callbacks=[broadcast()])
    assert equal_on_all_ranks(net.get_weights())


@pytest.mark.filterwarnings("ignore:jax.sharding.SingleDeviceSharding")  # Keras 3.16 uses it.
def test_a_script_may_set_the_distribution():
    own, whole = own_and_whole([4, 4])
    alone = model()
    alone.compile(SGD(0.1, momentum=0.9), "mse")
    alone.fit(*whole, batch_size=4 * hvd.size(), shuffle=False, verbose=0)
    callbacks = [broadcast(), hvd.callbacks.MetricAverageCallback()]
    with keras.distribution.DataParallel(auto_shard_dataset=False).scope():
        keras.utils.set_random_seed(0)
        net = distributed(model())
        net.fit(*own, batch_size=4, shuffle=False, verbose=0, callbacks=callbacks)
    assert furthest(alone.get_weights(), net.get_weights()) <= 1e-5
    net = distributed(model())
    with (
        keras.distribution.DataParallel(devices=jax.local_devices()).scope(),
        pytest.raises(UnsupportedError, match="only this rank's devices"),
    ):
        net.make_train_function()


def test_options_that_change_the_reduction_are_refused():
    ranks = hvd.add_process_set([0])
    for name, value in {
        "compression": "fp16",
        "strategy": "local_sgd",
        "shard": "optimizer",
        "op": hvd.Sum,
        "process_set": ranks,
        "backward_passes_per_step": 2,
        "gradient_predivide_factor": 2.0,
    }.items():
        with pytest.raises(UnsupportedError, match=rf"^{name}=.*KERAS_BACKEND=tensorflow"):
            hvd.DistributedOptimizer(SGD(), **{name: value})
    net = model()
    for call in (
        lambda: hvd.DistributedOptimizer(SGD(), compression=hvd.Compression.bf16),
        lambda: hvd.DistributedOptimizer(SGD(), compression="topk:ratio=0.1"),
        lambda: hvd.DistributedOptimizer(hvd.OneBitAdam(freeze_step=1)),
        lambda: hvd.PartialDistributedOptimizer(SGD(), local_layers=net.layers[0]),
        lambda: hvd.callbacks.BroadcastGlobalVariablesCallback(0, local_variables=net.weights),
        hvd.join,
    ):
        with pytest.raises(UnsupportedError, match="KERAS_BACKEND=tensorflow"):
            call()


def test_an_elastic_job_is_refused(monkeypatch):
    monkeypatch.setattr(Group, "is_elastic", True)
    with pytest.raises(UnsupportedError, match=r"elastic.*KERAS_BACKEND=tensorflow"):
        hvd.init()


def test_a_stateful_layer_is_refused():
    rnn = keras.layers.SimpleRNN(1, stateful=True, name="rnn")
    net = keras.Sequential([keras.Input((3, 1), batch_size=2), rnn])
    net.compile(hvd.DistributedOptimizer(SGD()), "mse")
    with pytest.raises(UnsupportedError, match=r"stateful layer 'rnn'.*KERAS_BACKEND=tensorflow"):
        net.fit(np.ones((2, 3, 1)), np.ones(2), verbose=0)


def test_a_custom_loop_is_refused():
    """Its gradients would be those of one rank."""
    variable = keras.Variable(np.zeros(2, "float32"))
    optimizer = hvd.DistributedOptimizer(keras.optimizers.LossScaleOptimizer(SGD()))
    optimizer.build([variable])
    with pytest.raises(UnsupportedError, match="outside of fit"):
        optimizer.apply([variable.value], [variable])
    with pytest.raises(UnsupportedError, match="outside of fit"):
        jax.jit(optimizer.stateless_apply)([], [variable.value], [variable.value])


def test_collectives_keep_64_bits_and_refuse_tracers():
    n = hvd.size()
    assert hvd.allreduce(2**40 + 1, op=hvd.Sum) == n * (2**40 + 1)
    assert hvd.allreduce(np.float64(1 + 1e-12)) == pytest.approx(1 + 1e-12, abs=1e-14)
    given = jax.numpy.full(2, hvd.rank() + 1.0)
    summed = hvd.allreduce(given, op=hvd.Sum, postscale_factor=2, compression=hvd.Compression.bf16)
    assert isinstance(summed, jax.Array)
    assert (summed.dtype, summed.tolist()) == (given.dtype, [n * (n + 1)] * 2)
    assert given.tolist() == [hvd.rank() + 1] * 2
    for transform in (jax.jit, jax.grad):
        with pytest.raises(UnsupportedError, match="being traced"):
            transform(hvd.allreduce)(1.0)
    with keras.device(hvd.device()):
        assert keras.ops.ones(1).is_fully_addressable


@pytest.mark.parametrize("platform", ["cpu", "gpu"])
def test_a_spinning_thread_is_no_progress_on_gpus(platform, monkeypatch):
    monkeypatch.setattr(probe, "threads_spin", False)
    monkeypatch.setattr(jax, "default_backend", lambda: platform)
    hvd.init()
    assert probe.threads_spin == (platform == "gpu")
