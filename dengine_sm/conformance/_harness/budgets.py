"""Measures time, so that the kit can give a slow plugin less work.

To *cut* a log is to make it shorter than the check wanted, so that it fits a budget of time. A
*chain* is a log in which each command adds an item that names the previous item.
"""

from time import monotonic, process_time

ITEMS_IN_A_STEP = 50
"""The number of items that a state gains between two calls of `Pace.note_step`."""
FEWEST_ITEMS = 300
"""A chain of commands or a long log is cut only at this length, or at 2, 4, 8, ... times it.

Each such length takes four times the work of the previous one. So a second run with the same seed
nearly always makes the same cut, although its timings differ.
"""
_LATEST_STEPS = 3
_CLEAR_SLOWDOWN = 3
_PROFILE_FACTORS = {"quick": 1, "standard": 10, "deep": 300}


def work_s() -> float:
    """Return a reading, in seconds, of the clock that measures how much of a budget is spent.

    This clock is the processor time plus a sixth of the wall time. Wall time counts little, because
    a long wait may only mean that the host is busy.
    """
    return process_time() + monotonic() / 6


class Pace:
    """Measures how much slower a machine's commands get as its state grows.

    The caller adds items in *steps* of `ITEMS_IN_A_STEP`, and calls `note_step` after each step.
    Only processor time counts, and only the part by which a step takes longer than the first steps.
    So neither a busy host nor a machine that is always slow exceeds the budget.

    Args:
        profile: the profile of the run. `standard` and `deep` get a multiple of the budget.
        budget_s: the time that the slowdown may add to all steps together, in the profile `quick`.
    """

    def __init__(self, profile: str, budget_s: float) -> None:
        self._budget_s = budget_s * _PROFILE_FACTORS[profile]
        self._steps_s: list[float] = []
        self._began_s = process_time()

    def note_step(self) -> None:
        """Note that a step has ended, and that the next one begins."""
        now_s = process_time()
        self._steps_s.append(now_s - self._began_s)
        self._began_s = now_s

    def has_slowed(self, factor: float = _CLEAR_SLOWDOWN) -> bool:
        """Tell whether the latest steps have taken over `factor` times as long as the first."""
        return self._latest_s() > factor * self._first_s()

    def affordable(self, items: int, wanted: int) -> int:
        """Predict how many items, at most `wanted`, the state can reach within the budget.

        `items` is the present number of items. It must be a length for which `may_cut` is true.
        """
        if not self.has_slowed():
            return wanted

        # Assume that a command's time is proportional to the size of the state. Each step then
        # takes `rise_s` longer than the previous step.
        rise_s = (self._latest_s() - self._first_s()) / (len(self._steps_s) - _LATEST_STEPS)
        while items < wanted:
            steps = min(2 * items, wanted) / ITEMS_IN_A_STEP
            if rise_s * steps**2 / 2 > self._budget_s:
                return items
            items *= 2
        return wanted

    def _first_s(self) -> float:
        """Return the shorter time of the first two steps.

        The very first step may be slow only because it fills caches.
        """
        return min(self._steps_s[:2])

    def _latest_s(self) -> float:
        """Return the shortest time among the latest few steps.

        A single step may be slow only because it includes a compaction.
        """
        return min(self._steps_s[-_LATEST_STEPS:])


def may_cut(length: int) -> bool:
    """Tell whether a log may be cut at this length: `FEWEST_ITEMS` times a power of two."""
    multiple, rest = divmod(length, FEWEST_ITEMS)
    return rest == 0 and multiple.bit_count() == 1
