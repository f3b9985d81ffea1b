"""Detects a machine's use of clocks, randomness, environment, files and network (DET-2).

It also notices functions whose results depend on the C library. Python reports every call to a
profile function, and files and sockets to an audit hook, which stays until the process ends. Calls
inside native libraries are not seen, except for the clock and random functions of SQLite.
"""

from __future__ import annotations

import _socket
import datetime
import dis
import functools
import gc
import locale
import math
import os
import random
import re
import socket
import sqlite3
import sys
import threading
import time
import uuid
import zoneinfo
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from tempfile import mkdtemp
from traceback import walk_stack
from types import CodeType, FrameType, ModuleType
from typing import TYPE_CHECKING, Any

from dengine_sm._base.concurrency.frames import module_of
from dengine_sm._base.installation import target_distribution, target_packages
from dengine_sm.conformance._faults.sqlite_functions import replace_functions
from dengine_sm.conformance._harness.findings import is_stdlib
from dengine_sm.conformance._subject.calls import deadline_method_in
from dengine_sm.entries import EntryBlock
from dengine_sm.storage._server_store import ServerStore
from dengine_sm.storage._store import StoredEngine

# `dengine-sm record` imports this module, and must work without the packages that the kit needs.
if TYPE_CHECKING:
    from dengine_sm.conformance._subject.subject import Subject

_PACKAGE = Path(__file__).parents[2]
_KIT = str(_PACKAGE / "conformance")
_ENGINE = StoredEngine.write.__code__.co_filename, ServerStore.write.__code__.co_filename
"""The paths of the library's source files that call storage engines. Nothing is reported as
nondeterministic while such a file is on the stack, because an engine may use clocks and files.
"""
_UNWATCHED = {"importlib._bootstrap", "_frozen_importlib", "logging", "logging.handlers"}
"""The modules of imports and logging. Nothing is reported while one of them is on the stack, since
the body of an imported module, or a log handler, is no part of applying an entry.
"""
_TELEMETRY = {"loguru", "opentelemetry", "prometheus_client", "sentry_sdk", "structlog"}
_MACHINERY = _TELEMETRY | {
    *("_py_warnings", "_strptime", "argparse", "asyncio", "concurrent", "importlib", "inspect"),
    *("queue", "sysconfig", "tempfile", "threading", "traceback", "warnings", "weakref"),
    "numba",  # it compiles a function at the first call, and times that
}
"""Packages that use clocks, files and sockets for their own purposes, which is not reported."""
_MAY_TIME = _MACHINERY | {"httpcore", "httpx", "psycopg", "redis", "requests", "urllib3"}
"""The packages that may read clocks. They include network clients, which have timeouts; the
connections and traffic of these clients are still reported.
"""
_MAY_CONFIGURE = _MAY_TIME | {"dateutil", "pydantic", "pytz", "zoneinfo"}
"""The packages that may read environment variables and files, for their own settings and data."""

_CLOCKS = [
    *("time", "monotonic", "perf_counter", "process_time", "thread_time", "clock_gettime"),
    *("localtime", "gmtime", "ctime", "asctime", "strftime"),
]
_ROUNDED_BY_LIBC = [
    *("acos", "acosh", "asin", "asinh", "atan", "atan2", "atanh", "cbrt", "cos", "cosh"),
    *("erf", "erfc", "exp", "exp2", "expm1", "log", "log10", "log1p", "log2", "pow"),
    *("sin", "sinh", "tan", "tanh"),
]
"""Functions of `math` whose last digit depends on C library and processor."""
_FUNCTIONS: dict[Any, str] = {
    function: f"{module.__name__}.{function.__name__}()"
    for module, names in (
        (time, [*_CLOCKS, *(f"{name}_ns" for name in _CLOCKS)]),
        (os, ["urandom", "getrandom", "getpid", "uname", "getcwd"]),
        (uuid, ["_generate_time_safe"]),
        (socket, ["gethostname"]),
        (locale, ["_localeconv"]),
        (math, _ROUNDED_BY_LIBC),
    )
    for name in names
    if (function := getattr(module, name, None)) is not None
}
"""The name to report for each nondeterministic built-in function. The key is the function itself,
so that it is recognised under any imported name.
"""
_CONVERSIONS = {time.gmtime: 1, time.asctime: 1, time.strftime: 2}
"""Functions of `time` that read the clock only if they are given no time. Each maps to the number
of arguments of a call that gives one: `gmtime(0)` is deterministic, but `gmtime()` is not.
"""
_SEEDS = {random.Random.seed.__code__, random.Random.setstate.__code__}
_LOCAL_FORMAT = re.compile(r"(.?[<>=^])?[-+ z#\d.]*n")
_ENVIRON = {
    getattr(type(os.environ), name).__code__ for name in ("__getitem__", "__iter__", "__len__")
}
_SQLITE = sqlite3.Connection, sqlite3.Cursor
_CALL_EVENTS = ("c_call", "c_exception")
_FILE_EVENTS = ("open", "os.listdir", "os.scandir")
_OTHER_EVENTS = ("socket.", "subprocess.")
_TRAFFIC_EVENTS = ("socket.sendto", "socket.sendmsg")
_WAKEUPS = ("_write_to_self", "_read_from_self")
"""The methods in which an event loop uses its own pair of sockets."""


