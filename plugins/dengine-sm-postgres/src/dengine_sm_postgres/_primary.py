"""Runs statements on the primary, and finds the next one after a promotion."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import asyncpg

from dengine_sm.errors import CommitLogError, DataLossError
from dengine_sm.log.contract import PurgedError
from dengine_sm.log.store import StoreUnavailableError

_FAILURES = (asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError, OSError)
_TRANSIENT = ("08", "25006", "40", "53300", "55P03", "57", "23505")
"""SQLSTATEs: connection, standby, conflict, too many clients, lock, shutdown, a lost race."""
_OWN = {"DS002": DataLossError, "DS003": PurgedError}
_TIMELINE = """SELECT CASE WHEN pg_is_in_recovery() THEN 0
    ELSE ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int END,
    pg_backend_pid()"""
_PROBE_S, _STALLED_S, _IDLE_PROBE_S = 0.1, 0.25, 5.0
_FIRST_LIMIT_S = 5.0

logger = logging.getLogger("dengine_sm.log")


class Primary:
    """Connections to the server with the highest timeline; each promotion begins a new one.

    Args:
        servers: URIs by name.
        listen: a channel, and what its notifications call; None through a pooler.
    """

    def __init__(self, servers: dict[str, str], listen: tuple[str, Callable[..., None]] | None):
        self.name, self._timeline, self._servers, self._listen = "", 1, servers, listen
        self._problems: dict[str, Exception] = {}
        self._found = asyncio.Event()
        self._idle: list[Any] = []
        self._busy: dict[asyncio.Timeout, float] = {}
        self._ending: set[asyncio.Task[None]] = set()
        self._listening: Any = None
        self._pooled: set[str] = set()
        """Through a pooler, a statement's name may mean another process's statement."""
        self._limits_s: dict[str, float] = {}
        """Doubled whenever a statement took too long: its link may be slow, not dead."""
        self._watching = [asyncio.create_task(self._watch(name)) for name in servers]

    async def close(self) -> None:
        """End all statements."""
        for task in self._watching:
            task.cancel()
        self._use("")
        await asyncio.wait(self._watching)
        while self._busy:  # noqa: ASYNC110 - they end within a few turns of the loop
            await asyncio.sleep(0)
        await asyncio.gather(*self._ending)

    def _use(self, name: str) -> None:
        for connection in self._idle:
            connection.terminate()
        for limit in self._busy:
            if not limit.expired():
                limit.reschedule(0)
        self.name, self._idle = name, []
        (self._found.set if name else self._found.clear)()

    async def _connect(self, name: str, cached: int = 0) -> Any:
        return await asyncpg.connect(self._servers[name], timeout=3, statement_cache_size=cached)

    async def _watch(self, name: str) -> None:
        """Ask a server whether it is the primary: often, while none answers."""
        asked_s = 0.0
        while True:
            now_s = time.monotonic()
            is_stalled = now_s - min(self._busy.values(), default=now_s) > _STALLED_S
            is_due = name != self.name and now_s - asked_s > _IDLE_PROBE_S
            if is_due or is_stalled or not self.name:
                asked_s = now_s
                try:
                    await self._probe(name)
                except (*_FAILURES, ValueError) as exc:
                    self._problems[name] = exc
            await asyncio.sleep(_PROBE_S)

    async def _probe(self, name: str) -> None:
        connection = await self._connect(name)
        try:
            timeline, pid = await connection.fetchrow(_TIMELINE, timeout=3)
            if self._listen and pid != connection.get_server_pid() and name not in self._pooled:
                await self._examine_pooler(name, pid)
            await connection.close(timeout=1)
        finally:
            connection.terminate()
        if timeline < self._timeline:
            raise ConnectionError("it was deposed" if timeline else "it is a standby")
        if timeline > self._timeline or not self.name:
            self._timeline = timeline
            self._use(name)

    async def _examine_pooler(self, name: str, pid: int) -> None:
        """Stop listening if a second client gets the session of one that is still connected."""
        other = await self._connect(name)
        try:
            if await other.fetchval("SELECT pg_backend_pid()", timeout=3) == pid:
                logger.warning("%s pools transactions; set pgbouncer = true in [log.options]", name)
                self._listen = None
        finally:
            other.terminate()
        self._pooled.add(name)

    async def _wait(self) -> None:
        """Wait a moment for a primary."""
        try:
            await asyncio.wait_for(self._found.wait(), 0.5)
        except TimeoutError:
            problems = [self._problems.get(name, TimeoutError()) for name in self._servers]
            text = "no primary: " + "; ".join(map(_text, self._servers, problems))
            if all(map(_is_final, problems)):
                raise CommitLogError(text) from None
            raise StoreUnavailableError(text, is_in_doubt=False) from None

    async def fetch(self, sql: str, *arguments: Any) -> list[Any]:
        """Run a statement as a transaction, and return its rows once it is committed."""
        if not self.name:
            await self._wait()
        name, connection, limit_s = self.name, None, self._limits_s.get(sql, _FIRST_LIMIT_S)
        limit = asyncio.timeout(limit_s)
        try:
            async with limit:
                self._busy[limit] = time.monotonic()
                connection = self._idle.pop() if self._idle else await self._open(name)
                rows: list[Any] = await connection.fetch(sql, *arguments)
            if connection.is_closed() or name != self.name:
                raise ConnectionError("the commit is not confirmed")
            self._limits_s.pop(sql, None)
            self._idle.append(connection)
            return rows
        except BaseException as exc:
            began_s = self._busy.pop(limit)
            if connection is not None:
                self._ending.add(ending := asyncio.create_task(_end(connection)))
                ending.add_done_callback(self._ending.discard)
            if not isinstance(exc, _FAILURES):
                raise
            if _is_final(exc):
                error = _OWN.get(getattr(exc, "sqlstate", ""), CommitLogError)
                raise error(_text(name, exc)) from None
            if isinstance(exc, TimeoutError):
                if time.monotonic() - began_s >= limit_s:
                    self._limits_s[sql] = min(2 * limit_s, 600)
            elif name == self.name:
                self._use("")
            text = _text(name, exc)
            raise StoreUnavailableError(text, is_in_doubt=connection is not None) from None
        finally:
            self._busy.pop(limit, None)

    async def _open(self, name: str) -> Any:
        if not name:
            raise ConnectionError("the connection was closed")
        is_direct = self._listen and name not in self._pooled
        connection = await self._connect(name, 100 if is_direct else 0)
        try:
            # A commit whose wait for the standby is cancelled succeeds, with only a warning.
            connection.add_log_listener(_end_at_warning)
            if self._listen and (self._listening is None or self._listening.is_closed()):
                self._listening = connection
                await connection.add_listener(*self._listen)
        except BaseException:
            connection.terminate()
            raise
        return connection


async def _end(connection: Any) -> None:
    """Let the driver cancel a statement: a backend that waits does not notice a closed socket."""
    try:
        with suppress(*_FAILURES):
            await asyncio.wait_for(connection.close(), 1)
    finally:
        connection.terminate()


def _end_at_warning(connection: Any, notice: Any) -> None:
    if notice.severity_en == "WARNING":
        connection.terminate()


def _is_final(error: BaseException) -> bool:
    if isinstance(error, asyncpg.PostgresError):
        return not error.sqlstate.startswith(_TRANSIENT)
    return isinstance(error, ValueError)  # the connection string


def _text(name: str, error: BaseException) -> str:
    return f"{name}: {str(error) or 'no answer'}"
