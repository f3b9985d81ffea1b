"""How long a task waits for its next attempt: exponential back-off after a failure or a crash."""

from datetime import timedelta

from dengine_sm.application._model.timers import MILLISECOND

_RETRY_DELAY = timedelta(seconds=1)
_MAX_RETRY_DELAY = timedelta(minutes=5)
_FIRST_QUARANTINE_MS = 30_000
_LONGEST_QUARANTINE_MS = 86_400_000


def backoff_ms(
    failures: int, first: timedelta = _RETRY_DELAY, longest: timedelta = _MAX_RETRY_DELAY
) -> int:
    """Return the pause in ms after a failed attempt, given how many attempts had failed before it.

    The pause begins at `first`, and doubles with each failure up to `longest`.
    """
    return min(first // MILLISECOND << min(failures, 64), longest // MILLISECOND)


def checked_delays(name: str, first: object, longest: object) -> tuple[timedelta, timedelta]:
    """Check a task's retry delays, and return the first and the longest pause.

    A delay that is None gets its default. If only one delay is given, the other's default is
    adjusted so that the first pause is not longer than the longest.
    """
    given: dict[str, timedelta] = {}
    for option, delay in {"retry_delay": first, "max_retry_delay": longest}.items():
        if isinstance(delay, timedelta):
            if delay < MILLISECOND:
                raise ValueError(f"{name}: {option}: expected at least 1 ms, observed {delay}")
            given[option] = delay
        elif delay is not None:
            raise TypeError(f"{name}: {option}: expected a timedelta, observed {delay!r:.80}")

    low = given.get("retry_delay", min([_RETRY_DELAY, *given.values()]))
    high = given.get("max_retry_delay", max(_MAX_RETRY_DELAY, low))
    if high < low:
        raise ValueError(f"{name}: max_retry_delay: expected at least {low}, observed {high}")
    return low, high


def quarantine_ms(retries: int) -> int:
    """Return the pause before a quarantined task is retried, given the retries so far."""
    return min(_FIRST_QUARANTINE_MS << 2 * min(retries, 20), _LONGEST_QUARANTINE_MS)
