"""Virtual time, seeded randomness, and processes whose threads all share one real thread.

A simulated thread is a greenlet. It runs until it waits, and takes no time meanwhile; `sleep`
stands for a computation. When all threads wait, the clock jumps to the next deadline.

Inside a `World`, the package's modules get stand-ins for `time`, `threading`, `queue` and the
sources of randomness. Everything else is real: the event loops, the files and all constants.
"""

import asyncio
import heapq
import importlib
import inspect
import math
import os
import pkgutil
import queue
import random
import secrets
import socket
import sys
import threading
import time
from collections import deque
from concurrent.futures import Future
from functools import cache
from itertools import count

import pytest

from dengine_sm.log.contract import Batch

greenlet = pytest.importorskip("greenlet", reason="simulated threads are greenlets")

EPOCH_S = 1_800_000_000
_BOOT_S = 1000
_SWITCH_S = 0.0002
"""The longest time that a thread takes to wake. The seed chooses it, and so orders the threads."""
_PACKAGES = [
    "_adapters",
    "_base",
    "application",
    "kv",
    "log",
    "node",
    "snapshots",
    "storage",
]


def current():
    """Return the simulated thread that runs, or None in real time."""
    return getattr(greenlet.getcurrent(), "simulated", None)


def now():
    """Return the true seconds since the world began, whatever the clocks of the hosts say."""
    return current().world.now_s


def dice():
    return current().world.dice


def wall_s():
    return EPOCH_S + now() + current().process.skew_s


def sleep(seconds):
    Signal().wait_for(lambda: False, seconds)


class Process:
    """The threads that share a wall clock, and that a pause or a kill stops together."""

    def __init__(self, skew_s=0.0):
        self.skew_s, self.is_frozen, self.held = skew_s, False, []

    def freeze(self):
        self.is_frozen = True

    def thaw(self):
        self.is_frozen = False
        while self.held:
            self.held.pop().wake()


class Thread:
    """Stands for `threading.Thread`."""

    def __init__(self, target=None, args=(), name="", daemon=True, *, process=None, world=None):
        self.world, self.process = world or current().world, process or current().process
        self.name, self.waits = name, 0
        self._work, self._ended = lambda: target(*args), Event()

    def start(self):
        self.greenlet = greenlet.greenlet(self._run, self.world.scheduler)
        self.greenlet.simulated = self
        self.world.threads[self] = None
        self.wake()

    def _run(self, *_):
        try:
            self._work()
        finally:
            del self.world.threads[self]
            self._ended.set()

    def is_alive(self):
        return self in self.world.threads

    def join(self, timeout=None):
        self._ended.wait(timeout)

    def wake(self, after_s=0.0):
        """End the thread's present wait after some time, unless something ends it sooner."""
        world = self.world
        at_s = world.now_s + after_s + world.dice.random() * _SWITCH_S
        heapq.heappush(world.agenda, (at_s, next(world.numbers), self, self.waits))

    def wait(self):
        if self.world.has_ended:
            raise greenlet.GreenletExit
        # asyncio keeps these three for each real thread.
        loop, hooks = asyncio._get_running_loop(), sys.get_asyncgen_hooks()
        if task := loop and asyncio.current_task():
            asyncio._leave_task(loop, task)
        asyncio._set_running_loop(None)
        try:
            self.world.scheduler.switch()
        finally:
            sys.set_asyncgen_hooks(*hooks)
            asyncio._set_running_loop(loop)
            if task:
                asyncio._enter_task(loop, task)


class Signal:
    """Lets threads wait for a condition, which they check again after each `notify`."""

    def __init__(self):
        self._waiting = []

    def wait_for(self, condition, timeout_s=None):
        if condition():
            return True
        thread, end_s = current(), math.inf if timeout_s is None else now() + timeout_s
        while not condition():
            if (left_s := end_s - now()) <= 0:
                return False
            if left_s < math.inf:
                thread.wake(left_s)
            self._waiting.append(thread)
            thread.wait()
            self._waiting.remove(thread)
        return True

    def notify(self):
        for thread in self._waiting:
            thread.wake()


