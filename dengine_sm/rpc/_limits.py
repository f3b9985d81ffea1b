"""What peers may use."""

from __future__ import annotations

import resource
from collections import deque
from collections.abc import Callable

import attrs

from dengine_sm.rpc._frames import WINDOW


def _most_connections() -> int:
    """Leave a part of the process's descriptors for its files."""
    descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return min(20_000, descriptors * 3 // 4)


@attrs.frozen(kw_only=True)
class Limits:
    """What the other side may use. Times are in seconds."""

    connections: int = attrs.field(factory=_most_connections)
    streams: int = 1_000
    """Calls at a time on one connection."""
    message_bytes: int = 4 << 20
    """Of one message, unpacked."""
    connection_bytes: int = 80 << 20
    """Received from one connection and not yet answered. Large messages wait for half of it."""
    total_bytes: int = 160 << 20
    """The same for all connections."""
    output_bytes: int = 64 << 20
    """Answers that are not read yet, on all connections. Clients that do not read get a quarter."""
    unread_s: float = 10.0
    """After which a client that has read nothing of an answer does not read."""
    header_bytes: int = 16 << 10
    handshake_s: float = 10.0
    upload_s: float = 60.0
    """For a message to arrive. A large one may first wait as long to be let in."""
    idle_s: float = 300.0
    """Silence after which a connection is closed. With calls under way it is asked first."""
    nuisances: int = 10_000
    """Frames without use that one connection may send in a second."""

    def __attrs_post_init__(self) -> None:
        if not 4 * self.message_bytes <= self.connection_bytes <= self.total_bytes:
            raise ValueError(
                f"connection_bytes is {self.connection_bytes}, expected at least four times "
                f"message_bytes ({self.message_bytes}) and at most total_bytes ({self.total_bytes})"
            )


class Total:
    """Bytes that were received on all connections and not yet answered."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.held = 0
        self.unsent = 0
        """Bytes that the peers have not read yet."""
        self.waiting: deque[Callable[[], bool]] = deque()

    def offer(self) -> None:
        """Let messages enter that wait, up to the first that finds no room."""
        for _ in range(len(self.waiting)):
            enter = self.waiting.popleft()
            if not enter():
                self.waiting.append(enter)
                break


class Memory:
    """Bytes that were received on one connection and not yet answered."""

    def __init__(self, limit: int, total: Total) -> None:
        self.held = 0
        self._limit = limit
        self._total = total

    def hold(self, size: int, share: int = 1) -> bool:
        """Count bytes if a `share` of both limits has room, and return whether it has."""
        total = self._total
        if self.held + size > self._limit // share or total.held + size > total.limit // share:
            return False
        self.held += size
        total.held += size
        return True

    def release(self, size: int) -> None:
        """Count bytes as answered."""
        self.held -= size
        self._total.held -= size
        if self._total.waiting:
            self._total.offer()

    def wait(self, enter: Callable[[], bool]) -> bool:
        """Call `enter` now and whenever memory becomes free, until it returns True.

        Returns:
            False if too many wait: each holds the beginning of a message, and together they must
            leave room for a whole one.
        """
        waiting = self._total.waiting
        if enter():
            return True
        if (len(waiting) + 1) * (WINDOW + 100) > self._total.limit // 4:
            return False
        waiting.append(enter)
        return True
