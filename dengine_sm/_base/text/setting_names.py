"""Lets an error name a setting as the user wrote it: as an argument of `connect`, or as a flag.

A node knows only its configuration, so its errors name keys such as `[node] require_data`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from dengine_sm.errors import ConfigError, DEngineError


def reworded(text: str, written: Mapping[str, str]) -> str:
    """Replace the configuration keys in a message by the flags or arguments that the user wrote.

    `written` has the user's spelling for each dotted key, such as `node.require_data`.
    """
    for key, words in written.items():
        section, _, field = map(re.escape, key.rpartition("."))
        # A validator's message repeats the field's name after the dotted key, so both are replaced.
        # A path or a quoted value is left alone.
        forms = (
            rf"\[{section}\] {field}|{section}\.{field}(?:: {field}(?=:))?" if section else field
        )
        text = re.sub(rf"(?<![^\s(])(?:{forms})(?=[\s:,;)]|$)", words, text)
    return text


@contextmanager
def as_written(written: Mapping[str, str]) -> Iterator[None]:
    """Make an error of the block name each setting as the user wrote it; see `reworded`."""
    try:
        yield
    except DEngineError as exc:
        exc.args = tuple(reworded(arg, written) if type(arg) is str else arg for arg in exc.args)
        if isinstance(exc, ConfigError):
            exc.problems = tuple(reworded(problem, written) for problem in exc.problems)
        raise
