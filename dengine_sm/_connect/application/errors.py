"""The exceptions by which a local query is passed on to the primary worker."""

from __future__ import annotations

from dengine_sm.errors import DEngineError


class TooLargeError(DEngineError):
    """The state needs more memory than a read cache may take."""


class NotLocalError(Exception):
    """This process cannot run a query locally, so the primary worker has to answer it."""

    def __init__(self, schema_error: Exception | None = None) -> None:
        self.schema_error = schema_error
        """The error that says why this process's code cannot read the stored state, or None."""
