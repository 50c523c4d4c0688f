"""Interpret Python stacks: find the user's line, and what a thread is waiting for."""

import os
from collections.abc import Iterable, Sequence
from typing import NamedTuple

_PACKAGE = os.path.dirname(os.path.dirname(os.path.abspath(__file__))) + "/"
_STANDARD_LIBRARY = os.path.dirname(os.__file__) + "/"
_INSTALLED = ("/site-packages/", "/dist-packages/")
#: A thread with a frame in one of these is waiting for other ranks.
_COMMUNICATION = (
    *("/torch/distributed/distributed_c10d.py", "/torch/distributed/rendezvous.py", "/horovod/"),
    "/torch/distributed/utils.py",  # DDP's constructor connects NCCL from here.
    *(f"{_PACKAGE}comm/", f"{_PACKAGE}torch/backend/", f"{_PACKAGE}strategies/messages.py"),
    *(f"{_PACKAGE}strategies/server/", f"{_PACKAGE}checkpoint/ranks/coordination.py"),
)


class Frame(NamedTuple):
    """One frame of a stack. Stacks list the innermost frame first."""

    file: str
    line: int
    function: str

    @property
    def place(self) -> str:
        """The frame's short location, such as ``train.py:41``."""
        return f"{os.path.basename(self.file)}:{self.line}"


def is_library(file: str) -> bool:
    """Return whether a file belongs to Python, hpc_dl or an installed package."""
    if file.startswith(_PACKAGE):
        return not file.startswith(f"{_PACKAGE}jobs/")
    return file.startswith(("<", _STANDARD_LIBRARY)) or any(part in file for part in _INSTALLED)


def user_frame(stack: Sequence[Frame]) -> Frame | None:
    """Return the innermost frame of the user's code, or else the innermost of an installed package.

    >>> user_frame([Frame("/env/site-packages/torch/a.py", 7, "f"), Frame("/b/train.py", 41, "g")])
    Frame(file='/b/train.py', line=41, function='g')
    """
    own = [frame for frame in stack if not is_library(frame.file)]
    if own:
        return own[0]
    # The script itself is installed, as with `-m package.train`. Its package is the outermost one.
    packages = [(_package_of(frame.file), frame) for frame in stack]
    outermost = next((name for name, _ in reversed(packages) if name not in ("", "hpc_dl")), None)
    return next((frame for name, frame in packages if name == outermost), next(iter(stack), None))


def _package_of(file: str) -> str:
    return next((file.split(part)[-1].split("/")[0] for part in _INSTALLED if part in file), "")


def library_part(stack: Sequence[Frame]) -> Sequence[Frame]:
    """Return the frames that the user's innermost frame has called."""
    return stack[: next((n for n, f in enumerate(stack) if not is_library(f.file)), len(stack))]


def communication_call(stack: Sequence[Frame]) -> str:
    """Return the name of the communication function that a thread is in, or an empty string."""
    inside = [f for f in library_part(stack) if any(part in f.file for part in _COMMUNICATION)]
    return inside[-1].function if inside else ""


def is_in_hpc_dl(stack: Sequence[Frame]) -> bool:
    """Return whether a thread is running the code of this package, or Python's on its behalf."""
    files = (frame.file for frame in library_part(stack))
    others = (file for file in files if _package_of(file) or not file.startswith(_STANDARD_LIBRARY))
    return next(others, "").startswith(_PACKAGE)


def has_backend_call(files: Iterable[str]) -> bool:
    """Return whether the files of all threads' frames show a collective of the hpc_dl backend."""
    inside = f"{_PACKAGE}comm/shm/", f"{_PACKAGE}torch/backend/collectives.py"
    return any(file.startswith(inside) for file in files)


def is_synchronize(frame: Frame) -> bool:
    """Return whether a frame is torch's ``synchronize`` of a GPU, a stream or an event."""
    modules = ("/torch/cuda/", "/torch/xpu/", "/torch/accelerator/")
    return frame.function == "synchronize" and any(part in frame.file for part in modules)


def waits_for_loader(stack: Sequence[Frame]) -> bool:
    """Return whether a thread is waiting for the worker processes of a ``DataLoader``."""
    return any(f.function == "_get_data" and f.file.endswith("/dataloader.py") for f in stack)


def is_fetching(stack: Sequence[Frame]) -> bool:
    """Return whether a ``DataLoader`` worker is loading a batch, rather than waiting for a task."""
    return any(f.function == "fetch" and f.file.endswith("/_utils/fetch.py") for f in stack)


def without_parent(stack: Sequence[Frame]) -> list[Frame]:
    """Return a child process's stack without the frames that it inherited through ``fork``."""
    for number, frame in enumerate(stack):
        if frame.function == "_bootstrap" and frame.file.endswith("/multiprocessing/process.py"):
            return list(stack[:number])
    return list(stack)
