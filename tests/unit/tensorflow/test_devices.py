"""Each rank's GPU in TensorFlow. Collectives on GPUs are in tests/device."""

import sys
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
import tensorflow as tf
from tensorflow_gpus import pretend_gpus

import hpc_dl.tensorflow as hvd
from hpc_dl.errors import LaunchError, NotInitializedError
from hpc_dl.tensorflow import devices

pytestmark = pytest.mark.system


def gpu_options(context: Any) -> tuple[str, bool]:
    options = context._compute_gpu_options()
    return options.visible_device_list, options.allow_growth


@pytest.fixture
def context(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    yield pretend_gpus(monkeypatch, 4)
    hvd.shutdown()


def test_a_rank_sees_only_its_own_gpu(context: Any) -> None:
    devices.select_gpu(2, 4)
    assert gpu_options(context) == ("2", True)
    assert devices.physical_index(0) == 2


@pytest.mark.parametrize(("count", "local_size", "visible"), [(1, 4, "0"), (2, 1, "0,1")])
def test_nothing_is_hidden_with_one_gpu_or_one_rank(
    monkeypatch: pytest.MonkeyPatch, count: int, local_size: int, visible: str
) -> None:
    context = pretend_gpus(monkeypatch, count)
    devices.select_gpu(local_size - 1, local_size)
    assert gpu_options(context) == (visible, True)


def test_a_horovod_script_can_choose_after_init(context: Any) -> None:
    devices.select_gpu(1, 2)
    gpus = tf.config.list_physical_devices("GPU")
    for gpu in gpus:
        tf.config.experimental.set_memory_growth(gpu, True)
    tf.config.set_visible_devices([gpus[3], gpus[2]], "GPU")
    assert gpu_options(context) == ("2,3", True)
    assert [devices.physical_index(logical) for logical in (0, 1)] == [2, 3]


def test_a_choice_before_init_is_kept(context: Any) -> None:
    gpus = tf.config.list_physical_devices("GPU")
    tf.config.set_visible_devices(gpus[3], "GPU")
    tf.config.experimental.set_memory_growth(gpus[3], False)
    devices.select_gpu(0, 4)
    assert gpu_options(context) == ("3", False)


def test_virtual_gpus_are_kept_and_counted(context: Any) -> None:
    halves = [tf.config.LogicalDeviceConfiguration(memory_limit=100)] * 2
    tf.config.set_logical_device_configuration(tf.config.list_physical_devices("GPU")[0], halves)
    devices.select_gpu(1, 4)
    assert [devices.physical_index(logical) for logical in range(5)] == [0, 0, 1, 2, 3]


def test_a_model_on_gpu_0_is_refused_after_a_late_init(
    context: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    hvd.init("serial")
    context._context_handle = object()
    own = devices.select_gpu(2, 4)
    context._context_handle = None
    monkeypatch.setattr(devices, "own_gpu", lambda: own)

    def variable(device: str) -> Any:
        return SimpleNamespace(_value=SimpleNamespace(device=f"/job:localhost/device:{device}"))

    devices.check_placement([variable("GPU:2"), variable("CPU:0")])
    with pytest.raises(LaunchError, match=r"tf\.device\(hvd\.device\(\)\)"):
        devices.check_placement([variable("GPU:0")])


def test_device_names_the_gpu_unless_the_script_hides_it(context: Any) -> None:
    with pytest.raises(NotInitializedError):
        hvd.device()
    hvd.init()
    assert hvd.device() == "/GPU:0"
    assert gpu_options(context) == ("0,1,2,3", False)  # A single rank may use all of them.
    tf.config.set_visible_devices([], "GPU")
    assert hvd.device() == "/CPU:0"


def test_a_custom_loop_needs_no_supported_keras(monkeypatch: pytest.MonkeyPatch) -> None:
    keras = SimpleNamespace(backend=SimpleNamespace(backend=lambda: "tensorflow"))
    keras.__version__ = "3.4.1"
    monkeypatch.setitem(sys.modules, "keras", keras)
    monkeypatch.delitem(sys.modules, "hpc_dl.keras", raising=False)
    try:
        hvd.init("serial")
        assert hvd.size() == 1
    finally:
        hvd.shutdown()
