"""Find out who calls the process group, from the stack.

torch passes a process group nothing that tells DDP's C++ code from a script. Only
``process_group.py`` may call these functions, because they skip its frames.
"""

import sys
import traceback
from itertools import islice
from types import FrameType

_GROUP = "hpc_dl.torch.backend.process_group"


def _caller() -> tuple[FrameType, str]:
    """Return the Python frame that called the process group, maybe through C++, and the method."""
    frame, method = sys._getframe(2), ""
    while frame.f_globals.get("__name__") == _GROUP and frame.f_back:
        frame, method = frame.f_back, frame.f_code.co_name
    return frame, method


def calling_module() -> str:
    """Return the name of the module that called the process group, maybe through C++."""
    return str(_caller()[0].f_globals.get("__name__"))


def is_called_from_python() -> bool:
    """Return whether ``torch.distributed``, or a script that names the method, gets the result."""
    frame, method = _caller()
    module, names = str(frame.f_globals.get("__name__")), frame.f_code.co_names
    is_direct = not module.startswith("torch.") and "_broadcast_coalesced" not in names
    return module == "torch.distributed.distributed_c10d" or (is_direct and method in names)


def is_called_by_join() -> bool:
    """Return whether ``Join`` called the calling method, through the wrappers of ``all_reduce``."""
    callers = islice(traceback.walk_stack(sys._getframe(2)), 5)
    return any(frame.f_code.co_name == "notify_join_context" for frame, _ in callers)
