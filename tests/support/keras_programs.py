"""Small Keras programs whose losses, metrics or layers depend on how a batch is divided.

Each takes ``keras`` or ``tf_keras`` and options for ``compile``. It returns a compiled model, and a
function of a random generator and a number of rows, which draws the arrays for ``fit``.
"""

import numpy as np
from keras import ops
from keras_training import BACKEND

PROGRAMS = {}
WITHOUT_KERAS2 = {"weighted_mean", "two_outputs", "dice", "circle", "sparse_focal"}


def program(function):
    PROGRAMS[function.__name__] = function
    return function


def recorder(package):
    """Return a callback whose ``seen`` lists the logs of batches, validations and epochs."""

    class Recorder(package.callbacks.Callback):
        def __init__(self):
            super().__init__()
            self.seen = []

        def note(self, event, logs):
            # On torch, Keras' validation overwrites the counts that training has logged.
            skipped = ("hits",) if BACKEND == "torch" and event.startswith("epoch") else ()
            if BACKEND == "tensorflow":  # Their weight depends on how Keras has traced the batch.
                skipped = ("head_loss",)
            kept = {k: float(v) for k, v in logs.items() if not k.endswith(skipped)}
            self.seen.append((event, kept))

        def on_train_batch_end(self, batch, logs=None):
            self.note(f"batch {batch}", logs)

        def on_test_end(self, logs=None):
            self.note("validation", logs)

        def on_epoch_end(self, epoch, logs=None):
            self.note(f"epoch {epoch}", logs)

    return Recorder()


def _features(generator, rows):
    x = generator.normal(size=(rows, 3)).astype("float32")
    return x, (x.sum(axis=1, keepdims=True) > 0).astype("float32")


def _images(generator, rows):
    x = generator.normal(1, 2, size=(rows, 4, 4, 2)).astype("float32")
    return x, (x[..., :1] > 1).astype("float32")


