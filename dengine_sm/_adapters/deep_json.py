"""`reject_deep_json`, which a state machine calls before it parses a command."""

from __future__ import annotations

from dengine_sm._adapters.rejected import Rejected
from dengine_sm._base.text.json_depth import MOST_LEVELS, as_utf8, is_deeper, outline_of

_HIGHEST_LIMIT = 128
"""`deepcopy` takes two frames a level, so this leaves most of Python's 1,000 to other code."""


def reject_deep_json(command: bytes | str, *, max_depth: int = MOST_LEVELS) -> None:
    """Raise `Rejected` if JSON is nested more than `max_depth` levels deep, by default 64.

    A parser raises `RecursionError` for deep JSON, which stops the node. Catching that error is not
    deterministic, because its depth differs between hosts. So pass exactly what you then parse:

        def apply(self, command: bytes) -> bytes:
            reject_deep_json(command)
            ...

    The depth is the most `[` and `{` that are open at once, outside strings; `{"a": [1]}` has 2.
    Bytes are read as `json.loads` reads them, in UTF-8, UTF-16 or UTF-32. Nothing else is checked,
    so your parser still has to refuse malformed JSON.

    A replay has to give the same answers, so no release will change this rule, its default or its
    message. To add the call or change `max_depth` changes a rule of your state machine.

    Args:
        command: The JSON of a command or a query.
        max_depth: From 1 to 128. A deeper value might be parsed, and then fail in `save`.

    Raises:
        Rejected: "the JSON is nested more than 64 levels deep".
    """
    if type(max_depth) is not int or not 1 <= max_depth <= _HIGHEST_LIMIT:
        raise ValueError(f"max_depth is {max_depth!r}: expected an int from 1 to {_HIGHEST_LIMIT}")

    if isinstance(command, str):
        data = command.encode(errors="replace")
    elif command.count(b"[") + command.count(b"{") <= max_depth:
        return  # in each of the encodings, a bracket has one of these bytes
    else:
        data = as_utf8(command)

    if is_deeper(outline_of(data), max_depth):
        raise Rejected(f"the JSON is nested more than {max_depth} levels deep")
