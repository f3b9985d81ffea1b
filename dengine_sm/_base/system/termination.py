"""Stops what a process serves before SIGTERM ends that process, so that it leaves a snapshot.

A *service* is a connection that serves, or a `Node` in its `async with` block. While the main
thread has a service, and SIGTERM has its default action, the first SIGTERM does this:

1. It raises `SystemExit` in the main thread, or cancels the asyncio tasks that have begun serving.
   The program's `finally` blocks run, and its `with` blocks stop their services.
2. The services that remain are stopped when the main thread has none left, when that thread ends,
   or after `_GRACE_S`.
3. The process ends by SIGTERM, as it would have without a service. It joins no threads.

Further signals are ignored, because `uv run` delivers each one twice.
"""

from __future__ import annotations

import _thread
import asyncio
import ctypes
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from typing import NoReturn
from weakref import WeakSet

import attrs

from dengine_sm._base.concurrency.greenlets import call_in_main_greenlet
from dengine_sm._base.concurrency.loop_guard import running_loop
from dengine_sm._base.system.first_process import TERMINATED
from dengine_sm._base.system.signal_handler import (
    replace_default_of_sigterm,
    restore_default_of_sigterm,
)

_GRACE_S = 5.0
"""How long the program has to leave its `with` blocks.

It may never do so, because pytest, a bare `except` and a finalizer all swallow `SystemExit`. The
time leaves room for the stop itself within the 10 s after which Docker kills a container.
"""
_POLL_S = 0.01

logger = logging.getLogger("dengine_sm")


@attrs.define
class _Service:
    stop: Callable[[], None]
    loop: asyncio.AbstractEventLoop | None
    """The program's event loop, if the service cannot stop without it."""
    is_of_main_thread: bool = False
    tasks: WeakSet[asyncio.Task[object]] = attrs.Factory(WeakSet)
    """The main thread's asyncio tasks that have begun serving."""


