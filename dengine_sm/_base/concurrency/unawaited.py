"""Notices the calls of an async connection that a task makes and never awaits.

The body of an `async def` method runs only once it is awaited, so it cannot notice that itself.
"""

from __future__ import annotations

import gc
import threading
import time
from collections.abc import Callable, Coroutine, Generator
from contextvars import ContextVar
from functools import partial, update_wrapper
from types import MethodType
from typing import Any, NamedTuple, TypeVar, cast

from dengine_sm._base.concurrency.unfrozen_time import unfrozen_s

F = TypeVar("F", bound=Callable[..., Coroutine[Any, Any, Any]])

_BEGIN_S = 0.5
"""How long `TaskCalls.settle` waits for the coroutines of a task's commands to be awaited."""
_POLL_S = 0.002
"""How often `TaskCalls.settle` checks these coroutines while it waits."""


class Call(NamedTuple):
    """Describes a call of an async connection's method, for a message that it was never awaited.

    `text` leaves out the arguments, which may hold a user's data.
    """

    text: str
    is_command: bool


class TaskCalls:
    """Notices when one attempt of a task calls an async connection and forgets to await the call.

    Such a call counts as dropped once its coroutine is deleted without having begun. Any thread may
    use this object.

    Args:
        on_late_drop: is called with each call that is garbage-collected unawaited after `end`. The
            garbage collector may call it in the middle of any code.
    """

    def __init__(self, on_late_drop: Callable[[Call], None]) -> None:
        self._on_late_drop = on_late_drop
        self.waiting: dict[int, Call] = {}
        """The calls whose coroutines have neither begun nor been deleted, by the ids of those
        coroutines.
        """
        self.sending: set[object] = set()
        """The task's commands that a connection has accepted, and has not answered yet.

        The task's outcome is held back until they are answered. The outcome goes straight to the
        node, and would otherwise overtake the commands in the connection's queue.
        """
        self._dropped: list[Call] = []
        self._has_ended = False
        self._lock = threading.RLock()

    def watch_sending(self) -> Callable[[], bool]:
        """Return a function that tells whether all commands that are now in `sending` have ended.

        Commands that the task sends later do not count.
        """
        return partial(self.sending.isdisjoint, [*self.sending])

    def _has_waiting_command(self) -> bool:
        """Tell whether any command's coroutine has neither begun nor been deleted."""
        return any(call.is_command for call in self.waiting.copy().values())

    def settle(self) -> None:
        """Find out whether the task has forgotten the commands that it has not awaited yet.

        This waits briefly for their coroutines to begin. If some do not, it runs the garbage
        collector, which reveals the forgotten coroutines that only a reference cycle keeps alive. A
        coroutine that survives is still in use, for example by an event loop that will run it.
        """
        end_s = unfrozen_s() + _BEGIN_S
        while self._has_waiting_command():
            if unfrozen_s() > end_s:
                gc.collect()
                return
            time.sleep(_POLL_S)

    def note_drop(self, key: int) -> None:
        """Note that the coroutine with the id `key` was deleted without having been awaited."""
        with self._lock:
            if self._has_ended:
                self._on_late_drop(self.waiting[key])
            else:
                self._dropped.append(self.waiting[key])
            del self.waiting[key]

    def end(self) -> list[Call]:
        """End the task's attempt, and return the calls that it dropped without awaiting them.

        A second call of this method returns an empty list.
        """
        with self._lock:
            self._has_ended = True
            dropped, self._dropped = self._dropped, []
        return dropped


TASK_CALLS: ContextVar[TaskCalls | None] = ContextVar("task calls", default=None)


class _StandIn:
    """A proxy that shows the attributes and the class of `__wrapped__` to `inspect` and `mock`."""

    __wrapped__: Any

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__wrapped__, name)

    @property  # type: ignore[misc]  # read-only, unlike that of `object`
    def __class__(self) -> type:
        return type(self.__wrapped__)


class _WatchedCoroutine(_StandIn, Coroutine[Any, Any, Any]):
    """Wraps a coroutine, and reports if it is deleted before it is awaited or closed.

    A cancellation counts as closing the coroutine.
    """

    def __init__(self, coroutine: Coroutine[Any, Any, Any], calls: TaskCalls, call: Call) -> None:
        self.__wrapped__ = coroutine
        self._calls = calls
        calls.waiting[id(self)] = call

    def _taken(self) -> Any:
        self._calls.waiting.pop(id(self), None)
        return self.__wrapped__

    def __await__(self) -> Generator[Any, Any, Any]:
        return cast("Generator[Any, Any, Any]", self._taken().__await__())

    def send(self, value: Any, /) -> Any:
        return self._taken().send(value)

    def throw(self, *error: Any) -> Any:
        return self._taken().throw(*error)

    def close(self) -> None:
        self._taken().close()

    def __repr__(self) -> str:
        return repr(self.__wrapped__)

    def __del__(self) -> None:
        if id(self) in self._calls.waiting:
            # Closing the coroutine suppresses Python's own warning that it was never awaited.
            # `note_drop` has the call reported instead.
            self.__wrapped__.close()
            self._calls.note_drop(id(self))


class _WatchedMethod(_StandIn):
    """An `async def` method whose coroutines are watched while a task runs.

    This is a proxy, because a plain function cannot pass for a coroutine function before Python
    3.12.
    """

    def __init__(self, function: Callable[..., Any], *, is_command: bool) -> None:
        update_wrapper(self, function)
        # Since Python 3.14, `update_wrapper` leaves these out, so those of `_StandIn` would show.
        self.__annotations__ = function.__annotations__
        self._is_command = is_command

    def __get__(self, connection: object, owner: type | None = None) -> Any:
        return self if connection is None else MethodType(self, connection)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        coroutine = self.__wrapped__(*args, **kwargs)
        if (calls := TASK_CALLS.get()) is None:
            return coroutine
        # The text names the first argument only if that is a method of a `Machine`. Any other
        # argument may hold a user's data.
        method = getattr(args[1], "function", None) if args[1:] else None
        text = f"{self.__name__}({getattr(method, '__qualname__', '...' if args[1:] else '')})"
        return _WatchedCoroutine(coroutine, calls, Call(text, self._is_command))

    def __reduce__(self) -> str:
        return cast("str", self.__wrapped__.__qualname__)


def watched_command(method: F) -> F:
    """Decorate an async method that changes the state, to notice a task that never awaits it."""
    return cast("F", _WatchedMethod(method, is_command=True))


def watched_call(method: F) -> F:
    """Decorate an async method that is not a command, to notice a task that never awaits it."""
    return cast("F", _WatchedMethod(method, is_command=False))