class NondeterminismDetector:
    """Records which clocks, random sources, environment, files and sockets a machine uses.

    It is a context manager, and can be used for any number of `with` blocks. It watches the present
    thread, and the threads that have begun in one of its blocks.

    Args:
        directory: the machine's own directory, whose files it may use.
        sees_sql: whether to replace the functions of `sqlite3` connections, which cannot be undone.
    """

    def __init__(self, directory: Path, *, sees_sql: bool = False) -> None:
        self.found: dict[str, str] = {}
        """Maps each source of nondeterminism to the first line of code that used it."""
        self.traffic: set[str] = set()
        """The source lines that sent or received on a socket. They are kept apart from `found`,
        because the socket may lead to the machine's own storage.
        """
        self.sql: dict[str, bool] = {}
        """Maps each source line that called `sqlite3` to whether a call from that line raised."""

        places = directory, directory.resolve(), os.devnull, *zoneinfo.TZPATH, *target_packages()
        self._allowed = tuple(os.path.join(str(place), "") for place in places)
        self._unseeded: dict[int, random.Random] = {}
        self._is_armed = False
        self._sees_sql = sees_sql
        _add_audit_hook()

        # Find the modules that hold a function of `_CONVERSIONS`, so that `__enter__` can wrap it
        # there. Its arguments decide whether it reads the clock, and a profile function cannot see
        # the arguments.
        self._conversions = [
            (vars(module), function)
            for module in [*sys.modules.values()]
            for function in _CONVERSIONS
            if type(module) is ModuleType and vars(module).get(function.__name__) is function
        ]

    def __enter__(self) -> None:
        self._earlier = sys.getprofile(), threading.getprofile()
        self._unseeded.clear()
        self._is_armed = True
        for names, function in self._conversions:
            names[function.__name__] = functools.partial(self._convert, function).__call__
        threading.setprofile(self._profile)  # for the threads that begin from now on
        sys.setprofile(self._profile)

    def __exit__(self, *_: object) -> None:
        # A profiler that is not callable, such as that of cProfile, cannot be set again.
        sys.setprofile(self._earlier[0] if callable(self._earlier[0]) else None)
        threading.setprofile(self._earlier[1])
        self._is_armed = False
        for names, function in self._conversions:
            names[function.__name__] = function

    def _convert(self, function: Any, *args: object) -> object:
        is_watched = sys.getprofile() == self._profile
        if is_watched:
            given = len(args) - 1 if None in args else len(args)
            if given < _CONVERSIONS[function]:
                self._notice(_FUNCTIONS[function], _blamed(sys._getframe(1), _MAY_TIME))
        return function(*args)

    def _profile(self, frame: FrameType, event: str, function: Any) -> None:
        if not self._is_armed:
            return

        # `owner` is the object whose built-in method is called, and may be any object. Only its
        # type is examined, because `hash`, `==` and `isinstance` could run the object's own code.
        owner: Any = getattr(function, "__self__", None) if event in _CALL_EVENTS else None
        if issubclass(type(owner), _SQLITE) and (place := _blamed(frame, _MAY_TIME)):
            self.sql[place] = self.sql.get(place) or event == "c_exception"
            if self._sees_sql:
                replace_functions(getattr(owner, "connection", owner), self._called_sql)
        elif event == "c_call":
            self._called_builtin(function, owner, frame)
        elif event == "call":
            self._called(frame)

    def _called(self, frame: FrameType) -> None:
        if frame.f_code in _ENVIRON:
            self._notice("os.environ", _blamed(frame, _MAY_CONFIGURE))
        elif frame.f_code in _SEEDS:
            generator = frame.f_locals["self"]
            self._unseeded.pop(id(generator), None)
            if frame.f_locals.get("a", ...) is None:
                self._unseeded[id(generator)] = generator
        elif line := _line_of_local_format(frame.f_code):
            self._notice("the locale, by the format 'n'", _blamed(frame, _MAY_TIME, line))

    def _called_sql(self, call: str) -> None:
        self._notice(f"SQLite's {call}", _blamed(sys._getframe(2), _MAY_TIME))

    def _called_builtin(self, function: Any, owner: Any, caller: FrameType) -> None:
        name = function.__name__
        what = _FUNCTIONS.get(function)
        if what:
            # The last digit of a `math` function depends on the platform, but `random.sample` and
            # other callers in the standard library need no exact digits.
            if function.__module__ == "math" and is_stdlib(caller.f_code.co_filename):
                return
        elif name in ("random", "getrandbits"):
            if owner is random._inst:
                what = f"random.{name}()"
            elif id(owner) in self._unseeded:
                what = "random.Random() without a seed"
        elif name in ("now", "utcnow", "today"):
            if issubclass(type(owner), type) and issubclass(owner, datetime.date):
                what = f"{owner.__name__}.{name}()"
        elif _is_traffic(type(owner), name, caller) and (place := _blamed(caller, _TELEMETRY)):
            self.traffic.add(place)

        if what:
            self._notice(what, _blamed(caller, _MAY_TIME))

    def _audit(self, event: str, args: tuple[Any, ...], caller: FrameType) -> None:
        if event in _FILE_EVENTS:
            if not self._may_open(args[0]):
                self._notice(f"{event}({args[0]!r})", _blamed(caller, _MAY_CONFIGURE))
        elif event not in _TRAFFIC_EVENTS:
            self._notice(event, _blamed(caller, _MACHINERY))

    def _may_open(self, file: object) -> bool:
        """Tell whether the machine may use a file or directory without a report of nondeterminism.

        It may use its own directory, the null device, time zone files, the files of installed
        packages, and a descriptor that is open already.
        """
        if not isinstance(file, str | bytes | os.PathLike):
            return file is not None
        path = os.path.join(os.fsdecode(file), "")
        return path.startswith(self._allowed) or _is_installed(path)

    def _notice(self, what: str, place: str | None) -> None:
        if place and self._is_armed:
            self.found.setdefault(what, place)


