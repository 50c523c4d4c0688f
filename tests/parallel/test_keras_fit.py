"""``hvd.fit`` gives the weights, metrics and files of one process, for every kind of data."""

import csv
import logging
import random

import keras
import numpy as np
import pytest
from keras_fitting import (
    Batches,
    Crash,
    CrashError,
    assert_same_training,
    network,
    package_or_skip,
    samples,
    warned,
)
from keras_training import BACKEND, equal_on_all_ranks

import hpc_dl.keras as hvd
from hpc_dl.core import omissions
from hpc_dl.errors import MismatchError, OptionError, UnsupportedError
from hpc_dl.keras.callbacks.resume import completed_fits

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2, backend=("tensorflow", "torch")),
    pytest.mark.ranks(2, backend="jax", suite="slow"),
    pytest.mark.ranks(1, 3, backend="torch", suite="slow"),
    pytest.mark.ranks(2, comm="horovod", backend="tensorflow", suite="slow"),
    pytest.mark.ranks(2, backend="torch", device="mock", suite="slow"),
    pytest.mark.ranks(2, comm="torch", backend="tensorflow", device="mock", suite="slow"),
    pytest.mark.timeout(600),
    # Keras' own variables on torch, with NumPy 2; and its process workers.
    pytest.mark.filterwarnings("ignore:__array__ implementation:DeprecationWarning"),
    pytest.mark.filterwarnings("ignore:.*fork"),
]
without_jax = pytest.mark.skipif(BACKEND == "jax", reason="JAX does not have this option")
PACKAGES = ["keras", "tf_keras"]
QUIET = {"verbose": 0, "shuffle": False}


@pytest.fixture(autouse=True)
def _world():
    hvd.init()
    keras.backend.clear_session(free_memory=False)
    omissions.reported.clear()
    completed_fits.clear()


@pytest.fixture
def folder(tmp_path):
    return hvd.broadcast_object(tmp_path)


@pytest.fixture
def tf():
    if BACKEND == "torch":
        pytest.skip("importing TensorFlow would slow down the other tests of this session")
    return pytest.importorskip("tensorflow")


def several_ranks():
    if hvd.size() == 1:
        pytest.skip("needs several ranks")


# --- arrays ---------------------------------------------------------------------------------


@pytest.mark.parametrize("package", PACKAGES)
@pytest.mark.parametrize(
    ("count", "global_batch"),
    [(60, False), (62, False), (47, True), pytest.param(2, False, marks=pytest.mark.slow)],
)
def test_arrays_of_any_length_equal_one_process(package, count, global_batch, device):
    package = package_or_skip(package)
    x, y = samples(count)
    options = {"epochs": 2, "validation_split": 0.2, "class_weight": {0: 0.5, 1: 2.0}, **QUIET}
    whole = 7 if global_batch else 4 * hvd.size()
    expected = network(package).fit(x, y, batch_size=whole, **options)
    model = network(package, seed=hvd.rank())
    found = hvd.fit(model, x, y, 7 if global_batch else 4, global_batch=global_batch, **options)
    assert_same_training(found, expected, exact_training_metrics=count == 60)
    assert not warned()


@pytest.mark.parametrize(
    "kind", ["dict", "tensor", "hdf5", "sparse", pytest.param("frame", marks=pytest.mark.slow)]
)
def test_other_arrays_with_sample_weights(kind, tmp_path):
    x, y = samples(23)
    weights = np.linspace(0.5, 2, len(x))
    options = {"batch_size": 5, "sample_weight": weights, **QUIET}
    expected = network().fit(x, y, validation_data=(x, y, weights), **options)
    if kind == "dict":
        x = {"features": x}
    elif kind == "tensor":
        x, y = map(keras.ops.convert_to_tensor, (x, y))
    elif kind == "hdf5":
        x = pytest.importorskip("h5py").File(tmp_path / "x.h5", "w").create_dataset("x", data=x)
    elif kind == "sparse":
        x = pytest.importorskip("scipy.sparse").coo_matrix(x)
    else:
        pandas = pytest.importorskip("pandas")
        labels = np.arange(len(x))[::-1]
        x, y = pandas.DataFrame(x, labels), pandas.Series(y[:, 0], labels)
    model = network(named=kind == "dict")
    found = hvd.fit(model, x, y, validation_data=(x, y, weights), global_batch=True, **options)
    assert_same_training(found, expected, exact_training_metrics=False)


