"""Lets event loops run where gevent has turned threads into greenlets.

asyncio notes the running loop for each thread of the operating system, and all greenlets share one
such thread. So a web request would seem to run inside the event loop of a connection, and a second
loop could not start. Also, unlike threads, greenlets live on in a forked child.
"""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import Callable
from functools import wraps
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


class _Tracer:
    """A trace function that swaps asyncio's per-thread state at each switch between greenlets.

    That state is the running loop, the current task, and the hooks for async generators.
    """

    def __init__(self, earlier: Any) -> None:
        self._earlier = earlier

    def __call__(self, event: str, greenlets: tuple[Any, Any]) -> None:
        origin, target = greenlets
        loop = asyncio._get_running_loop()
        # Python 3.14 also notes the current task for each thread. "Extending asyncio" in its
        # manual describes the two functions that change it.
        if task := loop and asyncio.current_task(loop):
            asyncio._leave_task(task.get_loop(), task)
        vars(origin)["_asyncio"] = loop, task, sys.get_asyncgen_hooks()

        loop, task, hooks = vars(target).get("_asyncio", (None, None, (None, None)))
        asyncio._set_running_loop(loop)
        if task:
            asyncio._enter_task(task.get_loop(), task)
        sys.set_asyncgen_hooks(*hooks)

        if self._earlier is not None:
            self._earlier(event, greenlets)


def is_patched() -> bool:
    """Tell whether gevent has patched `threading`, so that threads are greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def separate_loops() -> None:
    """Let each greenlet of this thread run its own event loop; without gevent, do nothing."""
    if is_patched():
        greenlet = sys.modules["greenlet"]
        if not isinstance(earlier := greenlet.gettrace(), _Tracer):
            greenlet.settrace(_Tracer(earlier))


def call_in_main_greenlet(function: Callable[[], None]) -> None:
    """Call a function from a signal handler, so that its `SystemExit` reaches the main program.

    Under gevent, the handler may have interrupted a greenlet of the node. The function is then
    called a little later by the hub, which passes `SystemExit` on to the main greenlet.
    """
    if is_patched() and sys.modules["greenlet"].getcurrent().parent is not None:
        sys.modules["gevent"].get_hub().loop.run_callback_threadsafe(function)
    else:
        function()


def beside_the_hub(function: Callable[P, T]) -> Callable[P, T]:
    """Decorate a function that does disk I/O, so that under gevent it runs in a real thread.

    gevent runs all greenlets in one thread, so a hung disk would otherwise block them all.
    """

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        if not is_patched():
            return function(*args, **kwargs)

        def outcome() -> T | _Raised:
            try:
                return function(*args, **kwargs)
            except Exception as exc:  # gevent would print an exception that ends a call in its pool
                return _Raised(exc)

        pid = os.getpid()
        result: T | _Raised = sys.modules["gevent"].get_hub().threadpool.apply(outcome)
        stay_in(pid)
        if isinstance(result, _Raised):
            raise result.error
        return result

    return call


class _Raised:
    def __init__(self, error: Exception) -> None:
        self.error = error


def stay_in(pid: int) -> None:
    """Return at once in the process `pid`, and block forever in a forked child.

    Under gevent, a node's greenlets live on in a forked child, where they would write into the
    parent's log. Ending them with an exception would be no better, because their `finally` blocks
    would remove the parent's sockets.
    """
    while os.getpid() != pid:
        time.sleep(3600)
