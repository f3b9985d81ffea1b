"""The limits on the memory, connections and time that peers may use, and the count of memory."""

from __future__ import annotations

import resource
from collections import deque
from collections.abc import Callable

import attrs

from dengine_sm._rpc._frames import WINDOW


def _most_connections() -> int:
    """Return the default limit of connections, which leaves a quarter of the descriptors free."""
    descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return min(20_000, descriptors * 3 // 4)


@attrs.frozen(kw_only=True)
class Limits:
    """The limits on what the other side of a connection may use. Times are in seconds."""

    connections: int = attrs.field(factory=_most_connections)
    streams: int = 1_000
    """The maximum number of concurrent calls on one connection."""
    message_bytes: int = 4 << 20
    """The size limit of one message, after decompression."""
    connection_bytes: int = 80 << 20
    """The limit on the bytes that one connection has received and not yet answered.

    A large message waits until it fits into half of this limit.
    """
    total_bytes: int = 160 << 20
    """The limit on the bytes that all connections together have received and not yet answered."""
    output_bytes: int = 64 << 20
    """The limit on the bytes of answers that clients have not read yet, on all connections.

    Stalled clients (see `unread_s`) may together hold a quarter of this limit.
    """
    unread_s: float = 10.0
    """The time after which a client that reads nothing of a waiting answer counts as stalled."""
    header_bytes: int = 16 << 10
    handshake_s: float = 10.0
    upload_s: float = 60.0
    """The time limit for receiving one message, from its first byte to its last.

    A large message may first have to wait for free memory. That wait has the same limit, and the
    time then starts again.
    """
    idle_s: float = 300.0
    """The silence after which a connection is closed. If it has calls, the peer is pinged first."""
    nuisances: int = 10_000
    """How many frames without a call's data, such as pings, a peer may send in a second."""

    def __attrs_post_init__(self) -> None:
        if not 4 * self.message_bytes <= self.connection_bytes <= self.total_bytes:
            raise ValueError(
                f"connection_bytes is {self.connection_bytes}, expected at least four times "
                f"message_bytes ({self.message_bytes}) and at most total_bytes ({self.total_bytes})"
            )


class Total:
    """Counts the bytes that all connections have received and not yet answered."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.held = 0
        self.unsent = 0
        """Bytes that the peers have not read yet."""
        self.waiting: deque[Callable[[], bool]] = deque()

    def offer(self) -> None:
        """Give freed memory to the large incoming messages that wait for it, in their order.

        This stops at the first message that does not fit, and moves it to the end of the queue.
        """
        for _ in range(len(self.waiting)):
            enter = self.waiting.popleft()
            if not enter():
                self.waiting.append(enter)
                break


class Memory:
    """Counts the bytes that one connection has received and not yet answered."""

    def __init__(self, limit: int, total: Total) -> None:
        self.held = 0
        self._limit = limit
        self._total = total

    def hold(self, size: int, share: int = 1) -> bool:
        """Reserve `size` bytes if they fit, and return whether they do.

        They must fit into 1/`share` of both this connection's limit and the limit of all
        connections.
        """
        total = self._total
        if self.held + size > self._limit // share or total.held + size > total.limit // share:
            return False
        self.held += size
        total.held += size
        return True

    def release(self, size: int) -> None:
        """Free `size` reserved bytes, and admit the messages that wait for memory."""
        self.held -= size
        self._total.held -= size
        if self._total.waiting:
            self._total.offer()

    def wait(self, enter: Callable[[], bool]) -> bool:
        """Reserve memory for a large incoming message, now or as soon as enough is free.

        `enter` tries to reserve the memory. It is called now, and again whenever memory is freed,
        until it returns True.

        Returns:
            False if the message can neither get memory nor wait, because the queue is full. The
            first bytes of each waiting message already take memory, so a longer queue could leave
            no room to receive any message whole.
        """
        waiting = self._total.waiting
        if enter():
            return True
        if (len(waiting) + 1) * (WINDOW + 100) > self._total.limit // 4:
            return False
        waiting.append(enter)
        return True