class Termination:
    """The services of one process, and their stop at SIGTERM; any thread may use it."""

    def __init__(self) -> None:
        self.has_begun = False
        """Whether SIGTERM has arrived."""
        self._services: dict[object, _Service] = {}
        self._stops_in_main_thread = 0
        self._is_interruption_due = False

    # Services

    def add(
        self, key: object, stop: Callable[[], None], loop: asyncio.AbstractEventLoop | None = None
    ) -> None:
        """Note that the caller begins a service, or joins the service that has this key.

        `stop` may be called in any thread. It is called again until `removing(key)` has ended, or
        until it raises. `loop` is the program's event loop, if `stop` needs it.
        """
        service = self._services.setdefault(key, _Service(stop, loop))
        if not is_main_thread():
            return

        service.is_of_main_thread = True
        if running_loop() is not None and (task := asyncio.current_task()) is not None:
            service.tasks.add(task)
        replace_default_of_sigterm(_at_sigterm)

    @contextmanager
    def removing(self, key: object) -> Iterator[None]:
        """Forget a service, if there is one, once the block has stopped it.

        If SIGTERM has arrived, and this was the main thread's last service, the process ends.
        """
        try:
            yield
        except Exception:
            if self.has_begun:  # the process may end before a caller sees the error
                logger.exception("the stop at SIGTERM has failed")
            raise
        finally:
            self._remove(key)

    def _remove(self, key: object) -> None:
        service = self._services.pop(key, None)
        was_of_main_thread = service is not None and service.is_of_main_thread
        if self.has_begun and was_of_main_thread and not self._main_services():
            self.end()

    def release_signal(self) -> None:
        """Give SIGTERM its default action back, if the main thread calls and has no service.

        Other threads cannot set a handler. After a stop in one of them, the handler stays until
        this call, and ends the process as the default action would.
        """
        if is_main_thread() and not (self.has_begun or self._main_services()):
            restore_default_of_sigterm()

    @contextmanager
    def uninterrupted(self) -> Iterator[None]:
        """Keep SIGTERM from interrupting the main thread until the block has stopped a node.

        Afterwards, the signal gets its default action back if the main thread has no service left.
        """
        if not is_main_thread():
            yield
            return

        self._stops_in_main_thread += 1
        try:
            yield
        finally:
            self._stops_in_main_thread -= 1
            self.release_signal()
            self._interrupt_if_due()

    async def shield(self, stop: asyncio.Future[None]) -> None:
        """Await a stop like `asyncio.shield`; after SIGTERM, a cancellation waits for that stop.

        The signal's cancellation can reach a task that has already begun to stop, and the process
        ends with that task. Uvicorn, for one, raises the signal again just before it returns.
        """
        try:
            await asyncio.shield(stop)
        except asyncio.CancelledError:
            while self.has_begun and not stop.done():
                with suppress(asyncio.CancelledError):
                    await asyncio.wait([stop])
            raise

    def _main_services(self) -> list[_Service]:
        return [service for service in self._services.copy().values() if service.is_of_main_thread]

    # The signal

    def begin(self) -> None:
        """Handle SIGTERM."""
        if self.has_begun:
            return
        if not self._main_services():
            _end_process()

        self.has_begun = True
        with suppress(RuntimeError):  # an exiting Python starts no thread
            # `Thread.start` would wait for locks, which the interrupted code may hold.
            _thread.start_new_thread(self._end_after_grace, ())

        self._is_interruption_due = True
        call_in_main_greenlet(self._interrupt_if_due)

    def _interrupt_if_due(self) -> None:
        if not self._is_interruption_due or self._stops_in_main_thread:
            return
        self._is_interruption_due = False

        try:
            # This hook runs before Python joins any thread, whereas `atexit` runs afterwards.
            threading._register_atexit(_at_exit)  # type: ignore[attr-defined]  # no public hook is that early
        except RuntimeError:  # the main thread has ended, so there is nothing left to interrupt
            self.end()

        services = self._main_services()
        tasks = {task for service in services for task in service.tasks}
        loop = running_loop()
        serving_tasks = [task for task in tasks if task.get_loop() is loop and not task.done()]
        if loop is not None and serving_tasks:
            loop.call_soon_threadsafe(_cancel_and_exit, serving_tasks)
        elif loop is not None and any(service.loop is loop for service in services):
            # The task that has entered a node's block has ended, as one of `asyncio.gather` does.
            # `SystemExit` would cancel the tasks that this node needs for its stop.
            _thread.start_new_thread(self.end, ())
        else:
            raise SystemExit(TERMINATED)

    def _end_after_grace(self) -> None:
        time.sleep(_GRACE_S)
        self.end()

    def end(self) -> NoReturn:
        """Stop the remaining services, the newest first, and end the process."""
        while services := self._services.copy():
            key, service = services.popitem()
            try:
                service.stop()
            except Exception:
                logger.exception("the stop at SIGTERM has failed")
                self._services.pop(key, None)
            if key in self._services:  # another thread is stopping it
                time.sleep(_POLL_S)
        _end_process()


def termination() -> Termination:
    """Return the instance of this process; a forked child has none of its parent's services."""
    return _termination_of(os.getpid())


@cache
def _termination_of(pid: int) -> Termination:
    return Termination()


def is_main_thread() -> bool:
    """Tell whether the caller runs in the main thread, or under gevent in the main greenlet."""
    return threading.get_ident() == threading.main_thread().ident


def _at_sigterm() -> None:
    termination().begin()


def _at_exit() -> None:
    if termination().has_begun:  # a child that was forked after the signal inherits this hook
        termination().end()


def _cancel_and_exit(tasks: list[asyncio.Task[object]]) -> None:
    """Cancel asyncio tasks, and end their event loop with `SystemExit` once all have ended.

    At `SystemExit`, `asyncio.run` cancels every task of the loop. Those of a `Node`, or of
    `serve(share_loop=True)`, have to run until the stop is complete.
    """

    def exit_after_last(_: object) -> None:
        if tasks and all(task.done() for task in tasks):
            tasks.clear()  # a second exit would interrupt the clean-up of the loop
            raise SystemExit(TERMINATED)

    for task in tasks:
        task.cancel()
        task.add_done_callback(exit_after_last)


def _end_process() -> NoReturn:
    # `signal.signal` would work only in the main thread.
    ctypes.pythonapi.PyOS_setsig(signal.SIGTERM, ctypes.c_void_p(signal.SIG_DFL))
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):  # a stream may be None, closed, or in an interrupted write
            stream.flush()

    signal.raise_signal(signal.SIGTERM)
    os._exit(TERMINATED)  # the kernel drops a signal that has its default action in process 1