def test_several_outputs_with_a_loss_for_each_pixel():
    def make():
        keras.utils.set_random_seed(0)
        images = keras.Input((2, 3, 2))
        outputs = [
            keras.layers.Dense(2, "softmax", name="a")(images),
            keras.layers.Dense(1, name="b")(images),
        ]
        model = keras.Model(images, outputs)
        model.compile("sgd", ["categorical_crossentropy", "mse"], jit_compile=False)
        return model

    x = np.random.default_rng(0).normal(size=(11, 2, 3, 2))
    y = [np.eye(2)[x.argmax(-1)], x[..., :1]]
    expected = make().fit(x, y, batch_size=5, **QUIET)
    found = hvd.fit(make(), x, y, batch_size=5, global_batch=True, **QUIET)
    assert_same_training(found, expected, exact_training_metrics=False)


@without_jax
def test_a_custom_step_gets_its_inputs_as_in_one_process():
    class Autoencoder(keras.Sequential):
        def train_step(self, data):
            assert len(data.shape) == 2, data
            return super().train_step((data, data))

        def compute_loss(self, x, y, y_pred, sample_weight=None, training=True):
            return keras.ops.mean(keras.ops.square(x - y_pred))

    def make():
        keras.utils.set_random_seed(0)
        model = Autoencoder([keras.Input((3,)), keras.layers.Dense(3)])
        model.compile("sgd", jit_compile=False)
        return model

    x, _ = samples(12)
    expected = make().fit(x, batch_size=6, **QUIET)
    assert_same_training(hvd.fit(make(), x, batch_size=6, global_batch=True, **QUIET), expected)
    if hvd.size() > 1:
        with pytest.raises(OptionError, match=f"multiple of {hvd.size()}"):
            hvd.fit(make(), x, batch_size=7, global_batch=True, **QUIET)


def test_steps_are_those_of_one_process():
    x, y = samples(16 * hvd.size())
    size = hvd.size()
    options = {"epochs": 2, "validation_data": (x, y), "validation_batch_size": 3, **QUIET}
    expected = network().fit(x, y, 4 * size, steps_per_epoch=2, validation_steps=3, **options)
    found = hvd.fit(network(), x, y, 4, steps_per_epoch=2 * size, validation_steps=3, **options)
    assert_same_training(found, expected)


class Watched(np.ndarray):
    """An array that notes which rows are read."""

    def __getitem__(self, rows):
        self.reads.append(list(rows))
        return np.asarray(self)[rows]


def test_each_epoch_and_each_fit_has_its_own_order_and_no_copy():
    class Mark(keras.callbacks.Callback):
        def on_epoch_begin(self, epoch, logs=None):
            x.reads = []
            epochs.append(x.reads)

    x, y = samples(12 * hvd.size())
    x, epochs, model = x.view(Watched), [], network()
    for _ in range(2):
        x.reads = []
        hvd.fit(model, x, y, batch_size=4, epochs=2, verbose=0, callbacks=[Mark()])
    assert all(len(batch) == 4 for epoch in epochs for batch in epoch)
    orders = [
        tuple(np.ravel(by_rank)) for by_rank in zip(*hvd.allgather_object(epochs), strict=True)
    ]
    assert all(sorted(order) == list(range(len(y))) for order in orders)
    assert len(set(orders)) == 4


# --- batches --------------------------------------------------------------------------------


@pytest.mark.parametrize("package", PACKAGES)
def test_a_py_dataset_equals_one_process(package):
    package = package_or_skip(package)
    x, y = samples(12 * hvd.size())
    options = {"epochs": 2, "class_weight": {0: 0.5, 1: 2.0}, **QUIET}
    options["validation_data"] = Batches.of(package)(*samples(11), 4)
    expected = network(package).fit(Batches.of(package)(x, y, 4 * hvd.size()), **options)
    found = hvd.fit(network(package), Batches.of(package)(x, y, 4), **options)
    assert_same_training(found, expected)
    assert not warned()


