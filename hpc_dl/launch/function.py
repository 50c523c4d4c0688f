"""``hpc_dl.run``: call a function on new ranks, from a program or notebook that is not a rank."""

import json
import os
import secrets
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

import cloudpickle

from hpc_dl.cluster.launcher_env import LAUNCH_SECRET, find_place
from hpc_dl.cluster.signing import dumps, loads
from hpc_dl.errors import LaunchError
from hpc_dl.launch.driver.hosts import parse_hosts
from hpc_dl.launch.driver.request import Request, launch
from hpc_dl.runs import sources


def run[T](
    func: Callable[..., T],
    args: Sequence[object] = (),
    kwargs: Mapping[str, object] | None = None,
    num_proc: int = 1,
    min_num_proc: int | None = None,
    max_num_proc: int | None = None,
    *,
    hosts: str | None = None,
    np: int | None = None,
    min_np: int | None = None,
    max_np: int | None = None,
    verbose: int | None = None,
    use_mpi: bool | None = None,
    use_gloo: bool | None = None,
) -> list[T]:
    """Call ``func(*args, **kwargs)`` on newly launched ranks and return the results in rank order.

    This is the equivalent of ``horovod.run``. An elastic job returns the results of the ranks that
    finished.

    Args:
        num_proc: Number of ranks. With ``hosts``, the default is one rank per slot.
        min_num_proc: Run an elastic job that continues with as few as this many ranks and replaces
            failed ones. ``func`` must use ``hvd.elastic.run`` or a ``Checkpointer``.
        max_num_proc: Maximum number of ranks. Defaults to ``num_proc``.
        hosts: Hosts and slots, such as ``node1:4,node2:4``. They must share the working directory.
        np: Horovod's old name for ``num_proc``.
        min_np: Horovod's old name for ``min_num_proc``.
        max_np: Horovod's old name for ``max_num_proc``.
        verbose: Ignored, like ``use_mpi`` and ``use_gloo``; accepted for Horovod compatibility.

    Raises:
        OptionError: ``hosts`` is invalid or has fewer than ``num_proc`` slots.
        LaunchError: A rank failed. Its traceback has already been printed.
    """
    host_list, ranks = parse_hosts(hosts, num_proc if np is None else np)
    least = min_num_proc if min_np is None else min_np
    most = max_num_proc if max_np is None else max_np
    is_elastic = least is not None or most is not None
    secret = secrets.token_hex(32)
    key = secret.encode()
    # Other hosts share the working directory, but rarely /tmp.
    with tempfile.TemporaryDirectory(prefix=".hpc_dl.run.", dir="." if hosts else None) as folder:
        call = Path(folder, "call").resolve()
        # sys.path comes first, because unpickling the function imports its module.
        function = dumps((func, args, kwargs or {}), cloudpickle.dump, key)
        program = _describe_call(func, args, kwargs or {})
        call.write_bytes(dumps((sys.path, program, bytes(function)), key=key))
        request = Request(
            __name__,
            [str(call)],
            ranks,
            module=True,
            environment={LAUNCH_SECRET: secret},
            hosts=host_list,
            elastic=f"{least or ranks}:{most or ranks}" if is_elastic else "",
        )
        result = launch(request, _binary_stream("stdout"), _binary_stream("stderr"))
        if result.code != 0:
            raise LaunchError(f"run({func!r}) failed: {result.message}")
        paths = [_result_path(call, rank) for rank in range(ranks)]
        if is_elastic:  # Ranks that were started later have higher numbers.
            paths = sorted(call.parent.glob("result.*"), key=lambda path: int(path.suffix[1:]))
        return [loads(path.read_bytes(), key=key) for path in paths]


def _describe_call(
    func: Callable[..., object], args: Sequence[object], kwargs: Mapping[str, object]
) -> sources.Program:
    """Return the caller's command, with the arguments of the call that are plain values."""
    caller = sources.current_program()
    words = [f"function={getattr(func, '__qualname__', type(func).__name__)}"]
    for name, value in {**{f"args.{n}": x for n, x in enumerate(args)}, **kwargs}.items():
        with suppress(TypeError, ValueError):
            words.append(f"{name}={json.dumps(value, sort_keys=True)}")
    file = caller.file and os.path.abspath(caller.file)
    return sources.Program(caller.name, file, [*words, *caller.arguments])


def _binary_stream(name: str) -> BinaryIO:
    """Return a standard stream in binary mode. The streams of a notebook accept only text."""
    stream: BinaryIO = (
        getattr(getattr(sys, name), "buffer", None) or getattr(sys, f"__{name}__").buffer
    )
    return stream


def _result_path(call: Path, rank: int) -> Path:
    return call.with_name(f"result.{rank}")


def _call_function(call: Path) -> None:
    """Call the pickled function on this rank, and write its result to a file."""
    key = os.environ[LAUNCH_SECRET].encode()
    sys.path[:], sources.called, function = loads(call.read_bytes(), key=key)
    func, args, kwargs = loads(function, key=key)
    del function  # The arguments may be large.
    result = func(*args, **kwargs)
    _result_path(call, find_place().rank or 0).write_bytes(dumps(result, cloudpickle.dump, key))


if __name__ == "__main__":
    _call_function(Path(sys.argv[1]))
