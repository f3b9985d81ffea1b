"""Copies an exception without its text, which may quote a `Secret`."""

from __future__ import annotations

import re
import traceback
from functools import lru_cache
from types import TracebackType

from dengine_sm.application._remote_traceback import frames_at

_HIDDEN = "(its text is hidden, because it may have a Secret)"
_WITHOUT_TEXT = re.compile(rf"[^:]*(: {re.escape(_HIDDEN)})?")
_MOST_COPIES = 100
"""The most exceptions that are copied of one chain or group."""


def without_text(error: BaseException) -> BaseException:
    """Return a stand-in that has only the class name and the frames of an exception.

    The same holds for its causes and the members of a group. It has no notes, and its frames have
    no local variables, which an error tracker would send.
    """
    return _copy(error, set())


def class_only(text: str) -> str:
    """Cut a stored failure, which has the form "Class: text", down to what has no secret."""
    match = _WITHOUT_TEXT.match(text)
    return match[0] if match else ""


def _copy(error: BaseException, seen: set[int]) -> BaseException:
    seen.add(id(error))

    def is_wanted(other: BaseException) -> bool:
        return id(other) not in seen and len(seen) < _MOST_COPIES

    members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    copies = [_copy(member, seen) for member in members if is_wanted(member)]
    original = type(error)
    cls = _stand_in(original.__module__, original.__qualname__, is_group=bool(copies))
    copy = cls(_HIDDEN, copies) if copies else cls(_HIDDEN)

    if error.__cause__ is not None:
        copy.__cause__ = _copy(error.__cause__, seen) if is_wanted(error.__cause__) else None
    elif error.__context__ is not None and not error.__suppress_context__:
        copy.__context__ = _copy(error.__context__, seen) if is_wanted(error.__context__) else None
    return copy.with_traceback(_without_variables(error.__traceback__))


@lru_cache(256)
def _stand_in(module: str, qualified_name: str, *, is_group: bool) -> type[Exception]:
    members = {"__module__": module, "__qualname__": qualified_name}
    base = ExceptionGroup if is_group else Exception
    return type(qualified_name.rpartition(".")[2], (base,), members)


def _without_variables(frames: TracebackType | None) -> TracebackType | None:
    return frames_at(
        [
            (frame.f_code.co_filename, line or 0, frame.f_code.co_name)
            for frame, line in traceback.walk_tb(frames)
        ]
    )
