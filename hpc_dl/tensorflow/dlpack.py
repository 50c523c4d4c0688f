"""View TensorFlow's GPU tensors as torch tensors, through DLPack.

TensorFlow labels a DLPack capsule with its logical device number, which is 0 on every rank, and
torch reads that as a CUDA device index (``GetDlContext`` in tensorflow/c/eager/dlpack.cc). The
label is corrected here. Capsules never travel in the other direction: results are written into
tensors that TensorFlow has allocated, since it cannot wait for torch's streams before it frees one.
"""

import ctypes
from typing import Any

import tensorflow as tf
import torch
from torch.utils.dlpack import from_dlpack

from hpc_dl.core.arrays import gpu_module, gpu_type
from hpc_dl.tensorflow.devices import own_gpu, physical_index

#: ``kDLCPU`` in dlpack.h.
_CPU = 1


class _TensorHeader(ctypes.Structure):
    """The first fields of ``DLManagedTensor`` in dlpack.h."""

    _fields_ = (
        ("data", ctypes.c_void_p),
        ("device_type", ctypes.c_int32),
        ("device_id", ctypes.c_int32),
    )


_capsule_pointer = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_char_p)(
    ("PyCapsule_GetPointer", ctypes.pythonapi)
)


def header_of(capsule: Any) -> _TensorHeader:
    """Return a writable view of the header of a DLPack capsule that has not been consumed."""
    return _TensorHeader.from_address(_capsule_pointer(capsule, b"dltensor"))


def to_torch(tensor: Any) -> torch.Tensor:
    """Return a torch tensor that shares the memory of an eager tensor, and select its device.

    This waits for all kernels that TensorFlow has launched on the tensor's GPU.
    """
    capsule = tf.experimental.dlpack.to_dlpack(tensor)
    header = header_of(capsule)
    if header.device_type != _CPU:
        header.device_id = physical_index(header.device_id)
    shared: torch.Tensor = from_dlpack(capsule)
    select_device(shared)
    return shared


def select_device(tensor: torch.Tensor) -> None:
    """Make the tensor's GPU current in this thread, or the rank's GPU for a CPU tensor.

    A graph calls Python on any of TensorFlow's threads, and each of them starts on device 0.
    """
    device = gpu_for(tensor)
    gpu_module(device).set_device(device)


def gpu_for(tensor: torch.Tensor) -> torch.device:
    """Return the tensor's GPU, or the rank's GPU for a CPU tensor."""
    if tensor.device.type == "cpu":
        return torch.device(str(gpu_type()), physical_index(own_gpu()))
    return tensor.device


def synchronize() -> None:
    """Wait for torch's current stream, which TensorFlow knows nothing about."""
    gpu_module().current_stream().synchronize()
