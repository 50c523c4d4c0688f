"""A process pool with progress reports, whose workers exit with their parent.

The pools of the standard library report no progress, and those that spawn leave semaphores in
/dev/shm when they are killed.
"""

import multiprocessing
import os
import signal
import threading
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from multiprocessing import reduction
from multiprocessing.connection import Connection, wait
from typing import Any, TypeVar

from hpc_dl.errors import DataError, HpcDlError

T = TypeVar("T")
R = TypeVar("R")
#: Takes the bytes of a task that are done.
Report = Callable[[int], None]
#: Takes the name of a stage, the bytes that are done, and all of its bytes.
Progress = Callable[[str, int, int], None]
#: Seconds between the reports of a worker.
_INTERVAL = 0.2


@dataclass(frozen=True)
class Workers:
    """The configuration of the worker processes."""

    count: int = 1
    always: bool = False
    """Start processes even for work that takes less time than starting them."""
    progress: Progress = lambda stage, done, total: None
    lock: int | None = None
    """The descriptor of a lock that must be held as long as any of them lives."""

    def run(
        self,
        stage: str,
        function: Callable[[T, Report], R],
        tasks: Iterable[T],
        sizes: Sequence[int],
        large: bool,
    ) -> Generator[tuple[int, R]]:
        """Run tasks, and yield each one's index and result in order of completion.

        Args:
            stage: The name to show in the progress bar.
            function: A module-level function, so that it can be pickled.
            tasks: The tasks, which are consumed lazily.
            sizes: The size of each task in bytes.
            large: Whether the work is worth starting processes for.

        Raises:
            DataError: A worker died. hpc_dl errors and ``OSError`` from workers are re-raised.
        """
        done, total, finished = dict[int, int](), sum(sizes), 0

        def report(number: int, count: int) -> None:
            done[number] = min(count, sizes[number])
            self.progress(stage, finished + sum(done.values()), total)

        count = min(self.count, len(sizes)) if large or self.always else 1
        if count > 1:
            results = self._in_processes(function, enumerate(tasks), count, report)
        else:
            results = _here(function, enumerate(tasks), report)
        try:
            for number, result in results:
                report(number, sizes[number])
                finished += done.pop(number)
                yield number, result
        finally:
            results.close()

    def _in_processes(
        self,
        function: Callable[[T, Report], R],
        tasks: Iterator[tuple[int, T]],
        count: int,
        report: Callable[[int, int], None],
    ) -> Generator[tuple[int, R]]:
        context = multiprocessing.get_context("spawn")  # pyarrow's threads do not survive a fork
        processes, busy = dict[Any, Any](), dict[Any, int]()

        def assign(pipe: Any) -> None:
            if (task := next(tasks, None)) is not None:
                busy[pipe] = task[0]
                pipe.send(task[1])

        try:
            for _ in range(count):
                pipe, other = context.Pipe()
                process = context.Process(
                    target=_work, args=(other, function, self.lock is not None)
                )
                process.start()
                processes[pipe] = process
                other.close()
                if self.lock is not None:
                    reduction.send_handle(pipe, self.lock, process.pid)
            for pipe in processes:
                assign(pipe)
            while busy:
                ready: list[Any] = wait(list(busy))
                for pipe in ready:
                    kind, value = pipe.recv()
                    if kind == "error":
                        raise value
                    if kind == "progress":
                        report(busy[pipe], value)
                        continue
                    number = busy.pop(pipe)
                    assign(pipe)
                    yield number, value
        except (EOFError, ConnectionError) as error:
            processes[pipe].join(5)
            raise DataError(
                f"a worker exited with code {processes[pipe].exitcode}; -9 often means out of "
                "memory. Run the command again with fewer --workers to resume"
            ) from error
        finally:
            for pipe, process in processes.items():
                process.kill()
                process.join()
                pipe.close()


def _here[T, R](
    function: Callable[[T, Report], R],
    tasks: Iterable[tuple[int, T]],
    report: Callable[[int, int], None],
) -> Generator[tuple[int, R]]:
    for number, task in tasks:
        yield number, function(task, _seldom(partial(report, number)))


def _seldom(report: Report) -> Report:
    last = 0.0

    def now_and_then(count: int) -> None:
        nonlocal last
        if (now := time.monotonic()) - last > _INTERVAL:
            last = now
            report(count)

    return now_and_then


def _work(pipe: Connection, function: Callable[[Any, Report], Any], locked: bool) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent gets it, too, and ends all
    threading.Thread(target=_end_with_parent, daemon=True).start()
    report = _seldom(lambda count: pipe.send(("progress", count)))
    with suppress(EOFError, ConnectionError):  # the parent is gone
        if locked:
            reduction.recv_handle(pipe)  # stays open
        while True:
            task = pipe.recv()
            try:
                answer = "result", function(task, report)
            except (HpcDlError, OSError) as error:
                answer = "error", error
            pipe.send(answer)


def _end_with_parent() -> None:
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    os._exit(1)
