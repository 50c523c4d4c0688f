"""Classify handwritten digits with ``hvd.fit``, with early stopping, a log and the best model.

The four commented lines are what differs from one process. The run resumes where it has stopped,
also on another number of ranks. Run it with the backend of your choice:

    hpc-dl launch -n 2 examples/keras/digits.py
    KERAS_BACKEND=torch hpc-dl launch -n 2 examples/keras/digits.py
"""

import argparse
import os
from pathlib import Path

import keras
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split

import hpc_dl.keras as hvd

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=8)
parser.add_argument("--output", type=Path, default=os.environ.get("HPC_DL_RUN_DIR", "runs/keras"))
args = parser.parse_args()

hvd.init()  # 1. connect the ranks, and select this rank's GPU
keras.utils.set_random_seed(0)
args.output.mkdir(parents=True, exist_ok=True)
digits = load_digits()
x, x_test, y, y_test = train_test_split(digits.data / 16, digits.target, test_size=0.2)

model = keras.Sequential(
    [
        keras.Input((64,)),
        keras.layers.Dense(128, activation="relu"),
        keras.layers.Dropout(0.2),
        keras.layers.Dense(10, activation="softmax"),
    ]
)
model.compile(keras.optimizers.Adam(0.01), "sparse_categorical_crossentropy", metrics=["accuracy"])
callbacks = [
    keras.callbacks.EarlyStopping(patience=3, restore_best_weights=True),
    keras.callbacks.ModelCheckpoint(args.output / "best.keras", save_best_only=True),
    keras.callbacks.CSVLogger(args.output / "log.csv"),
    hvd.callbacks.CheckpointCallback(args.output / "checkpoints"),  # 2. save and resume
]
hvd.fit(  # 3. in place of model.fit; the ranks divide each batch of 64
    model,
    x,
    y,
    batch_size=64,
    epochs=args.epochs,
    validation_split=0.2,
    callbacks=callbacks,
    verbose=2,
)
if hvd.rank() == 0:  # 4. one rank tests and writes
    _, accuracy = model.evaluate(x_test, y_test, verbose=0)
    print(f"test accuracy {accuracy:.4f}")
    model.save(args.output / "final.keras")
