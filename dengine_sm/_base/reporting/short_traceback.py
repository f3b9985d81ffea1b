"""Shortens an exception from a user's code to a few lines, however long its traceback is."""

from __future__ import annotations

import linecache
from traceback import walk_tb

from dengine_sm._base.reporting.source_lines import running_at
from dengine_sm._base.text.inputs import printable
from dengine_sm._base.text.password_masking import masked_command

_MOST_CHARS = 300


def one_line(error: BaseException, *, without: str = "") -> str:
    """Return an error's type and the start of its message, with apparent secrets masked.

    The text `without` is removed from the message first.
    """
    try:
        text = masked_command(str(error).replace(without, "")[: 10 * _MOST_CHARS])
    except Exception:  # a user's `__str__` may raise anything
        text = "<str() failed>"
    return _cut(f"{type(error).__name__}: {text}" if text else type(error).__name__)


def short_traceback(error: BaseException) -> str:
    """Return a traceback of at most 18 lines for an error, and for the root cause of that error.

    The node's own frames are left out, except for a frame that has raised the exception.
    """
    lines = ["Traceback (shortened, most recent call last):", *_frames(error), one_line(error)]
    lines += [_cut(str(note)) for note in getattr(error, "__notes__", ())[-1:]]
    if (cause := _first_cause(error)) is not error:
        lines += ["Its first cause:", *_frames(cause), one_line(cause)]
    return "\n".join(lines)


def _frames(error: BaseException) -> list[str]:
    """Format the most useful frames of an error's traceback, which are at most three.

    They are the first and the last frame in the user's code, and the frame that raised the error.
    """
    stack = [*walk_tb(error.__traceback__)]
    user_line = running_at(stack)
    of_user = [entry for entry in stack if running_at([entry])]
    at_user_line = [entry for entry in of_user if running_at([entry]) == user_line]

    lines: list[str] = []
    for frame, number in dict.fromkeys([*of_user[:1], *at_user_line[-1:], *stack[-1:]]):
        file = frame.f_code.co_filename
        lines.append(printable(f'  File "{file}", line {number}, in {frame.f_code.co_name}'))
        if source := linecache.getline(file, number or 0, frame.f_globals).strip():
            lines.append(f"    {_cut(source)}")
    return lines


def _first_cause(error: BaseException) -> BaseException:
    seen = set()  # a chain may be a cycle
    while id(error) not in seen:
        seen.add(id(error))
        if isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        else:
            error = (error.__cause__ if error.__suppress_context__ else error.__context__) or error
    return error


def _cut(text: str) -> str:
    return printable(text[:_MOST_CHARS]) + ("..." if len(text) > _MOST_CHARS else "")
