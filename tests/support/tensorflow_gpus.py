"""GPUs that ``tf.config`` reports on a machine without any."""

import pytest
import tensorflow as tf
from tensorflow.python.eager.context import Context, PhysicalDevice


def pretend_gpus(patch: pytest.MonkeyPatch, count: int) -> Context:
    """Route ``tf.config`` to a second, real context with ``count`` GPUs; it never runs anything."""
    context = Context()
    context._initialize_physical_devices()
    gpus = [PhysicalDevice(f"/physical_device:GPU:{index}", "GPU") for index in range(count)]
    context._physical_devices = [*context.list_physical_devices("CPU"), *gpus]
    context._visible_device_list = list(context._physical_devices)
    context._memory_growth_map = dict.fromkeys(gpus)
    for name in (
        "list_physical_devices",
        "get_visible_devices",
        "set_visible_devices",
        "get_logical_device_configuration",
        "set_logical_device_configuration",
    ):
        patch.setattr(tf.config, name, getattr(context, name))
    for name in ("get_memory_growth", "set_memory_growth"):
        patch.setattr(tf.config.experimental, name, getattr(context, name))
    return context