def _tokens(generator, rows):
    """Return sentences that are padded with 0, and their tags. The first ones are all padding."""
    x = generator.integers(1, 6, (rows, 5))
    lengths = generator.integers(1, 6, (rows, 1))
    lengths[: rows // 4] = 0
    x = np.where(np.arange(5) < lengths, x, 0).astype("int32")
    return x, np.where(x > 0, 1 + x % 2, 0).astype("int32")


def _classifier(package, **options):
    layers = package.layers
    hidden = layers.Dense(4, "tanh", **options)
    return package.Sequential([package.Input((3,)), hidden, layers.Dense(1, "sigmoid")])


def _tagger(package, *middle, mask=False):
    layers = package.layers
    head = layers.Dense(3, "softmax", kernel_regularizer=package.regularizers.L2(0.01))
    table = layers.Embedding(6, 4, mask_zero=mask)
    return package.Sequential([package.Input((5,), dtype="int32"), table, *middle, head])


def _segmenter(package):
    layers = package.layers
    hidden = layers.Dense(3, use_bias=False)  # TensorFlow's mock GPUs cannot run Conv2D.
    norm = layers.BatchNormalization(momentum=0.5)
    head = layers.Dense(1, "sigmoid")
    return package.Sequential([package.Input((4, 4, 2)), hidden, norm, head])


def _sgd(package):
    return package.optimizers.SGD(0.1, momentum=0.5)


def _row_counter(package):
    class Rows(package.metrics.Metric):
        """A custom count in floats."""

        def __init__(self):
            super().__init__(name="rows")
            self.rows = self.add_weight(name="rows", shape=(), initializer="zeros")

        def update_state(self, y_true, y_pred, sample_weight=None):
            self.rows.assign_add(ops.sum(ops.ones_like(y_pred)))

        def result(self):
            return self.rows * 1

    return Rows()


@program
def counts_and_weights(package, options):
    def mean_error(y_true, y_pred):
        return ops.mean(ops.abs(y_true - y_pred))

    def draw(generator, rows):
        return *_features(generator, rows), generator.uniform(0, 2, rows).astype("float32")

    model = _classifier(package, activity_regularizer=package.regularizers.L2(0.1))
    kinds = package.metrics
    metrics = [kinds.TruePositives(name="hits"), _row_counter(package), mean_error]
    weighted = [kinds.AUC(num_thresholds=10, name="auc")]
    loss = "binary_crossentropy"
    model.compile(_sgd(package), loss, metrics=metrics, weighted_metrics=weighted, **options)
    return model, draw


@program
def summed(package, options):
    model = _classifier(package, kernel_regularizer=package.regularizers.L2(0.1))
    model.compile(_sgd(package), package.losses.MeanSquaredError(reduction="sum"), **options)
    return model, _features


@program
def weighted_mean(package, options):
    def draw(generator, rows):
        return *_features(generator, rows), generator.integers(0, 3, rows).astype("float32")

    model = _classifier(package)
    loss = package.losses.MeanSquaredError(reduction="mean_with_sample_weight")
    model.compile(_sgd(package), loss, **options)
    return model, draw


@program
def ignored_class(package, options):
    """Adam also squares each occurrence of an embedding's row, on TensorFlow."""
    model = _tagger(package)
    loss = package.losses.SparseCategoricalCrossentropy(ignore_class=0)
    model.compile(package.optimizers.Adam(0.05, epsilon=1e-3), loss, **options)
    return model, _tokens


@program
def mask_and_added_loss(package, options):
    class Penalty(package.layers.Layer):
        def __init__(self):
            super().__init__()
            self.supports_masking = True

        def call(self, x):
            self.add_loss(10 * ops.mean(ops.square(x)))
            return x

    model = _tagger(package, Penalty(), mask=True)
    optimizer = package.optimizers.SGD(0.5, clipnorm=0.05)
    model.compile(optimizer, "sparse_categorical_crossentropy", metrics=["accuracy"], **options)
    return model, _tokens


@program
def two_outputs(package, options):
    """One output has the custom loss of docs/reference/keras-fit.md."""
    reduction = "mean_with_sample_weight"
    token_mean = package.losses.SparseCategoricalCrossentropy(reduction=reduction)

    def token_loss(y_true, y_pred):
        return token_mean(y_true, y_pred, sample_weight=ops.cast(y_true > 0, "float32"))

    def draw(generator, rows):
        x, y = _tokens(generator, rows)
        return x, (y, y[..., None].astype("float32"))

    inputs = package.Input((5,), dtype="int32")
    hidden = package.layers.Embedding(6, 4)(inputs)
    tags = package.layers.Dense(3, "softmax", name="tag_head")(hidden)
    model = package.Model(inputs, [tags, package.layers.Dense(1, name="value_head")(hidden)])
    losses = [token_loss, package.losses.Huber(reduction="sum")]
    model.compile(_sgd(package), losses, loss_weights=[1.0, 0.01], **options)
    return model, draw


@program
def batch_norm(package, options):
    """In Keras 2, the layer is fused."""
    model = _segmenter(package)
    model.compile(_sgd(package), "binary_crossentropy", **options)
    return model, _images


@program
def masked_batch_norm(package, options):
    norm = package.layers.BatchNormalization(momentum=0.5, epsilon=0.1)
    model = _tagger(package, norm, mask=True)
    model.compile(_sgd(package), "sparse_categorical_crossentropy", **options)
    return model, _tokens


@program
def dice(package, options):
    model = _segmenter(package)
    model.compile(_sgd(package), package.losses.Dice(), **options)
    return model, _images


@program
def circle(package, options):
    def draw(generator, rows):
        x, y = _features(generator, rows)
        return x, y[:, 0]

    layers = package.layers
    model = package.Sequential([package.Input((3,)), layers.Dense(4), layers.UnitNormalization()])
    model.compile(_sgd(package), package.losses.Circle(gamma=2.0), **options)
    return model, draw


@program
def sparse_focal(package, options):
    """This loss has its own ``__call__``. Older versions of Keras lack it."""
    kinds = package.losses
    kind = getattr(kinds, "SparseCategoricalFocalCrossentropy", kinds.SparseCategoricalCrossentropy)
    model = _tagger(package)
    model.compile(_sgd(package), kind(ignore_class=0), **options)
    return model, _tokens


@program
def added_rows(package, options):
    """Keras sums the terms. Those without a batch axis have as many values as a rank has rows."""
    is_keras2 = package.__name__ == "tf_keras"  # It needs one shape for all terms and losses.

    class Endpoint(package.layers.Layer):
        def build(self, shape):
            self.scale = self.add_weight(name="scale", shape=(3,), initializer="ones")

        def call(self, x):
            self.scaled = x * self.scale
            errors = 0.1 * ops.square(self.scaled - 1)
            self.add_loss(ops.sum(errors, axis=1))
            if not is_keras2:
                self.add_loss(ops.reshape(errors, (-1,)))
                self.add_loss(ops.mean(errors, axis=0))
                self.add_loss(ops.square(self.scale))
            return ops.sum(self.scaled, axis=1, keepdims=True)

    def scaled(y_true, y_pred):
        return ops.mean(endpoint.scaled, axis=1)

    endpoint = Endpoint()
    model = package.Sequential([package.Input((3,)), package.layers.Dense(3, "tanh"), endpoint])
    if is_keras2:
        model.compile(_sgd(package), **options)
    else:
        model.compile(_sgd(package), "mse", metrics=[scaled] * (BACKEND == "torch"), **options)
    return model, _features


@program
def custom_dice(package, options):
    """The usual loss of segmentation, with logits that saturate the sigmoid."""
    entropy = package.losses.BinaryCrossentropy()

    def dice_and_entropy(y_true, y_pred):
        overlap = (2 * ops.sum(y_true * y_pred) + 1) / (ops.sum(y_true + y_pred) + 1)
        return 1 - overlap + entropy(y_true, y_pred)

    def draw(generator, rows):
        x, y = _images(generator, rows)
        x[:, 0, 0] = 200
        return x, y

    model = package.Sequential([package.Input((4, 4, 2)), package.layers.Dense(1, "sigmoid")])
    model.compile(package.optimizers.SGD(0.01), dice_and_entropy, **options)
    return model, draw


@program
def custom_token_mean(package, options):
    """The shape of a selection cannot be inferred. Keras also applies a mask to the scalar."""
    entropy = package.losses.SparseCategoricalCrossentropy()

    def token_loss(y_true, y_pred):
        kept = y_true != 0
        if BACKEND == "jax":
            values = package.losses.sparse_categorical_crossentropy(y_true, y_pred)
            return ops.sum(values * kept) / ops.sum(kept)
        return entropy(y_true[kept], y_pred[kept])

    def draw(generator, rows):
        x, y = _tokens(generator, rows)
        y[:, -1] = 2
        return x, y

    model = _tagger(package, mask=package.__name__ == "keras")
    model.compile(_sgd(package), token_loss, **options)
    return model, draw


@program
def loss_of_each_class(package, options):
    """A rank has as many rows as there are classes."""

    class ClassDice(package.losses.Loss):
        def call(self, y_true, y_pred):
            return 1 - ops.sum(y_true * y_pred, axis=0) / ops.sum(y_true + y_pred, axis=0)

    def draw(generator, rows):
        x, _ = _features(generator, rows)
        return x, (x > 0).astype("float32")

    model = package.Sequential([package.Input((3,)), package.layers.Dense(3, "sigmoid")])
    model.compile(_sgd(package), ClassDice(), **options)
    return model, draw


@program
def weighted_scalar(package, options):
    """Keras multiplies the mean of the errors by the mean of the weights."""
    squared = package.losses.MeanSquaredError()

    def draw(generator, rows):
        return *_features(generator, rows), generator.uniform(0, 2, rows).astype("float32")

    model = _classifier(package)
    model.compile(_sgd(package), lambda y_true, y_pred: squared(y_true, y_pred), **options)
    return model, draw


@program
def custom_step(package, options):
    """An autoencoder with a mean and trackers of its own. JAX has another signature."""

    class Autoencoder(package.Model):
        def __init__(self):
            super().__init__()
            self.encoder = package.layers.Dense(2, "tanh")
            self.decoder = package.layers.Dense(3)
            self.tracker = package.metrics.Mean(name="error")
            self.renamed = package.metrics.RootMeanSquaredError(name="not_in_the_logs")

        @property
        def metrics(self):
            return [self.tracker, self.renamed]

        def call(self, x):
            return self.decoder(self.encoder(x))

        def error(self, x):
            return ops.mean(ops.square(self(x) - x))

        def train_step(self, data):
            if BACKEND == "torch":
                self.zero_grad()
                loss = self.error(data[0])
                loss.backward()
                gradients = [v.value.grad for v in self.trainable_variables]
            else:
                import tensorflow as tf

                with tf.GradientTape() as tape:
                    loss = self.error(data[0])
                gradients = tape.gradient(loss, self.trainable_variables)
            self.optimizer.apply_gradients(zip(gradients, self.trainable_variables, strict=True))
            return self.track(data[0], ops.stop_gradient(loss))

        def test_step(self, data):
            return self.track(data[0], self.error(data[0]))

        def track(self, x, loss):
            self.tracker.update_state(loss)
            self.renamed.update_state(x, ops.zeros_like(x))
            return {"error": self.tracker.result(), "norm": self.renamed.result(), "latest": loss}

    class OnJax(package.Sequential):
        def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=True):
            return ops.mean(ops.square(y_pred - x))

    model = OnJax([package.layers.Dense(3)]) if BACKEND == "jax" else Autoencoder()
    model.compile(_sgd(package), **options)
    return model, _features
