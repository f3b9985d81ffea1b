"""Counts the tasks or timers (*jobs*) that this node's code cannot run, cheaply, for the status."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

_CHECKS = 1000
"""How many waiting jobs one status request looks up. If more wait, the next request continues with
the rest.
"""


class WaitingJobs:
    """Counts the tasks or timers that a node has set aside because its code cannot run them.

    It remembers which of these jobs have since been cancelled or have run on another node, and
    leaves those out of the count.
    """

    def __init__(self) -> None:
        self._gone: set[Any] = set()
        self._next = 0

    def describe(
        self, names: Mapping[Any, str], still_waits: Callable[[Any], bool], total: int
    ) -> dict[str, Any]:
        """Return the names and the count of the waiting jobs for the status; {} if none waits.

        Args:
            names: the names of the jobs that were set aside, by their keys.
            still_waits: tells whether the job with a key still waits in the present state.
            total: the number of all jobs of this kind.
        """
        start = self._next if self._next < len(names) else 0
        checked = {*[*names][start : start + _CHECKS]}
        gone = (self._gone - checked) | {key for key in checked if not still_waits(key)}
        self._gone = gone & names.keys()
        self._next = start + _CHECKS

        waiting_names = [name for key, name in names.items() if key not in gone]
        if not (count := min(len(waiting_names), total)):
            return {}
        return {"waiting_for_code": ", ".join(sorted({*waiting_names})), "waiting_count": count}
