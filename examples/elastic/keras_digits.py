"""Elastic training with Horovod's Keras API: survive rank failures, and admit new ranks.

    hpc-dl launch -n 2 --elastic 1:2 examples/elastic/keras_digits.py

Kill a rank while it runs, and the launcher starts a replacement.
"""

import keras

import hpc_dl.keras as hvd
from hpc_dl.data import digits

EPOCHS, BATCH, RATE = 10, 32, 0.1

hvd.init()
keras.utils.set_random_seed(0)
train, test = digits()

model = keras.Sequential([keras.Input(train.images.shape[1:]), keras.layers.Flatten()])
model.add(keras.layers.Dense(10))
optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(RATE * hvd.size()))
loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
model.compile(optimizer, loss, metrics=["accuracy"])


@hvd.elastic.run
def train_epochs(state):
    """Train; when the ranks change, this restarts from the last committed state."""
    share = len(train.images) // hvd.size()  # all ranks need the same number of batches
    mine = slice(hvd.rank() * share, (hvd.rank() + 1) * share)
    model.fit(
        train.images[mine],
        train.labels[mine],
        BATCH,
        initial_epoch=state.epoch,
        epochs=EPOCHS,
        callbacks=[
            hvd.elastic.UpdateEpochStateCallback(state),
            hvd.elastic.UpdateBatchStateCallback(state),
            hvd.elastic.CommitStateCallback(state, batches_per_commit=10),
            keras.callbacks.LambdaCallback(on_epoch_end=report),
        ],
        verbose=0,
    )


def report(epoch, logs):
    """Print the end of an epoch, on one rank."""
    if hvd.rank() == 0:
        print(f"epoch {epoch + 1} ends with world size {hvd.size()}", flush=True)


def follow_size():
    """Scale the learning rate with the number of ranks."""
    optimizer.learning_rate = RATE * hvd.size()


state = hvd.elastic.KerasState(model, epoch=0, batch=0)
state.register_reset_callbacks([follow_size])
train_epochs(state)
if hvd.rank() == 0:
    print(f"accuracy {model.evaluate(test.images, test.labels, verbose=0)[1]:.3f}")
