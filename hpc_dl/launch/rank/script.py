"""Run a script, directory, zip archive or module in this process, as ``python`` would."""

import builtins
import contextlib
import io
import os
import re
import runpy
import sys
import traceback
from collections.abc import Sequence
from importlib.machinery import (
    BuiltinImporter,
    FrozenImporter,
    PathFinder,
    SourceFileLoader,
    SourcelessFileLoader,
)
from importlib.util import MAGIC_NUMBER
from types import ModuleType, TracebackType

from hpc_dl.cluster.launcher_env import MIRROR
from hpc_dl.launch.protocol import ExitWithMessage

#: The modules whose exception hooks call the previous hook, and add the rank to its output.
_WRAPPING_HOOKS = ("torch.distributed.distributed_c10d", "hpc_dl.comm.abort")


def run(arguments: Sequence[str]) -> None:
    """Run ``python ARGUMENTS``, where these are ``SCRIPT ARGS...`` or ``-m MODULE ARGS...``.

    The script stays the module ``__main__`` afterwards, for its threads and exit handlers. Its
    exceptions propagate, including ``SystemExit``.
    """
    if MIRROR in os.environ and "hpc_dl_reader" in sys.modules:  # a snapshot of 0.3.0
        arguments = sys.modules["hpc_dl_reader"].installed().translate(arguments)
    main = ModuleType("__main__")
    vars(main).update(__loader__=BuiltinImporter, __builtins__=builtins)
    if sys.version_info < (3, 14):  # Later versions compute annotations lazily, unless this is set.
        main.__annotations__ = {}
    sys.modules["__main__"] = main
    sys.orig_argv = [sys.executable, *arguments]
    # The interpreter calls this function by name. Unlike runpy's public ones, it runs the code in
    # the existing __main__ and restores nothing.
    run_module = runpy._run_module_as_main  # type: ignore[attr-defined]
    if arguments[0] == "-m":
        sys.argv = ["-m", *arguments[2:]]
        if not sys.flags.safe_path:
            _search_first(os.getcwd())
        run_module(arguments[1])
        return
    sys.argv = list(arguments)
    path = os.getcwd() if arguments[0] == "." else os.path.join(os.getcwd(), arguments[0])
    if _is_path_entry(path):
        _search_first(path)
        run_module("__main__", alter_argv=False)
        return
    if not sys.flags.safe_path:
        _search_first(os.path.dirname(os.path.realpath(path)))
    try:
        with io.open_code(path) as file:
            source = file.read()
    except OSError as error:
        reason = f"[Errno {error.errno}] {error.strerror}"
        raise ExitWithMessage(f"can't open file {path!r}: {reason}", 2) from None
    is_compiled = path.endswith(".pyc") or source.startswith(MAGIC_NUMBER)
    loader_class = SourcelessFileLoader if is_compiled else SourceFileLoader
    loader = loader_class("__main__", path)
    vars(main).update(__loader__=loader, __file__=path)
    if sys.version_info < (3, 15):
        vars(main).update(__cached__=None)
    code = loader.get_code("__main__") if is_compiled else compile(source, path, "exec")
    assert code is not None
    exec(code, vars(main))


def _is_path_entry(path: str) -> bool:
    """Return whether modules can be imported from a path, as from a directory or zip archive."""
    for hook in sys.path_hooks:
        with contextlib.suppress(ImportError):
            hook(path)
            return True
    return False


def _search_first(folder: str) -> None:
    """Put a folder first on ``sys.path``, and unload the worker's modules that it shadows.

    The worker keeps its references to them, and the script imports its own.
    """
    sys.path.insert(0, folder)
    names = list(sys.modules)
    # Modules are listed in the order in which their imports end, and `site` ends Python's start-up.
    names = names[names.index("site") + 1 :] if "site" in names else names
    for package in {name.partition(".")[0] for name in names} - {"__main__", "hpc_dl"}:
        own = PathFinder.find_spec(package, [folder])
        if own is None or own.origin is None:  # A directory without __init__.py shadows nothing.
            continue
        if package not in sys.builtin_module_names and not FrozenImporter.find_spec(package):
            for name in names:
                if name.partition(".")[0] == package:
                    del sys.modules[name]


def exit_code(status: object) -> tuple[int, str]:
    """Translate the argument of ``sys.exit`` into an exit code and a message.

    >>> exit_code("no such file")
    (1, 'no such file')
    """
    if status is None:
        return 0, ""
    if isinstance(status, int):
        return status & 0xFF, ""
    return 1, str(status)


def without_runner(trace: TracebackType | None) -> TracebackType | None:
    """Return the part of a traceback below `run`, or all of it if the script has not started."""
    rest = trace
    while rest is not None and rest.tb_frame.f_code is not run.__code__:
        rest = rest.tb_next
    return trace if rest is None else rest.tb_next


def format_traceback(error: BaseException) -> str:
    """Return what Python prints for an unhandled exception, including its suggestions."""
    with contextlib.redirect_stderr(io.StringIO()) as output:
        sys.__excepthook__(type(error), error, error.__traceback__)
    return output.getvalue()


def call_excepthook(error: BaseException, quiet: bool) -> None:
    """Pass an unhandled exception to ``sys.excepthook``, as the interpreter does.

    Args:
        error: The exception.
        quiet: Whether to leave out the standard traceback, which the launcher shows once for all
            ranks. A hook of the script is called regardless.
    """
    details = type(error), error, error.__traceback__
    sys.last_type, sys.last_value, sys.last_traceback = details
    sys.last_exc = error
    hook = getattr(sys, "excepthook", sys.__excepthook__)
    try:
        if not quiet:
            hook(*details)
        elif getattr(hook, "__module__", "") in _WRAPPING_HOOKS:
            with contextlib.redirect_stderr(io.StringIO()) as output:
                hook(*details)
            text = re.sub(r"(?m)^\[rank\d+\]: ", "", output.getvalue())
            sys.stderr.write(text.replace(format_traceback(error), ""))
        elif hook is not sys.__excepthook__:
            hook(*details)
    except SystemExit:
        pass  # The failure has been reported already.
    except BaseException as failure:
        with contextlib.suppress(Exception):
            print("Error in sys.excepthook:", file=sys.stderr)
            below = failure.__traceback__.tb_next if failure.__traceback__ else None
            traceback.print_exception(type(failure), failure, below, chain=False)
            print("\nOriginal exception was:", file=sys.stderr)
            if not quiet:
                sys.__excepthook__(*details)
