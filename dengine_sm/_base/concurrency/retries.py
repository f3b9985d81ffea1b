"""Computes the pauses between retries. Only the caller knows whether a retry is safe."""

from __future__ import annotations

import asyncio
import math
import random
from contextlib import suppress


class Backoff:
    """The pauses between the attempts of one call, and its deadline.

    Args:
        first_s: the pause after the first failure; it doubles with each further one.
        longest_s: the longest pause; by default, the pause does not grow.
        timeout_s: the time from now to the deadline.
        jitter: whether to wait a random part of each pause, so that clients spread out.
    """

    def __init__(
        self,
        first_s: float,
        longest_s: float | None = None,
        *,
        timeout_s: float = math.inf,
        jitter: bool = False,
    ) -> None:
        self._first_s = first_s
        self._jitter = jitter
        self._longest_s = first_s if longest_s is None else longest_s
        self.deadline_s = asyncio.get_running_loop().time() + timeout_s
        self.failures = 0
        """The number of pauses so far. Setting it to 0 makes the next pause as short as the first.
        """

    def left_s(self) -> float:
        """Return the time until the deadline; negative after it."""
        return self.deadline_s - asyncio.get_running_loop().time()

    def next_s(self) -> float:
        """Return the length of the next pause, without jitter."""
        return doubled_s(self._first_s, self.failures, self._longest_s)

    async def pause(self, at_most_s: float = math.inf, wake: asyncio.Event | None = None) -> None:
        """Count a failure, and sleep for the next pause, but at most `at_most_s`.

        The sleep ends early if the event `wake` is set.
        """
        seconds = min(self.next_s(), at_most_s)
        self.failures += 1
        await sleep(random.uniform(0, seconds) if self._jitter else seconds, wake)  # noqa: S311


def doubled_s(first_s: float, times: int, longest_s: float) -> float:
    """Return the pause `first_s` after it has doubled `times` times, but at most `longest_s`."""
    return min(first_s * (1 << min(times, 32)), longest_s)


async def sleep(seconds: float | None, wake: asyncio.Event | None) -> None:
    """Wait until the time is over or `wake` is set; None as `seconds` sets no limit."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await (wake or asyncio.Event()).wait()
