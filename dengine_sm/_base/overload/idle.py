"""Measures whether the slow queries of this process only wait."""

import asyncio
import time

from dengine_sm._base.threads import _MOST_THREADS, _was_idle

_SAMPLE_S = 0.25


async def measure_parallel() -> int:
    """Return how many queries can run without slowing each other; 0 while the process computes."""
    began = time.monotonic(), time.process_time()
    await asyncio.sleep(_SAMPLE_S)
    return _MOST_THREADS if _was_idle(*began) else 0
