"""Explain frameworks that see no GPU, and CUDA builds of two frameworks that clash.

TensorFlow's GPU wheels export their CUDA and NCCL functions to the whole process. A torch that is
imported later calls those instead of the ones that it was built for.
"""

import functools
import importlib
import logging
import os
import re
import sys
from contextlib import suppress
from importlib.machinery import PathFinder
from pathlib import Path

from hpc_dl.comm.choice import count_node_gpus, has_gpu, installed_horovod
from hpc_dl.core.launcher_env import COMM, find_launcher

log = logging.getLogger("hpc_dl")

#: For each framework, the file that names its CUDA version, and the text before that version.
_BUILD_FILES = {
    "torch": ("version.py", r"^cuda\b[^=\n]*="),
    "tensorflow": ("python/platform/build_info.py", r"['\"]cuda_version['\"]\s*[:,]"),
}


def cuda_major(framework: str) -> int | None:
    """Return the major CUDA version of a framework without importing it; None for other builds."""
    found = PathFinder.find_spec(framework)
    if found is None or found.origin is None:
        return None
    file, key = _BUILD_FILES[framework]
    try:
        text = (Path(found.origin).parent / file).read_text(errors="replace")
    except OSError:
        return None
    version = re.search(rf"{key}\s*['\"](\d+)", text, re.MULTILINE)
    return int(version[1]) if version else None


@functools.cache
def warn_of_unseen_gpus(framework: str) -> None:
    """Warn once, with the likely cause, if this node has GPUs and the framework sees none."""
    if has_gpu(framework) or not (count := count_node_gpus()):
        return
    major = cuda_major(framework)
    if major is None:
        cause = "It is built without CUDA; install its CUDA build"
    elif framework == "tensorflow":
        cause = (
            f"It probably cannot load a library of CUDA {major}, which TF_CPP_VMODULE=dso_loader=1 "
            "names. Install 'tensorflow[and-cuda]', and for TensorFlow 2.21 add "
            "site-packages/nvidia/cusolver/lib to LD_LIBRARY_PATH"
        )
    else:
        cause = f"Run `hpc-dl doctor` to check that the driver supports CUDA {major}"
    if major is not None and (mask := os.environ.get("CUDA_VISIBLE_DEVICES")):
        cause += f". Also check CUDA_VISIBLE_DEVICES={mask}"
    log.warning(
        "%s sees no GPU, although this node has %d. %s. To train on CPUs without this warning, "
        "set CUDA_VISIBLE_DEVICES=''",
        framework,
        count,
        cause,
    )


def import_torch_before_tensorflow() -> None:
    """Import torch if its NCCL will carry the tensors of a TensorFlow that is not imported yet."""
    wanted = os.environ.get(COMM, "").partition(":")[0]
    if "tensorflow" in sys.modules or wanted not in ("", "auto", "torch"):
        return
    major = cuda_major("tensorflow")
    if major is None or major != cuda_major("torch"):
        return
    if not find_launcher() or not count_node_gpus():
        return
    horovod = None if wanted == "torch" else installed_horovod()
    if horovod is None or not horovod.nccl or "tensorflow" not in horovod.frameworks:
        with suppress(ImportError, OSError):  # `init` reports that, if it needs torch after all.
            importlib.import_module("torch")


def import_torch_before_keras() -> None:
    """Call ``import_torch_before_tensorflow``, unless another backend is selected for Keras."""
    if os.environ.get("KERAS_BACKEND", "tensorflow") == "tensorflow":
        import_torch_before_tensorflow()


def warn_of_clashing_libraries() -> None:
    """Warn if torch may call TensorFlow's CUDA and NCCL. Both frameworks must be imported."""
    of_tensorflow = cuda_major("tensorflow")
    of_torch = cuda_major("torch")
    if of_tensorflow is None or of_torch is None:
        return
    order = list(sys.modules)
    if of_tensorflow != of_torch:
        log.warning(
            "TensorFlow is built for CUDA %d and torch for CUDA %d, so torch's NCCL may crash. Run "
            "`hpc-dl horovod build --framework tensorflow`, install 'hpc_dl[tensorflow-cuda]', "
            "whose versions match, or call hvd.init('mpi')",
            of_tensorflow,
            of_torch,
        )
    elif order.index("tensorflow") < order.index("torch"):
        log.warning(
            "TensorFlow was imported before torch, which now calls TensorFlow's NCCL and CUDA "
            "instead of its own. Put `import torch` before the imports of TensorFlow and Keras, or "
            "run `hpc-dl horovod build --framework tensorflow`"
        )
