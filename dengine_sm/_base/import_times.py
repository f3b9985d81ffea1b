"""Notes when each module is imported, so that a later change of its file can be recognized."""

import os
import sys
import time

_began_ns: dict[str, int] = {}


def _now_ns() -> int:
    return time.clock_gettime_ns(time.CLOCK_REALTIME)  # freezegun replaces `time.time_ns`


def note_import(name: str) -> None:
    """Note that the import of a module begins."""
    if hasattr(time, "CLOCK_REALTIME"):  # Windows has none, and runs no workers
        _began_ns[name] = _now_ns()


def note_earlier_imports() -> None:
    """Note that the loaded modules were imported by now; a notebook may reuse `__main__`."""
    for name in sys.modules.copy().keys() - {"__main__"}:
        note_import(name)


def since_import(name: str, file: str) -> tuple[int, bool]:
    """Return the nanoseconds since a module's import, and whether its file has changed in them.

    It answers once for each import, since a later module of that name may bypass the import system.
    """
    if (began_ns := _began_ns.pop(name, None)) is None:
        return 0, False
    try:
        changed_ns = os.stat(file).st_ctime_ns
    except OSError:  # as in a zip file
        changed_ns = 0
    return max(0, (now_ns := _now_ns()) - began_ns), began_ns < changed_ns <= now_ns
