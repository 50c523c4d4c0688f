"""Settings and fixtures for the sessions that run on ranks. tests/conftest.py loads this plugin."""

import gc
import os
import sys
from collections.abc import Iterator

import pytest

from hpc_dl import world

# The ranks compare their times after the first steps, and not again after some seconds: which test
# that was would depend on the machine, and so would a warning of a straggler in its log.
os.environ.setdefault("HPC_DL_STEP_TIMES_SECONDS", "1e9")
# Some files import tf_keras, which would make it the Keras of the layers that other files create.
os.environ.setdefault("TF_USE_LEGACY_KERAS", "0")


@pytest.fixture(scope="module", autouse=True)
def _only_objects_of_this_file_are_collected() -> None:
    """A search of all objects takes a second, and tests of memory ask for dozens."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def _process_sets_of_this_file() -> Iterator[None]:
    """Remove a file's process sets at its end, because the next may register the same ranks."""
    yield
    if world.is_initialized():
        for process_set in list(world.current().process_sets.values()):
            world.remove_process_set(process_set)


@pytest.fixture(scope="module", autouse=True)
def _device_meshes_of_this_file() -> None:
    """Empty DTensor's cache, which returns an equal mesh even if its groups have been destroyed."""
    if "torch.distributed.tensor" in sys.modules:
        from torch.distributed.tensor import debug

        if hasattr(debug, "_clear_sharding_prop_cache"):  # It is private, so a version may lack it.
            debug._clear_sharding_prop_cache()


def pytest_sessionfinish() -> None:
    """Let ranks end as those of a script do, except that freeing Keras' graphs takes a minute."""
    if os.environ.get("KERAS_BACKEND") == "tensorflow":
        gc.freeze()
    else:
        gc.unfreeze()
