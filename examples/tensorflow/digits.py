"""Classify handwritten digits in a custom TensorFlow loop, with early stopping and the best model.

The commented lines are what differs from one process. The run resumes where it has stopped, on the
same number of ranks:

    hpc-dl launch -n 2 examples/tensorflow/digits.py
"""

import argparse
import os
from pathlib import Path

import keras
import tensorflow as tf
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split

import hpc_dl.tensorflow as hvd
from hpc_dl.checkpoint import Checkpointer

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=8)
default_output = os.environ.get("HPC_DL_RUN_DIR", "runs/tensorflow")
parser.add_argument("--output", type=Path, default=default_output)
args = parser.parse_args()

hvd.init()  # connect the ranks, and select this rank's GPU
args.output.mkdir(parents=True, exist_ok=True)

keras.utils.set_random_seed(0)  # one seed for the split
digits = load_digits()
images = (digits.data / 16).astype("float32")
x, x_test, y, y_test = train_test_split(images, digits.target, test_size=360)
x, x_validation, y, y_validation = train_test_split(x, y, train_size=1152)


def batches(epoch):
    """Return this rank's equal share of an epoch. All ranks use the same permutation."""
    data = tf.data.Dataset.from_tensor_slices((x, y)).shuffle(len(x), seed=epoch)
    data = data.shard(hvd.size(), hvd.rank()).take(len(x) // hvd.size())
    return data.batch(32, drop_remainder=True)


def accuracy_on(images, labels):
    """Return the accuracy. These sets are small, so every rank evaluates all of them."""
    return float((model(images).numpy().argmax(axis=1) == labels).mean())


model = keras.Sequential(
    [keras.Input((64,)), keras.layers.Dense(128, activation="relu"), keras.layers.Dense(10)]
)
loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
optimizer = keras.optimizers.Adam(0.01)
optimizer.build(model.trainable_variables)
hvd.broadcast_variables(model.weights, root_rank=0)  # start from the same weights


@tf.function
def train_step(images, labels):
    """Take one step with the average gradient of all ranks."""
    with tf.GradientTape() as tape:
        value = loss(labels, model(images, training=True))
    gradients = hvd.DistributedGradientTape(tape).gradient(value, model.trainable_variables)
    optimizer.apply(gradients, model.trainable_variables)


progress = {"epoch": 0, "batch": 0, "best": 0.0, "waited": 0}  # everything that outlives a step
with Checkpointer(args.output / "checkpoints") as checkpoint:  # save and resume
    checkpoint.track(model=model, optimizer=optimizer, progress=progress).restore()
    while progress["epoch"] < args.epochs and progress["waited"] < 3:
        for batch in batches(progress["epoch"]).skip(progress["batch"]):
            train_step(*batch)
            progress["batch"] += 1
            checkpoint.step()
        accuracy = accuracy_on(x_validation, y_validation)
        progress.update(epoch=progress["epoch"] + 1, batch=0, waited=progress["waited"] + 1)
        if accuracy > progress["best"]:
            progress.update(best=accuracy, waited=0)
        if hvd.rank() == 0:  # only one rank writes
            print(f"epoch {progress['epoch']}: validation accuracy {accuracy:.4f}")
            if not progress["waited"]:
                model.save(args.output / "best.keras")
    checkpoint.save()

if hvd.rank() == 0:
    model.load_weights(args.output / "best.keras")
    print(f"test accuracy {accuracy_on(x_test, y_test):.4f}")