class Event(Signal):
    _is_set = False

    def is_set(self):
        return self._is_set

    def set(self):
        self._is_set = True
        self.notify()

    def clear(self):
        self._is_set = False

    def wait(self, timeout=None):
        return self.wait_for(self.is_set, timeout)


class Lock(Signal):
    _depth, _owner = 0, None

    def _is_free(self):
        return not self._depth

    def locked(self):
        return not self._is_free()

    def acquire(self, blocking=True, timeout=-1):
        timeout_s = (None if timeout < 0 else timeout) if blocking else 0
        if self._depth and not self.wait_for(self._is_free, timeout_s):
            return False
        self._depth, self._owner = self._depth + 1, current()
        return True

    def release(self, *_):
        if not self._depth:
            raise RuntimeError("the lock is not held")
        self._depth -= 1
        self.notify()

    __enter__, __exit__ = acquire, release


class RLock(Lock):
    def _is_free(self):
        return not self._depth or self._owner is current()


class SimpleQueue(Signal):
    def __init__(self):
        super().__init__()
        self._items = deque()

    def __class_getitem__(cls, _):
        return cls

    def put(self, item):
        self._items.append(item)
        self.notify()

    def get(self, timeout=None):
        if not self.wait_for(self._items.__len__, timeout):
            raise queue.Empty
        return self._items.popleft()

    def empty(self):
        return not self._items


def _numbered(self):
    """Stands for a hash by address, which would order a set differently in each process."""
    if not hasattr(self, "_number"):
        self._number = next(current().world.numbers)
    return self._number


class _Task(asyncio.Task):
    __hash__ = _numbered


class Loop(asyncio.BaseEventLoop):
    """An event loop without sockets, which waits in virtual time."""

    __hash__ = _numbered

    def __init__(self):
        self._world, self._selector, self._woken = current().world, self, Event()
        super().__init__()
        self.set_task_factory(lambda loop, work, **options: _Task(work, loop=loop, **options))

    def time(self):
        return _BOOT_S + self._world.now_s

    def select(self, timeout_s):
        if timeout_s == 0:
            self._world.now_s += 1e-5  # so that a loop which never waits lets the others run
            timeout_s = 1e-9 * self._world.is_overdue()
        if timeout_s != 0:
            self._woken.wait(timeout_s)
        self._woken.clear()

    def _process_events(self, _):
        pass

    def _write_to_self(self):
        self._woken.set()

    def run_in_executor(self, _, function, *args):
        def run():
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function(*args))
                except BaseException as exc:
                    future.set_exception(exc)

        future = Future()
        Thread(run).start()
        return asyncio.wrap_future(future, loop=self)


def _monotonic():
    return _BOOT_S + greenlet.getcurrent().simulated.world.now_s


_STAND_INS = {
    time: {
        **dict.fromkeys(["monotonic", "perf_counter", "thread_time", "process_time"], _monotonic),
        "clock_gettime_ns": lambda _: int(_monotonic() * 1e9),
        "time": wall_s,
        "time_ns": lambda: int(wall_s() * 1e9),
        "sleep": sleep,
    },
    threading: {
        **{one.__name__: one for one in (Thread, Event, Lock, RLock)},
        "current_thread": current,
        "get_ident": lambda: id(current()),
    },
    queue: {"SimpleQueue": SimpleQueue},
    os: {
        "urandom": lambda size: dice().randbytes(size),
        **dict.fromkeys(["fsync", "fdatasync"], lambda _: None),
    },
    secrets: {
        "randbits": lambda bits: dice().getrandbits(bits),
        "token_hex": lambda size: dice().randbytes(size).hex(),
    },
    random: {"uniform": lambda *ends: dice().uniform(*ends)},
    socket: {"gethostname": lambda: "simulated"},
    # The node sets some timers only if no test has frozen the clock. This clock is not frozen.
    inspect: {"isbuiltin": lambda one: one is _monotonic or inspect.isbuiltin(one)},
}


