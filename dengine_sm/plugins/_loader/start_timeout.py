"""Asks the plugin of a configured log how long a start may wait for other hosts."""

from __future__ import annotations

from contextlib import suppress

from dengine_sm.config import LogSection
from dengine_sm.errors import DEngineError
from dengine_sm.plugins._loader.discovery import find, installed_spelling
from dengine_sm.plugins._loader.hooks import LogBackend
from dengine_sm.plugins._loader.options import structure_options


def start_timeout_of(section: LogSection) -> float | None:
    """Return how long a starting node waits for the servers of the configured log.

    The log's plugin decides this with `LogBackend.start_timeout_s`. None means that the log's usual
    timeout applies.
    """
    if section.engine == LogSection().engine:
        return None

    with suppress(DEngineError):  # the error is reported when the node is built
        backend = find(LogBackend, installed_spelling(LogBackend, section.engine))
        if backend.start_timeout_s is not None:
            return backend.start_timeout_s(structure_options(backend, section.options))
    return None
