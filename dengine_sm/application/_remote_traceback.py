"""Rebuilds the frames of a traceback from its text, since error trackers read only frames."""

from __future__ import annotations

import re
import traceback
from collections.abc import Iterator, Sequence
from types import FunctionType, TracebackType

_STACK = re.compile(r"^Traceback \(most recent call last\):\n((?:(?:  .*|\.\.\.)\n)*)", re.M)
_FRAME = re.compile(r'^  File "(.*)", line (\d{1,9}), in (.*)$', re.M)
_MARKS = re.compile(r"^ +[~^]+\n", re.M)


def rebuilt(text: str, error: str, file: str, line: int) -> TracebackType | None:
    """Build a traceback object from a traceback's text; the frames have no local variables.

    Args:
        text: the traceback, which may have been shortened.
        error: the class and the message of the exception, as in `ValueError: text`.
        file: the file name to show in a single frame, if no frame can be read from the text.
        line: the line number to show in that frame.
    """
    # The exception's own stack comes after those of its causes. Its message is cut off first,
    # because that may quote a user's input which looks like a stack.
    message = error.partition(": ")[2].rstrip() or "\n"
    end = text.rfind(message)
    if end < 0:  # the text was shortened
        end = text.find(message[:200])

    stacks = _STACK.findall(text[:end] + "\n")[-1:] if end >= 0 else _STACK.findall(text)[:1]
    places = [(path, int(number), name) for path, number, name in _FRAME.findall("".join(stacks))]
    return frames_at(places or [(file, line, "?")])


def frames_at(places: Sequence[tuple[str, int, str]]) -> TracebackType | None:
    """Build a traceback object from each frame's file, line and function, the outermost first."""
    frames = None
    for path, line, name in reversed(places):
        code = _template.__code__.replace(
            co_filename=path, co_name=name, co_qualname=name, co_firstlineno=line
        )
        # Calling the generator function creates a frame with that file and line, and runs no code.
        frames = TracebackType(frames, FunctionType(code, {})().gi_frame, -1, line)

    return frames


def without_stack(text: str, frames: TracebackType | None) -> str:
    """Remove the stack from the text of another process's traceback, so that it is not shown twice.

    `frames` is the traceback object that was rebuilt from the text, and Python prints it too. It
    shows this host's source lines. If those differ from the lines in the text, the text keeps
    its stack.
    """
    printed = _MARKS.sub("", "".join(traceback.format_tb(frames)))
    for stack in reversed([*_STACK.finditer(text)]):
        if _MARKS.sub("", stack[1]) == printed:
            return text[: stack.start()] + text[stack.end() :]
    return text


def _template() -> Iterator[None]:
    yield
