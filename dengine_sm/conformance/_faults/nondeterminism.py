"""Notices clocks, randomness, environment, files and network while a machine applies (DET-2).

Also functions whose results depend on the C library. Python reports every call to a profile
function, and files and sockets to an audit hook, which stays until the process ends. Calls inside
native libraries are not seen.
"""

from __future__ import annotations

import datetime
import dis
import functools
import gc
import locale
import math
import os
import random
import socket
import sys
import threading
import time
import uuid
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from types import CodeType, FrameType
from typing import TYPE_CHECKING, Any

from dengine_sm.conformance._harness.findings import is_stdlib
from dengine_sm.entries import EntryBlock
from dengine_sm.storage._store import StoredEngine

if TYPE_CHECKING:  # `record` works without the packages that the kit needs
    from dengine_sm.conformance._harness.subject import Subject

_PACKAGE = Path(__file__).parents[2]
_KIT = str(_PACKAGE / "conformance"), str(_PACKAGE / "application/_hosted/conformance")
_ENGINE = StoredEngine.write.__code__.co_filename
"""Calls that come through this file are a storage engine's, which may look at anything."""
_MACHINERY = (
    "asyncio",
    "concurrent",
    "importlib",
    "logging",
    "threading.py",
    "traceback.py",
    "warnings.py",
)
"""Parts of Python that look at clocks and files for their own sake."""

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
"""Built-in functions by themselves: the name that a module gave them does not matter."""
_METHODS = {
    (owner, name): f"{owner.__name__}.{name}()"
    for owner in (datetime.datetime, datetime.date)
    for name in ("now", "utcnow", "today")
}
_ENVIRON = {
    getattr(type(os.environ), name).__code__ for name in ("__getitem__", "__iter__", "__len__")
}
_FILE_EVENTS = ("open", "os.listdir", "os.scandir")
_OTHER_EVENTS = ("socket.", "subprocess.")


class NondeterminismDetector:
    """Writes down what a machine looks at, besides its own directory.

    Args:
        directory: the machine's own directory.
    """

    def __init__(self, directory: Path) -> None:
        self.found: dict[str, str] = {}
        """Maps each source of nondeterminism to the first line of code that used it."""
        self._directory = str(directory)
        self._is_armed = False
        sys.addaudithook(self._audit)

    def __enter__(self) -> None:
        self._is_armed = True
        threading.setprofile(self._profile)  # of threads that begin now
        sys.setprofile(self._profile)

    def __exit__(self, *_: object) -> None:
        sys.setprofile(None)
        threading.setprofile(None)
        self._is_armed = False

    def _profile(self, frame: FrameType, event: str, function: Any) -> None:
        if not self._is_armed:
            return
        if event == "c_call":
            what = _looked_at(function, frame)
        elif event == "call":
            what = "os.environ" if frame.f_code in _ENVIRON else _unseeded(frame)
            if line := _line_of_local_format(frame.f_code):
                self._notice("the locale, by the format 'n'", frame, line)
        else:
            return
        if what:
            self._notice(what, frame)

    def _audit(self, event: str, args: tuple[Any, ...]) -> None:
        if not self._is_armed:
            return
        if event in _FILE_EVENTS and not str(args[0]).startswith(self._directory):
            self._notice(f"{event}({args[0]!r})", sys._getframe(1))
        elif event.startswith(_OTHER_EVENTS):
            self._notice(event, sys._getframe(1))

    def _notice(self, what: str, frame: FrameType | None, line: int = 0) -> None:
        """Write down the line that is to blame: the innermost that is not of Python itself."""
        while frame is not None:
            file = frame.f_code.co_filename
            if any(frame.f_code is getattr(one, "__code__", None) for one in gc.callbacks):
                return  # Hypothesis times each collection, and one can begin anywhere
            if not is_stdlib(file):
                if not file.startswith(_KIT) and not _is_below(_ENGINE, frame):
                    self.found.setdefault(
                        what, f"{file}:{line or frame.f_lineno} in {frame.f_code.co_qualname}"
                    )
                return
            file = file.replace("<frozen ", os.sep)
            if any(f"{os.sep}{part}" in file for part in _MACHINERY):
                return
            frame = frame.f_back


def _is_below(file: str, frame: FrameType | None) -> bool:
    while frame is not None and frame.f_code.co_filename != file:
        frame = frame.f_back
    return frame is not None


def _looked_at(function: Any, caller: FrameType) -> str | None:
    """Return what a built-in function looks at, besides its arguments."""
    try:
        if what := _FUNCTIONS.get(function):
            # `random.sample` and others need no exact digits.
            is_safe = function.__module__ == "math" and is_stdlib(caller.f_code.co_filename)
            return None if is_safe else what
        owner = function.__self__
        if owner is random._inst and function.__name__ in ("random", "getrandbits"):
            return f"random.{function.__name__}()"
        return _METHODS.get((owner, function.__name__))
    except (AttributeError, TypeError):  # no method, or not hashable
        return None


@functools.cache
def _line_of_local_format(code: CodeType) -> int | None:
    """Return the line of an f-string like `f"{price:n}"`, which calls no function."""
    if not is_stdlib(code.co_filename):
        for spec, step in pairwise(dis.get_instructions(code)):
            is_spec = spec.opname == "LOAD_CONST" and step.opname.startswith("FORMAT_")
            if is_spec and str(spec.argval).endswith("n") and step.positions:
                return step.positions.lineno
    return None


def _unseeded(frame: FrameType) -> str | None:
    is_seed = frame.f_code is random.Random.seed.__code__
    return "random.Random() without a seed" if is_seed and frame.f_locals["a"] is None else None


def apply_watched(
    subject: Subject, directory: Path, chunks: Sequence[EntryBlock]
) -> Iterator[tuple[str, str]]:
    """Apply a log; yield each thing that the machine looked at, and the line that did."""
    detector = NondeterminismDetector(directory)
    with detector:  # also watches the threads that `start` begins
        driver = subject.open(directory)
    detector.found.clear()
    for chunk in chunks:
        with detector:
            driver.apply(chunk)
    yield from detector.found.items()
