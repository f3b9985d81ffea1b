"""The exceptions by which a local query is passed on to the hosting process."""

from __future__ import annotations

from dengine_sm.errors import DEngineError


class TooLargeError(DEngineError):
    """The state needs more memory than a replica may take."""


class NotLocalError(Exception):
    """This process cannot run a query, so the hosting process has to answer it."""

    def __init__(self, schema_error: Exception | None = None) -> None:
        self.schema_error = schema_error
        """The reason, if this process's code cannot read the stored state."""
