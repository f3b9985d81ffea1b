"""Lets a log message declare that its line breaks are meant, as in paragraphs or in code.

The text log of `dengine-sm run` escapes all other line breaks, which may come from users' text.
"""

from __future__ import annotations

import logging
from types import MappingProxyType

_ATTRIBUTE = "has_lines"
HAS_LINES = MappingProxyType({_ATTRIBUTE: True})
"""The `extra` of a logging call whose message has several lines."""


def has_lines(record: logging.LogRecord) -> bool:
    """Tell whether a record was logged with `extra=HAS_LINES`."""
    return hasattr(record, _ATTRIBUTE)