@functools.cache  # a hook cannot be removed, so all detectors share one
def _add_audit_hook() -> None:
    def audit(event: str, args: tuple[Any, ...]) -> None:
        if event in _FILE_EVENTS or event.startswith(_OTHER_EVENTS):
            detector = getattr(sys.getprofile(), "__self__", None)
            if isinstance(detector, NondeterminismDetector) and detector._is_armed:
                detector._audit(event, args, sys._getframe(1))

    sys.addaudithook(audit)


def _blamed(frame: FrameType | None, excused: set[str], line: int = 0) -> str | None:
    """Return the line of the tested machine's code that has led to a nondeterministic call.

    The stack is searched outwards from `frame`, and the line is given as `file:line in name`.
    Return None if the call is allowed, for example because one of the `excused` packages made it.
    """
    # Hypothesis reads the clock in a callback of the garbage collector, which can run anywhere.
    callbacks = [getattr(callback, "__code__", None) for callback in gc.callbacks]
    stack = []
    while frame is not None and not (code := frame.f_code).co_filename.startswith(_KIT):
        if code in callbacks or code.co_filename in _ENGINE or module_of(frame) in _UNWATCHED:
            return None
        stack.append(frame)
        frame = frame.f_back

    if (author := _authors_frame(stack)) is None:
        return None

    called = stack[: stack.index(author)]
    if not excused.isdisjoint(map(_package, called)):
        return None

    number = line if line and not called else author.f_lineno
    place = f"{author.f_code.co_filename}:{number} in {author.f_code.co_qualname}"
    method = deadline_method_in(frame for frame, _ in walk_stack(author))
    return place if method in ("", author.f_code.co_name) else f"{place}, which {method} calls"


