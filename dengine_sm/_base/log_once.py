"""Logs a warning only the first time that it comes up in a process."""

import logging
from functools import lru_cache


@lru_cache(1024)
def warn_once(logger: str, text: str, *args: str, source: object = None) -> None:
    """Log a warning, unless the same one of this source is among the last 1024 different ones."""
    logging.getLogger(logger).warning(text, *args)
