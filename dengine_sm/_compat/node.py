"""Members that `Node` had in the first 0.1 preview."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Iterable

from dengine_sm.node import Node


async def run_until_signal(
    self: Node, signals: Iterable[int] = (signal.SIGINT, signal.SIGTERM)
) -> None:
    """Wait until the node has stopped; a signal stops it."""
    loop, numbers = asyncio.get_running_loop(), tuple(signals)
    for number in numbers:
        loop.add_signal_handler(number, self._core.begin_stop)
    try:
        await self.wait_stopped()
    finally:
        for number in numbers:
            loop.remove_signal_handler(number)
