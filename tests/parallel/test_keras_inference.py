"""``hvd.evaluate`` and ``hvd.predict`` give the results of one process, for every kind of data."""

import keras
import numpy as np
import pytest
from keras_fitting import package_or_skip
from keras_training import BACKEND

import hpc_dl.keras as hvd
from hpc_dl.errors import DataError, HpcDlError, MismatchError, OptionError

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2, backend="torch"),
    pytest.mark.ranks(2, backend=("tensorflow", "jax"), suite="slow"),
    pytest.mark.ranks(1, 3, backend="torch", suite="slow"),
    pytest.mark.ranks(2, backend="torch", device="mock", suite="slow"),
    pytest.mark.timeout(600),
    # Keras' own variables on torch, with NumPy 2; and the end of a generator.
    pytest.mark.filterwarnings("ignore:__array__ implementation:DeprecationWarning"),
    pytest.mark.filterwarnings("ignore:Your input ran out of data"),
]
PACKAGES = ["keras", "tf_keras"] if BACKEND == "tensorflow" else ["keras"]
KINDS = ["arrays", "dataset", "generator", "loader" if BACKEND == "torch" else "pipeline"]
X = np.random.default_rng(0).normal(size=(19, 3)).astype("float32")
Y = (X.sum(axis=1, keepdims=True) > 0).astype("float32")


@pytest.fixture(autouse=True)
def _world():
    hvd.init()
    keras.backend.clear_session(free_memory=False)


@pytest.fixture
def folder(tmp_path):
    return hvd.broadcast_object(tmp_path)


def several_ranks():
    if hvd.size() == 1:
        pytest.skip("needs several ranks")


def network(package=keras, seed=0):
    package.utils.set_random_seed(seed)
    layers = [package.layers.Dense(4, "tanh"), package.layers.Dense(1, "sigmoid")]
    model = package.Sequential([package.Input((3,)), *layers])
    metrics = [package.metrics.TruePositives(name="hits"), package.metrics.AUC(name="auc")]
    model.compile("sgd", "binary_crossentropy", metrics=metrics, jit_compile=False)
    return model


