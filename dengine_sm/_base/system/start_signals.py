"""Lets SIGTERM and Ctrl-C end a start that may wait minutes for other hosts.

The signal handlers of gunicorn and uvicorn only set a flag, which these servers read after the
start. So this module first lets the program's own handler run, and then raises `SystemExit` for
SIGTERM, or `KeyboardInterrupt` for Ctrl-C. It does not raise them inside the signal handler,
because a handler may run in a finalizer, or under gevent in the node's greenlet.

Nothing changes outside the main thread, or for a signal that the program ignores. If the main
thread serves, and SIGTERM has its default action, `termination.py` handles that signal instead.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, TypeAlias

from dengine_sm._base.system.first_process import TERMINATED
from dengine_sm._base.system.signal_handler import listening_to

_POLL_S = 0.1
_CANCEL_S = 0.2

_Wait: TypeAlias = Coroutine[Any, Any, None]


def wait_unless_signalled(run: Callable[[_Wait], None], wait: Callable[[], _Wait]) -> None:
    """Block until the coroutine `wait()` has ended, or raise if SIGTERM or Ctrl-C comes first.

    `run` has to run a coroutine in another thread, and block until that coroutine ends.
    """
    received: list[int] = []

    async def watch() -> None:
        waiting = asyncio.create_task(wait())
        try:
            while not (received or waiting.done()):
                await asyncio.wait([waiting], timeout=_POLL_S)
            if waiting.done():
                waiting.result()
        finally:
            waiting.cancel()

    try:
        with _listening(received.append):
            run(watch())
    except Exception:
        # After a signal, the error is ignored. It may only mean that the program's signal handler
        # has closed the connection.
        if not received:
            raise

    if received:
        _raise_for(received[0], TERMINATED)


@contextmanager
def loop_ended_by_signals(exit_code: int = TERMINATED) -> Iterator[None]:
    """End the running event loop if SIGTERM or Ctrl-C comes during the block.

    `SystemExit` or `KeyboardInterrupt` is raised in a callback of the loop. If it were raised in an
    asyncio task, it would look like a failed start.
    """
    loop = asyncio.get_running_loop()
    received: list[int] = []

    def end_loop() -> None:
        if received:
            _raise_for(received.pop(), exit_code)

    def note(number: int) -> None:
        # The program's handler may have cancelled the start, as the handler of `asyncio.run` does
        # at Ctrl-C. Ending the loop now would interrupt the start's clean-up, so it ends a little
        # later.
        received.append(number)
        loop.call_soon_threadsafe(loop.call_later, _CANCEL_S, end_loop)

    try:
        with _listening(note):
            yield
    except asyncio.CancelledError:
        received.clear()
        raise


def _raise_for(number: int, exit_code: int) -> None:
    raise KeyboardInterrupt if number == signal.SIGINT else SystemExit(exit_code)


@contextmanager
def _listening(listener: Callable[[int], object]) -> Iterator[None]:
    with ExitStack() as stack:
        with suppress(ValueError):  # this is not the main thread
            stack.enter_context(listening_to(signal.SIGTERM, listener))
            stack.enter_context(listening_to(signal.SIGINT, listener))
        yield
