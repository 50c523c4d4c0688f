"""Ordinary Keras and TensorFlow scripts, which must pass mypy. They are never run."""

from pathlib import Path
from typing import assert_type

import keras
import numpy as np
import tensorflow as tf

import hpc_dl.keras as hvd
import hpc_dl.tensorflow as hvd_tf
from hpc_dl.comm import Communicator
from hpc_dl.compress import only


def fit(model: keras.Model) -> None:
    hvd.init()
    rules = [only("*kernel", "topk:ratio=0.01")]
    optimizer = hvd.DistributedOptimizer(keras.optimizers.Adam(), compression=rules)
    hvd.DistributedOptimizer(optimizer, compression=hvd.Compression.fp16, strategy="local_sgd")
    hvd.load_model(Path("model.keras"), compression={"name": "topk", "ratio": 0.1})
    state = hvd.elastic.KerasState(model, optimizer, epoch=0)
    state.epoch += 1
    callbacks = [
        hvd.callbacks.BroadcastGlobalVariablesCallback(0),
        hvd.elastic.CommitStateCallback(state),
    ]
    model.fit(callbacks=callbacks, initial_epoch=state.epoch)
    hvd.report(step=np.int64(1), of=10, loss=float(hvd.allreduce(0.5)))


def custom_loop(model: keras.Model, loss: tf.Tensor) -> None:
    hvd_tf.init([0, 1], process_sets=[hvd_tf.ProcessSet(range(2))])
    tape = hvd_tf.DistributedGradientTape(tf.GradientTape(), compression=hvd_tf.Compression.bf16)
    gradients = tape.gradient(loss, model.trainable_variables)
    model.optimizer.apply_gradients(zip(gradients, model.trainable_variables, strict=True))
    hvd_tf.broadcast_variables(model.variables, root_rank=0)
    hvd_tf.allreduce(loss, compression="fp16").numpy()
    hvd_tf.alltoall(np.arange(4)).numpy()
    hvd_tf.alltoall(np.arange(4), splits=[1, 3])[0].numpy()


def objects_keep_their_types(comm: Communicator) -> None:
    name = hvd_tf.broadcast_object("run" if hvd_tf.rank() == 0 else None)
    name.upper()
    assert_type(hvd.allgather_object(hvd.rank()), list[int])
    assert_type(comm.run(lambda: comm.rank), int)
