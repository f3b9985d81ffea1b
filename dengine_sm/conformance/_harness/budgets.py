"""The clock by which a search gives a slow plugin less work."""

from time import monotonic, process_time


def work_s() -> float:
    """Return a clock for a budget. Waiting counts little, since the host may only be busy."""
    return process_time() + monotonic() / 6