def _authors_frame(stack: list[FrameType]) -> FrameType | None:
    """Return the innermost frame of the machine's own code; `stack` begins with the innermost."""
    frames = [frame for frame in stack if not is_stdlib(frame.f_code.co_filename)]
    frames = [frame for frame in frames if _package(frame) not in _MAY_CONFIGURE]
    frames = [frame for frame in frames if _package(frame) != "dengine_sm"] or frames
    frames = [frame for frame in frames if not frame.f_code.co_filename.startswith("<")] or frames
    authors = [frame for frame in frames if not _is_installed(frame.f_code.co_filename)]
    authors = [frame for frame in authors if not target_distribution(frame.f_code.co_filename)]
    # An installed plugin is the first package that was called; later ones are its libraries.
    authors = authors or [frame for frame in frames if _origin(frame) == _origin(frames[-1])]
    return next(iter(authors), None)


def _origin(frame: FrameType) -> str:
    return target_distribution(frame.f_code.co_filename) or _package(frame)


def _package(frame: FrameType) -> str:
    return module_of(frame).partition(".")[0]


def _is_installed(path: str) -> bool:
    return any(f"{kind}-packages{os.sep}" in path for kind in ("site", "dist"))


def _is_traffic(owner: type, method: str, caller: FrameType) -> bool:
    if issubclass(owner, _socket.socket):
        return method.startswith(("send", "recv")) and caller.f_code.co_name not in _WAKEUPS
    return method in ("read", "write") and owner.__name__ == "_SSLSocket"


@functools.cache
def _line_of_local_format(code: CodeType) -> int | None:
    """Return the line at which `code` formats by the locale, as in `f"{price:n}"`, or None.

    Such an f-string calls no function that a profiler could see, so the bytecode is searched.
    """
    if not is_stdlib(code.co_filename):
        for spec, step in pairwise(dis.get_instructions(code)):
            is_spec = spec.opname == "LOAD_CONST" and step.opname.startswith("FORMAT_")
            if is_spec and _LOCAL_FORMAT.fullmatch(str(spec.argval)) and step.positions:
                return step.positions.lineno
    return None


def apply_watched(
    subject: Subject, directory: Path, chunks: Sequence[EntryBlock], reads: bool = False
) -> Iterator[tuple[dict[str, str], set[str]]]:
    """Apply chunks to a new machine, and detect its use of clocks, randomness, files and the like.

    Yield one pair. Its dict maps each source of nondeterminism to the line of code that used it.
    Its set has the lines that sent or received on a socket. With `reads`, all reads are made after
    each chunk, and only they are watched.
    """

    def run(path: Path, *, sees_sql: bool) -> NondeterminismDetector:
        detector = NondeterminismDetector(path, sees_sql=sees_sql)
        with detector:
            driver = subject.open(path)  # the threads that `start` begins are watched too
        detector.found = {}
        detector.traffic = set()
        detector.sql = {}

        for chunk in chunks:
            if reads:
                driver.apply(chunk)
            with detector:
                if reads:
                    driver.state()
                else:
                    driver.apply(chunk)
        return detector

    # SQLite treats a replaced clock or random function a little differently from its built-in one.
    # So the first run leaves SQLite alone. If that run has used SQLite, a second machine runs with
    # the replaced functions, and any exception that it raises is ignored.
    plain_detector = run(directory, sees_sql=False)
    if plain_detector.sql:
        has_now = any(b"now" in entry.data.lower() for chunk in chunks for entry in chunk)
        with suppress(Exception):
            sql_detector = run(Path(mkdtemp(dir=directory.parent)), sees_sql=True)
            for what, place in sql_detector.found.items():
                # A command may pass the text "now" to a date function in an index or a CHECK. The
                # built-in function refuses that, so if the line raised in the first run, it has not
                # read the clock.
                was_refused = has_now and "'now'" in what and plain_detector.sql.get(place)
                if "SQLite" in what and not was_refused:
                    plain_detector.found.setdefault(what, place)

    yield plain_detector.found, plain_detector.traffic
