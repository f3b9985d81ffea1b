"""Warns that a subclass of `Rejected` does not reach the callers of a custom state machine."""

from __future__ import annotations

import logging
from weakref import WeakSet

from dengine_sm._adapters.rejected import Rejected
from dengine_sm._base.reporting.source_lines import raised_at

_TEXT = (
    "%s.%s raised %s%s, but a custom state machine keeps only the text of a rejection. Callers of "
    "connect get %s, so `except %s` does not catch it. Raise Rejected with a text that tells the "
    "reasons apart, and catch %s"
)
_ARRIVES_AS = {"apply": "CustomRejected", "query": "QueryError"}
_WARNED: WeakSet[type] = WeakSet()

logger = logging.getLogger("dengine_sm.node")


def warn_of_lost_class(machine: type, method: str, error: Rejected) -> None:
    """Warn, once for each class, that a custom machine has raised its own subclass of `Rejected`.

    Callers get only the text of the rejection, so they cannot catch it by that subclass.
    """
    cls = type(error)
    if cls.__module__.partition(".")[0] == "dengine_sm" or cls in _WARNED:
        return
    _WARNED.add(cls)
    name = cls.__name__
    arrives_as = _ARRIVES_AS[method]
    place = raised_at(error)
    logger.warning(_TEXT, machine.__name__, method, name, place, arrives_as, name, arrives_as)