@pytest.mark.parametrize("count", [3, 18])
def test_a_py_dataset_of_any_length_loses_no_batch(count):
    data = Batches.of(keras)(*samples(count), 4)
    clear = keras.callbacks.LambdaCallback(on_epoch_begin=lambda *_: data.reads.clear())
    history = hvd.fit(network(), data, verbose=0, callbacks=[clear])
    assert history.params["steps"] == -(-len(data) // hvd.size())
    assert set().union(*hvd.allgather_object(data.reads)) == set(range(len(data)))
    assert not warned() or count == 3


@pytest.mark.parametrize("package", PACKAGES)
def test_a_shuffled_pipeline_equals_one_process(tf, package, caplog):
    package = package_or_skip(package)

    def pipeline(count, batch_size):
        data = tf.data.Dataset.from_tensor_slices(samples(count, "float32"))
        return data.shuffle(count, seed=1).batch(batch_size)

    count = 12 * hvd.size()
    options = {"epochs": 2, "class_weight": {0: 0.5, 1: 2.0}, **QUIET}
    options["validation_data"] = pipeline(11, 4)
    expected = network(package).fit(pipeline(count, 4 * hvd.size()), **options)
    with caplog.at_level(logging.INFO, "hpc_dl"):
        found = hvd.fit(network(package), pipeline(count, 4), **options)
    assert_same_training(found, expected)
    assert ("each rank reads all" in hvd.broadcast_object(caplog.text)) == (hvd.size() > 1)
    assert not warned()


@pytest.mark.parametrize("count", [3, 18])
def test_a_pipeline_of_any_length(tf, count):
    data = tf.data.Dataset.from_tensor_slices(samples(count, "float32")).batch(4)
    unknown = data.filter(lambda x, y: True)
    history = hvd.fit(network(), data, epochs=2, verbose=0, validation_data=unknown)
    assert history.params["steps"] == -(-len(data) // hvd.size())
    result = history.model.evaluate(data, verbose=0, return_dict=True)
    assert {name: history.history[f"val_{name}"][-1] for name in result} == pytest.approx(result)
    with pytest.raises(OptionError, match="steps_per_epoch"):
        hvd.fit(network(), unknown, verbose=0)
    history = hvd.fit(network(), unknown, epochs=2, steps_per_epoch=3 * hvd.size(), verbose=0)
    assert history.params["steps"] == 3


def test_pipelines_in_different_orders_get_a_warning(tf):
    several_ranks()
    data = tf.data.Dataset.from_tensor_slices(samples(32, "float32"))
    data = data.shuffle(32, seed=hvd.rank()).batch(4)
    hvd.fit(network(), data, validation_data=data, verbose=0)
    text = warned()
    assert "the training data begins" in text
    assert "the validation data begins" in text


@pytest.mark.parametrize("kind", ["arrays", "dataset", "pipeline", "generator", "list"])
def test_a_function_of_rank_and_size(kind, request, caplog):
    def function(x, y):
        def share(rank, size):
            data = Batches.of(keras)(x[rank::size], y[rank::size], 4)
            if kind == "pipeline":
                tf = request.getfixturevalue("tf")
                return tf.data.Dataset.from_tensor_slices((data.x, data.y)).batch(4)
            batches = (data[index] for index in range(len(data)))
            others = {"arrays": (data.x, data.y), "dataset": data, "generator": batches}
            return list(batches) if kind == "list" else others[kind]

        return share

    size = hvd.size()
    x, y = samples(12 * size + 1, "float32")  # Rank 0 has one more batch.
    held_out = samples(19, "float32")
    count = 12 * size if size > 1 else len(x)
    options = {"epochs": 2, **QUIET}
    expected = network().fit(x[:count], y[:count], 4 * size, validation_data=held_out, **options)
    if kind == "generator":
        x, y = x[:count], y[:count]
        options["steps_per_epoch"] = -(-count // 4)
    with caplog.at_level(logging.INFO, "hpc_dl"):
        found = hvd.fit(
            network(), function(x, y), batch_size=4, validation_data=function(*held_out), **options
        )
    assert_same_training(found, expected)
    is_logged = "ends with the shortest" in hvd.broadcast_object(caplog.text)
    assert is_logged == (size > 1 and kind != "generator")


# --- models, callbacks and files ------------------------------------------------------------


@pytest.mark.parametrize("package", PACKAGES)
def test_ranks_draw_their_own_masks_and_then_share_their_generators(package):
    package = package_or_skip(package)
    masks = []

    class Look(package.callbacks.Callback):
        def on_train_batch_end(self, batch, logs=None):
            dropout = self.model.layers[-2]
            masks.append(np.array(keras.ops.convert_to_numpy(dropout(ones, training=True))))

    ones = keras.ops.ones((4, 64))
    hvd.fit(network(package, dropout=0.5), *samples(16), 4, verbose=0, callbacks=[Look()])
    if BACKEND != "jax":  # There, the ranks draw their rows of one mask.
        assert len({x.tobytes() for x in hvd.allgather_object(masks[-1])}) == hvd.size()
    later = [random.random(), np.random.rand(), float(keras.random.uniform(()))]
    assert equal_on_all_ranks([np.array(later)])
    assert not warned()


@pytest.mark.parametrize(
    "options",
    [
        {},
        pytest.param({"shard": "optimizer"}, marks=without_jax),
        pytest.param({"compression": "int8"}, marks=without_jax),
        pytest.param({"strategy": "local_sgd:every=2"}, marks=[without_jax, pytest.mark.slow]),
    ],
    ids=str,
)
def test_files_are_written_once_and_are_complete(options, folder, device, capsys):
    x, y = samples(40)
    model = network(optimizer=keras.optimizers.Adam(0.05))
    if options:
        hvd.DistributedOptimizer(model.optimizer, **options)
    callbacks = [
        keras.callbacks.ModelCheckpoint(folder / "best.keras", save_best_only=True),
        keras.callbacks.ModelCheckpoint(folder / "{epoch}-{batch}.keras", save_freq=3),
        keras.callbacks.CSVLogger(folder / "log.csv"),
    ]
    history = hvd.fit(model, x, y, 4, 2, validation_split=0.2, callbacks=callbacks, verbose=2)
    assert ("Epoch 1/2" in capsys.readouterr().out) == (hvd.rank() == 0)
    with (folder / "log.csv").open() as file:
        rows = list(csv.DictReader(file))
    assert [float(row["val_loss"]) for row in rows] == history.history["val_loss"]
    loss = keras.saving.load_model(folder / "best.keras").evaluate(x[32:], y[32:], verbose=0)[0]
    assert loss == pytest.approx(min(history.history["val_loss"]), rel=1e-5)
    assert len(list(folder.glob("*-*.keras"))) == 2 * history.params["steps"] // 3
    if hvd.rank() == 0:
        model.save(folder / "final.keras")
    assert not warned()


@without_jax
def test_a_summed_loss_gets_a_warning():
    model = network()
    model.compile("sgd", keras.losses.MeanSquaredError(reduction="sum"), jit_compile=False)
    hvd.fit(model, *samples(8), verbose=0)
    assert ("op=hvd.Sum" in warned()) == (hvd.size() > 1)


def test_a_second_fit_after_unfreezing(device):
    def train(fit, batch_size):
        model = network()
        for is_trainable in (False, True):
            model.layers[1].trainable = is_trainable
            model.compile(keras.optimizers.Adam(0.05), "binary_crossentropy", jit_compile=False)
            history = fit(model, *samples(24), batch_size=batch_size, **QUIET)
        return history

    assert_same_training(train(hvd.fit, 4), train(keras.Model.fit, 4 * hvd.size()))


@without_jax
def test_the_optimizers_of_a_custom_step_are_wrapped():
    model = network()
    model.second = keras.optimizers.SGD()
    model.second.build(model.trainable_variables)
    hvd.fit(model, *samples(8), verbose=0)
    assert hasattr(model.second, "distribution")
    assert hasattr(model.optimizer, "distribution")


# --- resuming -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("package", "kind"),
    [
        ("keras", "arrays"),
        ("keras", "augmented"),
        # Its crash leaves Keras' workers running, so it shares no session of CI with other tests.
        pytest.param("keras", "workers", marks=pytest.mark.slow),
        pytest.param("keras", "windows", marks=pytest.mark.slow),
        pytest.param("tf_keras", "arrays", marks=pytest.mark.slow),
        ("tf_keras", "augmented"),
    ],
)
def test_a_resume_is_exact(package, kind, folder, caplog):
    package = package_or_skip(package)

    def train(name, crash=None):
        completed_fits.clear()
        model = network(package, dropout=0.2)
        x, y = samples(17 * hvd.size())
        options = {"x": x, "y": y, "batch_size": 4, "validation_split": 0.1}
        if kind == "windows":
            options["steps_per_epoch"] = 3 * hvd.size()
        elif kind != "arrays":
            workers = {"workers": 2, "use_multiprocessing": True} if kind == "workers" else {}
            options = {"x": Batches.of(package)(x, y, 4, is_random=True, **workers)}
            options["validation_data"] = Batches.of(package)(x, y, 8, is_random=True)
        callbacks = [
            hvd.callbacks.CheckpointCallback(folder / name, every_steps=2),
            logger := package.callbacks.CSVLogger(folder / f"{name}.csv"),
            Crash.of(package)(crash, logger),
        ]
        history = hvd.fit(model, epochs=4, verbose=0, callbacks=callbacks, **options)
        return history.history, model.get_weights(), np.random.rand()

    expected = train("whole")
    with pytest.raises(CrashError):
        train("parts", crash=(2, 2))
    for _ in range(2):  # The second start finds the result.
        np.testing.assert_equal(train("parts"), expected)
        assert (folder / "parts.csv").read_text() == (folder / "whole.csv").read_text()
    warnings = [x for x in caplog.records if x.levelno >= logging.WARNING]
    assert not [x.getMessage() for x in warnings if x.name.startswith("hpc_dl")]


# --- bad input ------------------------------------------------------------------------------


def test_bad_input_is_refused_before_the_first_step(folder):
    x, y = samples(16)
    model = network()
    backup = keras.callbacks.BackupAndRestore(str(folder))
    cases = [
        ("compile", keras.Sequential([keras.layers.Dense(1)]), {"x": x, "y": y}),
        ("model first", x, {"x": y}),
        ("CheckpointCallback", model, {"x": x, "y": y, "callbacks": [backup]}),
        ("lambda rank, size", model, {"x": iter([(x, y)])}),
        ("np.asarray", model, {"x": x.tolist(), "y": y.tolist()}),
        ("different lengths", model, {"x": x, "y": y[1:]}),
        ("empty", model, {"x": x[:0], "y": y[:0]}),
        ("empty", model, {"x": lambda rank, size: (x[:rank], y[:rank])}),
        ("steps_per_epoch", model, {"x": lambda rank, size: iter([(x, y)])}),
        ("validation_split=0.99", model, {"x": x, "y": y, "validation_split": 0.99}),
        ("validation_data", model, {"x": Batches.of(keras)(x, y, 4), "validation_split": 0.5}),
        ("global_batch", model, {"x": Batches.of(keras)(x, y, 4), "global_batch": True}),
        ("batch_size=0", model, {"x": x, "y": y, "batch_size": 0}),
        ("steps_per_epoch=2.5", model, {"x": x, "y": y, "steps_per_epoch": 2.5}),
    ]
    for remedy, first, arguments in cases:
        with pytest.raises(OptionError, match=remedy):
            hvd.fit(first, verbose=0, **arguments)
    assert int(model.optimizer.iterations) == 0


def test_data_that_differs_between_ranks_is_refused():
    several_ranks()
    x, y = samples(16)
    order = np.random.default_rng(hvd.rank()).permutation(16)
    cases = [
        ("training data has different lengths", {"x": x[hvd.rank() :], "y": y[hvd.rank() :]}),
        ("set_random_seed", {"x": x[order], "y": y[order], "validation_split": 0.25}),
        ("validation data", {"x": x, "y": y, "validation_data": (x[order[:4]], y[order[:4]])}),
        ("different batches", {"x": Batches.of(keras)(x[order], y[order], 4)}),
    ]
    for message, arguments in cases:
        with pytest.raises(MismatchError, match=message):
            hvd.fit(network(), verbose=0, **arguments)


@without_jax
def test_a_process_set_is_refused():
    several_ranks()
    ranks = hvd.add_process_set([0])
    model = network(optimizer=hvd.DistributedOptimizer(keras.optimizers.SGD(), process_set=ranks))
    with pytest.raises(UnsupportedError, match=r"model\.fit"):
        hvd.fit(model, *samples(8), verbose=0)
    hvd.remove_process_set(ranks)


# --- plain model.fit ------------------------------------------------------------------------


def fit_by_hand(package, x, callbacks=(), **options):
    model = network(package, optimizer=hvd.DistributedOptimizer(package.optimizers.SGD(0.1)))
    callbacks = [hvd.callbacks.BroadcastGlobalVariablesCallback(0), *callbacks]
    model.fit(x, callbacks=callbacks, verbose=0, **options)
    return model.get_weights()


@pytest.mark.parametrize("package", PACKAGES)
def test_plain_fit_warns_once_of_common_batches_and_files(package, folder, caplog):
    several_ranks()
    package = package_or_skip(package)
    x, y = samples(16)
    own = slice(hvd.rank(), 8 + hvd.rank())

    def writers(name):
        saves = package.callbacks.ModelCheckpoint(f"{folder}/{name}.keras", save_freq=100)
        return [saves, package.callbacks.CSVLogger(folder / f"{name}.csv")]

    fit_by_hand(package, x[own], writers(hvd.rank()), y=y[own])
    fit_by_hand(package, x[own], [] if hvd.rank() else writers("first"), y=y[own])
    assert not warned()
    for _ in range(2):
        fit_by_hand(package, x, writers("common"), y=y, shuffle=False, epochs=2)
    text = hvd.broadcast_object(caplog.text)
    for phrase in ("train on the same batches", "common.keras and CSVLogger writes"):
        assert text.count(phrase) == 1, text


@pytest.mark.parametrize("package", ["keras", pytest.param("tf_keras", marks=pytest.mark.slow)])
def test_plain_fit_resumes_a_sequence_that_augments_and_shuffles(package, folder, caplog):
    package = package_or_skip(package)

    def train(name, crash=None):
        completed_fits.clear()
        x, y = (array[hvd.rank() :: hvd.size()] for array in samples(12 * hvd.size()))
        callbacks = [
            hvd.callbacks.CheckpointCallback(folder / name, every_steps=4),
            logger := package.callbacks.CSVLogger(folder / f"{name}{hvd.rank()}.csv"),
            Crash.of(package)(crash, logger),
        ]
        data = Batches.of(package)(x, y, 4, is_random=True)
        weights = fit_by_hand(package, data, callbacks, epochs=5, shuffle=False)
        return weights, (folder / f"{name}{hvd.rank()}.csv").read_text()

    expected = train("whole")
    with pytest.raises(CrashError):
        train("parts", crash=(3, 1))  # The checkpoint is in epoch 2, whose line is in the log.
    for _ in range(2):
        np.testing.assert_equal(train("parts"), expected)
    assert "not reproducible" not in caplog.text


def test_a_resume_keeps_the_lines_of_other_runs_in_an_appended_log(folder):
    log = folder / "log.csv"

    def train(crash=None):
        completed_fits.clear()
        callbacks = [
            hvd.callbacks.CheckpointCallback(folder / "run", every_steps=1),
            logger := keras.callbacks.CSVLogger(log, append=True),
            Crash.of(keras)(crash, logger),
        ]
        hvd.fit(network(), *samples(8), epochs=4, verbose=0, callbacks=callbacks)

    with pytest.raises(CrashError):
        train(crash=(2, 0))
    if hvd.rank() == 0:
        with log.open("a") as file:
            file.write("another run\n")
    train()
    assert "another run" in log.read_text()


def test_a_finished_fit_keeps_the_lines_of_a_later_one(folder):
    def train():
        completed_fits.clear()
        for _ in range(2):
            callbacks = [
                hvd.callbacks.CheckpointCallback(folder / "run"),
                keras.callbacks.CSVLogger(folder / "log.csv", append=True),
            ]
            hvd.fit(network(), *samples(8), epochs=2, verbose=0, callbacks=callbacks)
        return (folder / "log.csv").read_text()

    first = train()
    assert len(first.splitlines()) == 5
    assert train() == first
