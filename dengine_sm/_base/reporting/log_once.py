"""Logs a warning only the first time that it comes up in a process."""

import logging
from functools import lru_cache


@lru_cache(1024)
def warn_once(logger: str, text: str, *args: str, source: object = None) -> None:
    """Log a warning, unless it is among the last 1024 different warnings.

    Warnings with the same text but another `source` count as different.
    """
    logging.getLogger(logger).warning(text, *args)
