"""A query that cannot run in its caller's process."""

from __future__ import annotations

from collections.abc import Callable

import attrs

from dengine_sm.contract import ApplyResult


class NotLocalError(Exception):
    """The host has to answer."""

    def __init__(self, schema_error: Exception | None = None) -> None:
        self.schema_error = schema_error
        """Why this process's code cannot read the state, if that is the reason."""


@attrs.frozen
class ForwardedQuery:
    """A query for the node."""

    data: bytes
    decode: Callable[[ApplyResult], object]
    schema_error: Exception | None
    """Why this process's code cannot read the state, if it has tried."""

    def is_readable(self, result: ApplyResult) -> bool:
        """Tell whether a result fits the caller's type."""
        try:
            if result.succeeded:
                self.decode(result)
        except TypeError:
            return False
        return True