def dataset(package, x, y, reads=None):
    class Batches(package.utils.Sequence):
        def __len__(self):
            return -(-len(x) // 4)

        def __getitem__(self, index):
            if reads is not None:
                reads.append(index)
            return x[4 * index : 4 * index + 4], y[4 * index : 4 * index + 4]

    return Batches()


def data_of(kind, package, count):
    """Return new data in batches of four, as the arguments of ``evaluate``."""
    x, y = X[:count], Y[:count]
    if kind == "arrays":
        return {"x": x, "y": y, "batch_size": 4}
    if kind == "dataset":
        return {"x": dataset(package, x, y)}
    if kind == "generator":
        return {"x": ((x[i : i + 4], y[i : i + 4]) for i in range(0, count, 4))}
    if kind == "loader":
        import torch

        samples = torch.utils.data.TensorDataset(torch.from_numpy(x), torch.from_numpy(y))
        return {"x": torch.utils.data.DataLoader(samples, 4)}
    import tensorflow as tf

    return {"x": tf.data.Dataset.from_tensor_slices((x, y)).batch(4).filter(lambda *_: True)}


@pytest.mark.parametrize("package", PACKAGES)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.promise("`hvd.evaluate` and `hvd.predict` give Keras' results")
def test_results_equal_those_of_one_process(package, kind, device, caplog):
    package = package_or_skip(package)
    model = network(package)
    for count, steps in [(19, None), (3, None), (19, 3)]:
        options = {"steps": steps, "verbose": 0}
        used = slice(min(count, 4 * (steps or count)))
        expected = model.evaluate(X[used], Y[used], 4, verbose=0, return_dict=True)
        found = hvd.evaluate(model, **data_of(kind, package, count), return_dict=True, **options)
        assert found == pytest.approx(expected, abs=1e-6)
        inputs = {name: x for name, x in data_of(kind, package, count).items() if name != "y"}
        outputs = hvd.predict(model, **inputs, **options)
        np.testing.assert_allclose(outputs, model.predict(X[used], 4, verbose=0), atol=1e-6)
    assert "not distributed" not in caplog.text


def test_evaluate_takes_weights_and_functions_and_returns_a_list():
    model, weights = network(), np.linspace(0, 2, len(X))
    expected = model.evaluate(X, Y, 4, 0, weights)
    assert hvd.evaluate(model, X, Y, 4, 0, weights) == pytest.approx(expected, abs=1e-6)
    found = hvd.evaluate(model, lambda rank, size: (X[rank::size], Y[rank::size]), verbose=0)
    assert found == pytest.approx(model.evaluate(X, Y, verbose=0), abs=1e-6)


@pytest.mark.parametrize("package", PACKAGES)
def test_predictions_keep_the_structure_of_the_outputs(package):
    package = package_or_skip(package)
    package.utils.set_random_seed(0)
    inputs = {name: package.Input((3,), name=name) for name in "ab"}
    first, second = (package.layers.Dense(2)(x) for x in inputs.values())
    for outputs in ([first, second], {"one": first, "others": [second]}):
        model = package.Model(inputs, outputs)
        expected = model.predict({"a": X, "b": -X}, verbose=0)
        found = hvd.predict(model, {"a": X, "b": -X}, 4, verbose=0)
        assert type(found) is type(expected)
        keras.tree.map_structure(
            lambda a, b: np.testing.assert_allclose(a, b, atol=1e-6), found, expected
        )


@pytest.mark.skipif(BACKEND != "tensorflow", reason="only TensorFlow has ragged and string tensors")
@pytest.mark.parametrize("package", PACKAGES)
def test_a_custom_step_may_return_ragged_tensors_and_text(package):
    import tensorflow as tf

    class Splitter(package_or_skip(package).Model):
        def predict_step(self, data):
            return tf.strings.length(tf.strings.split(data)), tf.strings.upper(data)

    model = Splitter()
    model.compile(jit_compile=False)
    texts = tf.constant(["a bb", "ccc", "d e f", "gg h", "i"])
    lengths, upper = hvd.predict(model, texts, 2, verbose=0)
    assert lengths.to_list() == [[1, 2], [3], [1, 1, 1], [2, 1], [1]]
    np.testing.assert_array_equal(upper, tf.strings.upper(texts).numpy())


def test_each_rank_reads_and_reports_only_its_own_batches():
    reads, seen = [], []

    class Watch(keras.callbacks.Callback):
        def on_predict_batch_end(self, batch, logs=None):
            seen.append(batch)

    data = dataset(keras, np.tile(X, (4, 1))[:48], np.zeros(48), reads)
    hvd.predict(network(), data, verbose=0, callbacks=[Watch()])
    assert sorted(np.concatenate(hvd.allgather_object(seen))) == list(range(12))
    assert set(reads) <= {0, *seen}


def test_a_model_that_samples_draws_anew_for_each_batch_and_call():
    keras.utils.set_random_seed(0)
    inputs = keras.Input((64,))
    model = keras.Model(inputs, keras.layers.Dropout(0.5)(inputs, training=True))
    rows = [row for _ in range(2) for row in hvd.predict(model, np.ones((6, 64)), 1, verbose=0)]
    assert len({row.tobytes() for row in rows}) == 12


def test_a_prediction_to_files_continues_after_a_crash(folder):
    parquet = pytest.importorskip("pyarrow.parquet")
    x = np.tile(X, (4, 1))
    seen = []

    class Crash(keras.callbacks.Callback):
        def on_predict_batch_begin(self, batch, logs=None):
            seen.append(batch)
            if len(seen) == 5:
                raise InterruptedError

    options = {"batch_size": 4, "verbose": 0, "to": folder / "scores"}
    with pytest.raises(InterruptedError):
        hvd.predict(network(), x, callbacks=[Crash()], **options)
    hvd.barrier()
    with pytest.raises(HpcDlError, match="verify"):
        hvd.predict(network(seed=1), x, **options)
    assert hvd.predict(network(), x, callbacks=[Crash()], **options) is None
    assert len(seen) - 5 < 19 / hvd.size()
    table = parquet.read_table(folder / "scores").to_pydict()
    assert table["index"] == list(range(len(x)))
    np.testing.assert_allclose(table["output"], network().predict(x, verbose=0), atol=1e-6)


def test_ranks_that_differ_are_refused():
    several_ranks()
    lazy = keras.Sequential([keras.layers.Dense(1, kernel_initializer=keras.initializers.Ones())])
    np.testing.assert_allclose(hvd.predict(lazy, X, verbose=0)[:, 0], X.sum(axis=1), atol=1e-6)
    order = np.random.default_rng(hvd.rank()).permutation(len(X))
    for function in (hvd.predict, hvd.evaluate):
        targets = [Y] * (function is hvd.evaluate)
        with pytest.raises(MismatchError, match="broadcast_global_variables"):
            function(network(seed=hvd.rank()), X, *targets, verbose=0)
        with pytest.raises(MismatchError, match="the same"):
            function(network(), X[order], *targets, verbose=0)
    with pytest.raises(MismatchError, match="same order"):
        hvd.predict(network(), dataset(keras, X[order], Y), verbose=0)
    with pytest.raises(DataError, match="different batches"):
        hvd.predict(network(), iter([(X[order],)]), verbose=0)
    unseeded = keras.initializers.RandomNormal(seed=hvd.rank())
    with pytest.raises(MismatchError, match="different weights"):
        hvd.predict(keras.Sequential([keras.layers.Dense(1, None, True, unseeded)]), X, verbose=0)


def test_bad_input_is_refused(folder):
    model = network()
    stateful = keras.Sequential([keras.Input((1, 3), 1), keras.layers.GRU(1, stateful=True)])
    cases = [
        ("model first", X, {"x": X}),
        ("input order", model, {"x": lambda rank, size: X}),
        ("batch_size=0", model, {"x": X, "batch_size": 0}),
        ("worker", model, {"x": X, "worker": 2}),
        ("stateful", stateful, {"x": X[:, None], "to": folder / "a"}),
        ("cannot resume", model, {"x": iter([(X,)]), "to": folder / "b"}),
    ]
    for remedy, first, arguments in cases:
        with pytest.raises(OptionError, match=remedy):
            hvd.predict(first, verbose=0, **arguments)
    with pytest.raises(DataError, match="no samples"):
        hvd.predict(model, X[:0], verbose=0)
    with pytest.raises(DataError, match="19 samples"):
        hvd.predict(keras.Sequential([keras.layers.Lambda(lambda x: x[:1])]), X, verbose=0)
