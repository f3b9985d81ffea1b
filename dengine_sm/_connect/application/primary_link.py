"""The caller's side of `feed.py`: read barriers, entries and rows from the primary worker."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from typing import Any

from dengine_sm._base.codec import decode, encode
from dengine_sm._base.concurrency.nested_queries import NESTED, BlockedError, holding
from dengine_sm._connect.application.errors import NotLocalError, TooLargeError
from dengine_sm._connect.application.feed import WAIT_S, Request
from dengine_sm._connect.calls.command_socket import CommandClient, SocketPool
from dengine_sm._connect.election.worker import WorkerState
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import ClientError, ProposalOutcomeUnknown
from dengine_sm.log.contract import PurgedError

_PAUSE_S = 0.02
_MOST_BARRIERS = 4
"""How many read barriers of a connection may overlap. Each takes a socket."""


class _Barrier:
    """A read barrier under way. Its thread holds the lock, for which other queries can wait."""

    def __init__(self) -> None:
        self.began_s = time.monotonic()
        self.thread = threading.get_ident()
        self.lock = threading.RLock()

    def wait(self, end_s: float) -> bool:
        """Wait for the barrier until the monotonic time `end_s`; tell whether it has ended."""
        try:
            return self.lock.acquire(timeout=max(0.0, end_s - time.monotonic()))
        finally:
            try:  # noqa: SIM105 - Ctrl-C may come just after `acquire`, or on entering `suppress`
                self.lock.release()
            except RuntimeError:
                pass


class PrimaryLink:
    """A connection's link to the primary worker's feed socket; any thread may use it.

    It fetches entries and rows, and tracks the log index that local queries must see.

    Args:
        worker: this process's state in the election, which knows whether there is a primary worker.
            That may be this process.
        timeout_s: how long a request may take, including the wait for a takeover.
    """

    def __init__(self, worker: WorkerState, timeout_s: float) -> None:
        self._worker = worker
        self._timeout_s = timeout_s
        self._client = self._new_client()
        self._watching = self._new_client()
        self._barriers: dict[_Barrier, None] = {}
        """The read barriers under way, the oldest first."""
        self._choosing = threading.RLock()
        self._barrier_sockets = SocketPool(str(worker.directory.feed_socket), timeout_s, 0)
        self._lock = threading.RLock()
        self._asker: int | None = None
        """The thread that is making a request on `_client`."""
        self.position: tuple[int, bytes] = (0, b"")
        """The log index of the node's state and the id of its last effect, in its latest answer."""
        self.clock_error_ms = 0
        """How far this host's clock is ahead of the node's time, as of the latest barrier."""
        self._barrier_s = -math.inf
        """The monotonic time at which the latest completed read barrier began."""
        self._wanted = self._reached = object()
        """Two marker objects; if they differ, `position` may be out of date.

        `invalidate` replaces `_wanted`, as after a command. `refresh` copies it to `_reached` when
        it has asked the node for its position.
        """
        self._watched_index = -1
        self._is_closed = False

    def _new_client(self) -> CommandClient:
        return CommandClient(str(self._worker.directory.feed_socket), self._timeout_s)

    def close(self) -> None:
        """Disconnect; requests that wait for a primary worker fail."""
        self.give_up()
        for client in self._client, self._watching, self._barrier_sockets:
            client.close()

    def give_up(self) -> None:
        """Make present and future requests fail instead of making another attempt."""
        self._is_closed = True

    def invalidate(self) -> None:
        """Note that `position` may be out of date, as after a command of this connection.

        The next `refresh` then asks the node for its position.
        """
        self._wanted = object()

    def refresh(self, since_s: float, began_s: float) -> None:
        """Ask the node for its log index, unless `position` is recent enough for a query.

        Afterwards, `position` includes every command that was acknowledged before `since_s`. It is
        also at least as new as the state from which any result of this connection has come.

        Args:
            since_s: an earlier read barrier is reused if it began after this time.
            began_s: when the query began; the timeout counts from that time.
        """
        if self._asker == threading.get_ident():
            # A signal handler has interrupted this thread's request. A second request on the same
            # socket would receive the answer to the first.
            raise BlockedError
        if self._barrier_s > began_s and self._barrier_s > time.monotonic():
            # The last barrier is in the future, so a test has set the clock back, as when it stops
            # freezing the time.
            self._barrier_s = -math.inf

        while self._barrier_s <= since_s:
            own_barrier = _Barrier()
            with own_barrier.lock:
                chosen = self._choose(own_barrier, since_s, began_s)
                if chosen is own_barrier:
                    self._make_barrier(own_barrier, began_s)
                    return
            if chosen is not None and chosen.wait(began_s + self._timeout_s):
                self._barriers.pop(chosen, None)  # Ctrl-C may have kept its thread from removing it

        if self._wanted is not self._reached:
            with holding(self._lock):
                if (wanted := self._wanted) is not self._reached:
                    self._ask(Request.POSITION, 0, began_s)
                    self._reached = wanted

    def _choose(self, own: _Barrier, since_s: float, began_s: float) -> _Barrier | None:
        """Choose the read barrier for a query; return None if a recent one has completed meanwhile.

        The query waits for another thread's barrier that began after `since_s`. If there is none
        but `_MOST_BARRIERS` are under way, it waits for the oldest. Otherwise, or if the query's
        time is over, the result is `own`, a new barrier that the caller has to make.
        """
        with holding(self._choosing):
            # The query that a signal handler has interrupted may hold up any other barrier.
            barriers = () if NESTED.get() else self._barriers.copy()
            others = [barrier for barrier in barriers if barrier.thread != own.thread]
            if self._barrier_s > since_s:
                return None

            recent = [barrier for barrier in others if barrier.began_s > since_s]
            has_time = own.began_s < began_s + self._timeout_s  # otherwise `_send` raises at once
            if has_time and (recent or len(others) >= _MOST_BARRIERS):
                return (recent or others)[0]

            self._barriers[own] = None
            return own

    def _make_barrier(self, barrier: _Barrier, began_s: float) -> None:
        client = self._barrier_sockets.take_or_add()
        try:
            self._ask_for_barrier(client, began_s)
        finally:
            self._barrier_sockets.put_back(client)
            self._barriers.pop(barrier, None)

    def _ask_for_barrier(self, client: CommandClient, began_s: float) -> None:
        """Send a read barrier to the primary worker, and record the position in its answer.

        The link's lock is not held during the wait, because other queries need it meanwhile.
        """
        wanted = self._wanted
        before = self.position
        now_s = time.monotonic()
        index, base, result = self._send(client, Request.BARRIER, 0, began_s)
        self.clock_error_ms = result["clock_error_ms"] if type(result) is dict else 0
        with holding(self._lock):
            if self.position is before or self.position == (index, base):
                self.position = index, base
            else:  # another answer has arrived meanwhile, and either may be the older one
                self._ask(Request.POSITION, 0, began_s)
            self._barrier_s = max(self._barrier_s, now_s)
            self._reached = wanted

    def entries_after(self, index: int) -> list[EntryBlock]:
        """Return the entries after the log `index`, up to the last one that the node has applied.

        Raise `PurgedError` if the primary worker no longer has them all.
        """
        with holding(self._lock):
            blocks = self._ask(Request.ENTRIES, index, time.monotonic())
        if blocks is None:
            raise PurgedError(f"the primary worker does not have the entries after {index}")
        return [
            EntryBlock(first_index, term, [*map(tuple, times)], data)
            for first_index, term, times, data in blocks
        ]

    def rows(self, max_bytes: float) -> Iterator[dict[bytes, bytes]]:
        """Yield all rows of the node's state in parts, which all belong to the same log index.

        Raises:
            TooLargeError: the rows exceed `max_bytes`.
            PurgedError: the primary worker has stopped.
        """
        with closing(self._new_client()) as client:
            _, _, parts = self._send(client, Request.ROWS, max_bytes, time.monotonic())
            if parts is None:
                raise TooLargeError(f"the state has more than {max_bytes} bytes")
            for _ in range(parts):
                try:  # no retry, because the copy of the rows ends with this connection
                    yield decode(_exchange(client, Request.PART, 0, self._timeout_s)[2])
                except (ProposalOutcomeUnknown, NotLocalError) as exc:
                    raise PurgedError("the primary worker has stopped") from exc

    def wait_for_change(self) -> None:
        """Wait until the node has applied an entry since the previous call, or for about a second.

        Only one thread at a time may call this.
        """
        try:
            answer = _exchange(self._watching, Request.CHANGE, self._watched_index, 2 * WAIT_S)
            self._watched_index = answer[0]
        except (ProposalOutcomeUnknown, NotLocalError):
            time.sleep(_PAUSE_S)
        if self._is_closed:
            self._watching.close()
        self.invalidate()

    def _ask(self, kind: Request, number: float, began_s: float) -> Any:
        """Send a request, store the node's `position`, and return the request's result.

        The caller holds the lock.
        """
        try:
            self._asker = threading.get_ident()
            index, base, value = self._send(self._client, kind, number, began_s)
            self.position = index, base
        finally:
            self._asker = None
        return value

    def _send(self, client: CommandClient, kind: Request, number: float, began_s: float) -> Any:
        """Repeat a request until a primary worker answers it.

        Raises:
            NotLocalError: the primary worker has no feed socket, or this process has failed to
                start a node.
            ClientError: the time is over, or the connection was closed.
        """
        worker = self._worker
        reason = ""
        code = "DEADLINE_EXCEEDED"
        while (left_s := began_s + self._timeout_s - time.monotonic()) > 0:
            if self._is_closed:
                raise ClientError("the connection was closed", code="CLOSED")

            if (primary := worker.node or worker.other_primary) is None:
                if worker.own.failure:
                    raise NotLocalError
                if error := worker.error_after(self._timeout_s - left_s, worker.obstacle):
                    raise error.with_traceback(None)
                reason = f": {worker.obstacle}"
                code = "UNAVAILABLE"
            else:
                try:
                    # Try twice: the connection may still lead to an earlier primary worker.
                    with suppress(NotLocalError):
                        return _exchange(client, kind, number, left_s)
                    return _exchange(client, kind, number, left_s)
                except NotLocalError:
                    if primary is worker.other_primary:
                        raise
                except ProposalOutcomeUnknown as exc:
                    if not isinstance(exc.__cause__, TimeoutError):
                        reason = f": {exc}"
                        code = "UNAVAILABLE"

            time.sleep(_PAUSE_S)

        raise ClientError(f"no result within {self._timeout_s:g} s{reason}", code=code)


def _exchange(client: CommandClient, kind: Request, number: float, timeout_s: float) -> Any:
    """Send one request to the primary worker's feed socket, and return the decoded answer.

    There is no retry. It raises `NotLocalError` if the request was not received.
    """
    answer = client.send(encode((kind.value, number)), timeout_s)
    if answer is None:
        raise NotLocalError
    return decode(answer.value or b"")


class PrimaryTail:
    """Reads new log entries from the primary worker; `Tail` does the same from the log's files.

    Args:
        link: fetches the entries, and knows how far to read.
        index: the log index after which reading begins.
    """

    def __init__(self, link: PrimaryLink, index: int) -> None:
        self._link = link
        self.index = index

    def has_news(self) -> bool:
        """Tell whether the node is known to have entries that this tail has not read."""
        return self._link.position[0] > self.index

    def read(self, after: int = 0) -> Iterator[EntryBlock]:
        """Yield the new entries, except those up to the log index `after`; see `Tail.read`."""
        self.index = max(self.index, after)
        if self.has_news() or not after:
            for block in self._link.entries_after(self.index):
                self.index = block.last_id.index
                yield block
