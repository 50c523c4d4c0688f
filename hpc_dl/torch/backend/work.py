"""The ``Work`` handles that the collectives of a process group return."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch.distributed
from torch.futures import Future

from hpc_dl.comm.queue import CommQueue, QueuedWork
from hpc_dl.errors import HpcDlError

Work: Any = torch.distributed.distributed_c10d.Work


class CompletedWork(Work):
    """A collective that was complete when its call returned."""

    def __init__(self, result: list[torch.Tensor]):
        super().__init__()
        self._result = result

    def wait(self, timeout: timedelta | None = None) -> bool:
        return True

    def get_future(self) -> Any:
        """Return a future that holds a C++ tensor list, as DDP's built-in hooks require.

        A ``torch.futures.Future`` can only hold a Python object. Outside TorchScript, ``fork``
        calls the function at once and converts its result.
        """
        return torch._C.fork(lambda: self._result)

    def is_completed(self) -> bool:
        return True

    def result(self) -> list[torch.Tensor]:
        return self._result


#: For synchronous calls, whose handle is only waited for.
COMPLETED = CompletedWork([])


class CollectiveWork(Work):
    """The handle of a queued collective, for scripts and for DDP."""

    def __init__(
        self,
        queue: CommQueue,
        call: Callable[[], None],
        result: Any,
        timeout: timedelta | None = None,
    ):
        """Queue a collective.

        Args:
            queue: The queue of the process group.
            call: Runs the collective.
            result: The tensors that it writes.
            timeout: The default for ``wait``.
        """
        super().__init__()
        self._result = result
        self._timeout = timeout
        ended: Future[None] = Future()
        self._errors = errors = list[BaseException]()

        def outcome(_: Future[None]) -> Any:
            # An error that is raised here also reaches the callers that wait in C++.
            if errors:
                raise errors[0]
            return result

        def run() -> None:
            try:
                call()
            except BaseException as error:
                errors.append(error)
                raise
            finally:
                ended.set_result(None)

        self._future = ended.then(outcome)
        self._queued: QueuedWork = queue.submit(run)

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Wait until the collective is complete, and raise its error if it failed.

        Raises:
            HpcDlError: If a nonzero ``timeout`` expires first. The collective stays queued.
        """
        limit = timeout or self._timeout
        if limit and not self._queued.finished.wait(limit.total_seconds()):
            raise HpcDlError(
                f"a collective timed out after {limit.total_seconds():g} s: another rank has not "
                "called it yet, or is still in an earlier one"
            )
        self._queued.wait()
        return True

    def get_future(self) -> Future[Any]:
        """Return the future of the tensors."""
        return self._future

    def is_completed(self) -> bool:
        """Return whether ``wait`` would return immediately."""
        return self._queued.done()

    def is_success(self) -> bool:
        """Return whether the collective has completed without an error."""
        return self.is_completed() and self.exception() is None

    def exception(self) -> BaseException | None:
        """Return the error, if there is one."""
        return self._errors[0] if self._errors else None

    def result(self) -> Any:
        """Wait for the collective, and return its output tensors."""
        self.wait()
        return self._result

    def synchronize(self) -> None:
        """Wait until the collective is complete."""
        self.wait()


def native_work(work: Any) -> Any:
    """Return a C++ handle for the same collective.

    If C++ code holds the only reference to a handle written in Python, its Python half is freed,
    and ``wait`` blocks forever. A native handle is safe, but supports no timeout.
    """
    c10d: Any = torch._C._distributed_c10d
    return c10d._create_work_from_future(work.get_future())


def _cpp_holds_python_work() -> bool:
    """Return whether torch wraps the handles that Python returns to C++. Torch 2.6 does not."""
    base: Any = torch.distributed.ProcessGroup

    class PythonGroup(base):
        def barrier(self, *options: Any) -> Any:
            return COMPLETED

    options = torch._C._distributed_c10d.BarrierOptions()
    return base.barrier(PythonGroup(0, 1), options) is not COMPLETED


CPP_HOLDS_PYTHON_WORK = _cpp_holds_python_work()
