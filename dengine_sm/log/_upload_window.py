"""Decides how many chunks of a snapshot an upload sends before it waits for the servers.

That number is the *window*. With one chunk at a time, an upload to distant servers mostly waits.
But chunks that queue up, in the network or in a server, delay the commands after them. So the
window grows only while the servers answer nearly as fast as they did for a lone chunk.
"""

from __future__ import annotations

import math
import time
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import contextmanager

_MOST_CHUNKS = 8
_FIRST_BYTES = 128 << 10
"""How much an upload sends chunk by chunk, to see how fast the servers answer."""
_SLOWDOWN = 2.0
"""The window shrinks if an answer takes this many times as long as the slowest of those."""


class UploadWindow:
    """The window of one upload."""

    def __init__(self) -> None:
        self.size = 1
        """How many chunks may be on their way."""
        self._lone_s = 0.0
        self._sent_bytes = 0

    @contextmanager
    def sending(self, size_bytes: int) -> Iterator[None]:
        """Time a block that stores some bytes, and adjust the window if the block succeeds."""
        began_s = time.monotonic()
        yield
        duration_s = time.monotonic() - began_s

        if self._sent_bytes < _FIRST_BYTES:
            self._lone_s = max(self._lone_s, duration_s)
        self._sent_bytes += size_bytes

        if duration_s > _SLOWDOWN * self._lone_s:
            self.size = max(self.size - 1, 1)
        elif self._sent_bytes >= _FIRST_BYTES:
            self.size = min(self.size + 1, _MOST_CHUNKS)

    async def batches(
        self, chunks: AsyncIterator[bytes], max_bytes: float = math.inf
    ) -> AsyncGenerator[list[bytes]]:
        """Yield a window of chunks at a time, for a store that takes them in one request."""
        batch: list[bytes] = []
        async for chunk in chunks:
            if batch and sum(map(len, batch)) + len(chunk) > max_bytes:
                yield batch
                batch = []

            batch.append(chunk)
            if len(batch) >= self.size:
                yield batch
                batch = []

        if batch:
            yield batch
