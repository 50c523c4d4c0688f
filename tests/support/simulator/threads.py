"""Tell the simulator which host threads are ordered after which.

A host wait counts only for the thread that waited and for those that follow it, and collectives
from two threads are safe only if one follows the other. A thread follows another through
``Thread.start`` and ``join``, events, conditions, queues and futures. A plain lock does not order
threads: either may get it first.
"""

import functools
import queue
import sys
import threading
from collections.abc import Callable
from typing import Any

from simulator._C import Knowledge

#: The queue that orders nothing, for the simulator's own threads.
UntrackedQueue = queue.SimpleQueue


class UntrackedCondition(threading.Condition):
    """A condition that orders nothing, for the simulator's own threads."""

    __enter__ = threading.Condition.__enter__
    wait = threading.Condition.wait
    notify = threading.Condition.notify


class TrackedQueue(queue.SimpleQueue):
    """A ``SimpleQueue`` whose items carry what their sender knew."""

    def put(self, item: Any, block: bool = True, timeout: float | None = None) -> None:
        knowledge = Knowledge()
        knowledge.publish()
        super().put((item, knowledge))

    def get(self, block: bool = True, timeout: float | None = None) -> Any:
        item, knowledge = super().get(block, timeout)
        knowledge.learn()
        return item

    def put_nowait(self, item: Any) -> None:
        self.put(item)

    def get_nowait(self) -> Any:
        return self.get(block=False)


def _knowledge(owner: object) -> Knowledge:
    name = "_simulator_knowledge"
    return vars(owner).get(name) or vars(owner).setdefault(name, Knowledge())


def _before(owner: type, method: str, action: Callable[[Knowledge], None]) -> None:
    original = getattr(owner, method)

    @functools.wraps(original)
    def wrapper(self: object, *arguments: Any, **options: Any) -> Any:
        action(_knowledge(self))
        return original(self, *arguments, **options)

    setattr(owner, method, wrapper)


def _learn_after(owner: type, method: str, succeeded: Callable[[Any, Any], bool]) -> None:
    original = getattr(owner, method)

    @functools.wraps(original)
    def wrapper(self: object, *arguments: Any, **options: Any) -> Any:
        result = original(self, *arguments, **options)
        if succeeded(self, result):
            _knowledge(self).learn()
        return result

    setattr(owner, method, wrapper)


def register() -> None:
    """Instrument ``threading`` and ``queue``."""
    Knowledge().enter_thread()
    _before(threading.Thread, "start", Knowledge.publish)
    _before(threading.Thread, "_bootstrap_inner", Knowledge.enter_thread)
    _learn_after(threading.Thread, "is_alive", lambda _, alive: not alive)
    _learn_after(threading.Thread, "join", lambda thread, _: not thread.is_alive())
    _before(threading.Condition, "notify", Knowledge.publish)
    _learn_after(threading.Condition, "__enter__", lambda *_: True)
    _learn_after(threading.Condition, "wait", lambda *_: True)
    _before(threading.Event, "set", Knowledge.publish)
    _learn_after(threading.Event, "is_set", lambda _, is_set: is_set)
    queue.SimpleQueue = TrackedQueue
    for name, module in list(sys.modules.items()):
        if name.startswith("hpc_dl") and vars(module).get("SimpleQueue") is UntrackedQueue:
            module.SimpleQueue = TrackedQueue
