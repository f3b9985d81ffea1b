"""The clocks by which a search gives a slow plugin less work."""

from time import monotonic, process_time

ITEMS_IN_A_STEP = 50
"""The number of items that a state gains between two calls of `Pace.note_step`."""
FEWEST_ITEMS = 300
"""A chain or a long log is cut only at this length, or at twice or four times it, and so on.

Each such length takes four times the work of the previous one. So a second run with the same seed
nearly always makes the same cut, although its times differ.
"""
_LATEST_STEPS = 3
_CLEAR_SLOWDOWN = 3
_PROFILE_FACTORS = {"quick": 1, "standard": 10, "deep": 300}


def work_s() -> float:
    """Return a clock for a budget. Waiting counts little, since the host may only be busy."""
    return process_time() + monotonic() / 6


class Pace:
    """Measures how much slower a machine gets while equal steps add items to its state.

    Only processor time counts, and only beyond that of the first steps. So neither a busy host nor
    a machine that is always slow exceeds the budget.

    Args:
        profile: the profile of the run. The longer ones have a multiple of the budget.
        budget_s: the time that the slowdown may add to all steps together in `quick`.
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

    def has_slowed(self, factor: float) -> bool:
        """Tell whether each of the latest steps has taken over `factor` times as long as at first.

        One slow step proves nothing, since it may have met a compaction or a garbage collection.
        """
        return min(self._steps_s[-_LATEST_STEPS:]) > factor * self._first_s()

    def must_stop(self, items: int, wanted: int) -> bool:
        """Tell whether a state of `items` items must stop growing towards `wanted` items."""
        multiple, rest = divmod(items, FEWEST_ITEMS)
        if rest or multiple.bit_count() != 1 or items >= wanted:
            return False

        extra_s = sum(self._steps_s) - len(self._steps_s) * self._first_s()
        # With commands of linear time, the extra time grows with the square of the items.
        expected_s = extra_s * min(2, wanted / items) ** 2
        return expected_s > self._budget_s and self.has_slowed(_CLEAR_SLOWDOWN)

    def _first_s(self) -> float:
        """Return the time of an early step. The very first may also have filled caches."""
        return min(self._steps_s[:2])
