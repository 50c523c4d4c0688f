"""The names that the Keras and the TensorFlow adapter share."""

import os

os.environ.setdefault("TF_CPP_MIN_LOG_LEVEL", "3")

import keras
import pytest

import hpc_dl.keras
import hpc_dl.tensorflow
import hpc_dl.tensorflow.keras
from hpc_dl.errors import OptionError

pytestmark = pytest.mark.system


def test_tensorflow_has_the_keras_names_of_horovod():
    assert hpc_dl.tensorflow.SyncBatchNormalization is hpc_dl.keras.SyncBatchNormalization
    with pytest.raises(AttributeError, match="no_such_name"):
        hpc_dl.tensorflow.no_such_name  # noqa: B018


def test_horovods_optimizer_of_tensorflow():
    hpc_dl.keras.init(comm="serial")
    optimizer = hpc_dl.tensorflow.DistributedOptimizer(
        keras.optimizers.SGD(), "mine", False, backward_passes_per_step=2
    )
    assert optimizer.distribution._passes.number == 2
    assert optimizer.distribution._label == "mine"
    with pytest.raises(OptionError, match="use_locking"):
        hpc_dl.tensorflow.DistributedOptimizer(keras.optimizers.SGD(), use_locking=True)
    hpc_dl.keras.shutdown()


def test_horovods_other_name_of_the_callbacks():
    from hpc_dl.tensorflow.keras.callbacks import MetricAverageCallback

    assert MetricAverageCallback is hpc_dl.keras.callbacks.MetricAverageCallback


def test_horovods_other_name_of_the_keras_adapter():
    for name in set(hpc_dl.keras.__all__) - {"callbacks", "elastic"}:  # modules of these names
        assert getattr(hpc_dl.tensorflow.keras, name) is getattr(hpc_dl.keras, name)
    assert hpc_dl.tensorflow.keras.elastic.KerasState is hpc_dl.keras.elastic.KerasState


def test_the_two_orders_of_the_arguments_of_horovods_best_model():
    kind = hpc_dl.keras.callbacks.BestModelCheckpoint
    first, second = kind("loss", 0, "max", "epoch"), kind("loss", 0, True, "max", "epoch")
    assert first.monitor_op is second.monitor_op
    assert (first.save_weights_only, second.save_weights_only) == (False, True)


def test_modules_from_which_scripts_import():
    from hpc_dl.tensorflow.mpi_ops import size
    from hpc_dl.tensorflow.sync_batch_norm import SyncBatchNormalization

    assert size is hpc_dl.tensorflow.size
    assert SyncBatchNormalization is hpc_dl.keras.SyncBatchNormalization
    variables = [hpc_dl.tensorflow.util.tf.Variable(1.0)]
    references = hpc_dl.tensorflow.vars_to_refs(variables)
    assert {references: 1}  # they can be keys
    assert hpc_dl.tensorflow.refs_to_vars(references)[0] is variables[0]