class _Module:
    """Stands for a module in simulated threads; the real threads of other tests see no change."""

    def __init__(self, real):
        self._real = real

    def __getattr__(self, name):
        return getattr(self._real, name)


def _stand_in_for(real):
    """Return a `_Module` with a property for each stand-in, which is faster than `__getattr__`."""

    def choose(name, stand_in):
        return property(lambda _: stand_in if current() else getattr(real, name))

    properties = {name: choose(name, one) for name, one in _STAND_INS[real].items()}
    return type(real.__name__, (_Module,), properties)(real)


@cache
def _replacements():
    """Return each global of the package that has a stand-in, as (module, name, stand-in)."""
    by_id = {}
    for real, names in _STAND_INS.items():
        by_id[id(real)] = module = _stand_in_for(real)
        for name in names:
            by_id[id(getattr(real, name))] = lambda *a, m=module, n=name: getattr(m, n)(*a)
    names = ["dengine_sm.files"]
    for package in (importlib.import_module(f"dengine_sm.{one}") for one in _PACKAGES):
        found = pkgutil.walk_packages(package.__path__, f"{package.__name__}.")
        names += [package.__name__, *(one.name for one in found)]
    return [
        (module, name, by_id[id(value)])
        for module in map(importlib.import_module, names)
        for name, value in vars(module).items()
        if id(value) in by_id
    ]


class World:
    """Turns the code of its `with` block into the first simulated thread."""

    def __init__(self, seed=0):
        self.now_s, self.dice, self.numbers = 0.0, random.Random(seed), count(1)
        self.agenda, self.threads, self.has_ended = [], {}, False
        self._patch = pytest.MonkeyPatch()

    def __enter__(self):
        self._hooks = sys.get_asyncgen_hooks()
        for replacement in _replacements():
            self._patch.setattr(*replacement)
        self._patch.setattr(Batch, "__hash__", lambda _: 0)
        first = Thread(process=Process(), world=self)
        first.greenlet, self.scheduler = greenlet.getcurrent(), greenlet.greenlet(self._schedule)
        self._patch.setattr(first.greenlet, "simulated", first, raising=False)
        return self

    def __exit__(self, *_):
        self.has_ended = True
        try:
            for thread in [*self.threads]:
                thread.greenlet.parent = greenlet.getcurrent()
                thread.greenlet.throw()
            self.scheduler.throw()
        finally:
            # A loop that ends restores the hooks that it has found, which may be another loop's.
            sys.set_asyncgen_hooks(*self._hooks)
            self._patch.undo()

    def is_overdue(self):
        return bool(self.agenda) and self.agenda[0][0] < self.now_s - _SWITCH_S

    def _schedule(self):
        while True:
            try:
                self._run_next()
            except greenlet.GreenletExit:
                raise
            except BaseException as exc:  # the first thread still needs this one to clean up
                self.scheduler.parent.throw(exc)

    def _run_next(self):
        assert self.agenda, "every thread waits, and none has a deadline"
        at_s, _, thread, waits = heapq.heappop(self.agenda)
        if waits == thread.waits:
            self.now_s, thread.waits = max(self.now_s, at_s), waits + 1
            if thread.process.is_frozen:
                thread.process.held.append(thread)
            else:
                thread.greenlet.switch()


def in_real_time(function):
    """Call a function that uses real threads and clocks, while the world stands still."""
    return greenlet.greenlet(function).switch()


def run(work):
    """Run a coroutine on a new event loop of the present simulated thread."""
    loop = Loop()
    try:
        return loop.run_until_complete(work)
    finally:
        if not current().world.has_ended:
            loop.run_until_complete(_cancel_others())
            loop.run_until_complete(loop.shutdown_asyncgens())
        loop.close()


async def _cancel_others():
    while others := sorted(asyncio.all_tasks() - {asyncio.current_task()}, key=hash):
        for one in others:
            one.cancel()
        await asyncio.gather(*others, return_exceptions=True)
