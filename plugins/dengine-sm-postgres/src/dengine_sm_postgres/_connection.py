"""One connection on libpq's non-blocking interface, which the event loop drives.

The plugin does not use psycopg's cursors and adapters, which its statements do not need. They would
double the CPU time of a statement, and they wait for the server when a call is cancelled. Nor does
it use asyncpg, which has no channel binding, and reads connection strings differently from `psql`.
"""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import psycopg
from psycopg import pq
from psycopg.pq.abc import PGcancelConn, PGconn, PGresult

from dengine_sm._bundled import postgres_dsn
from dengine_sm._bundled.logs import lookups

_CONNECT_STATES = {
    "53300": "too many (clients|connections)|remaining connection slots|no more connections",
    "55000": "not currently accepting connections",
    "3D000": "database .* does not exist",
    "28000": "authentication failed|no password supplied|pg_hba.conf|not permitted to log in"
    "|permission denied for database|does not exist|channel binding|certificate|private key"
    "|authentication method|server does not support SSL|no such (user|database)"
    "|alert (unknown ca|access denied|decrypt error)",
    "22023": "unrecognized configuration parameter|invalid .*value|cannot be changed"
    "|could not parse network address",
}
"""Maps a SQLSTATE to a pattern for the error messages of failed connections that stand for it.

libpq gives no SQLSTATE if connecting fails, so `connect` infers one from the message. A message
that matches no pattern becomes a `ConnectionError`.

PgBouncer's "no such database" counts as a refused login, because a reload during a failover may
omit a database.
"""
_ABSENT = re.compile(
    "Is the server running|Connection refused|connection (unexpectedly|was closed|not open)"
    "|closed unexpectedly|no connection to|could not (send|receive)|SSL SYSCALL|unexpected eof"
    "|the database system is|terminating connection (due to|because)|is not confirmed"
)
"""Matches the error messages that mean that the server is unreachable, is starting or is stopping,
or that a proxy has hung up without a message.
"""
_integer = partial(int.from_bytes, signed=True)
_DECODERS: dict[int, Callable[[bytes], Any]] = {
    16: any,  # bool
    17: bytes,  # bytea
    20: _integer,  # bigint
    23: _integer,  # int
}
"""The decoders of the binary format, by the OID of a type. All other columns are text or void."""
_ERROR = pq.ExecStatus.FATAL_ERROR
_BAD = pq.ConnStatus.BAD
_FIELD = pq.DiagnosticField


class ServerError(Exception):
    """The server has refused a statement or a connection."""

    def __init__(self, message: str, sqlstate: str) -> None:
        super().__init__(message)
        self.sqlstate = sqlstate


def is_unknown_refusal(error: BaseException) -> bool:
    """Tell whether a server has refused or ended a session for a reason that we do not recognize.

    That is a plain `ConnectionError` whose message does not match `_ABSENT`.
    """
    return type(error) is ConnectionError and not _ABSENT.search(str(error))


class Address(NamedTuple):
    """libpq's parameters that locate one server without a DNS lookup."""

    host: str
    hostaddr: str = ""


class Connection:
    """Runs one statement at a time. After an error or a cancellation, it must be closed.

    Its calls raise `ServerError` or `OSError`.
    """

    def __init__(self, pgconn: PGconn) -> None:
        self.pid = pgconn.backend_pid
        self.version = pgconn.server_version // 10_000
        self.is_closed = False
        self.prepares = False
        """Whether to use named prepared statements, which saves planning them again."""
        self.on_notification: Callable[[int], None] = lambda pid: None
        self.on_warning: Callable[[str], None] = lambda text: None
        self.on_close: Callable[[], None] = lambda: None
        self.used_s = 0.0
        """When the connection last became idle, by the monotonic clock; 0 before its first use."""

        self._pgconn = pgconn
        self._loop = asyncio.get_running_loop()
        self._owner = os.getpid()
        self._names: dict[str, bytes] = {}
        self._results: list[PGresult] = []
        self._answer: asyncio.Future[None] | None = None
        self._is_unconfirmed = False

        pgconn.nonblocking = 1
        pgconn.notice_handler = self._hear
        # libpq closes its descriptor when the connection breaks. If a forked child still had the
        # socket then, the loop could never stop watching it. So the loop watches a duplicate.
        self._descriptor = os.dup(pgconn.socket)
        self._loop.add_reader(self._descriptor, self._receive)

    def close(self, cause: str = "the connection was closed") -> None:
        """Close without waiting for the server; a call that waits raises `ConnectionError`."""
        # The garbage collector of a forked child may get here; the session is still the parent's.
        if self.is_closed or os.getpid() != self._owner:
            return
        self.is_closed = True
        self._loop.remove_reader(self._descriptor)
        self._loop.remove_writer(self._descriptor)
        os.close(self._descriptor)
        self._pgconn.notice_handler = None
        self._pgconn.finish()
        if self._answer is not None and not self._answer.done():
            self._answer.set_exception(ConnectionError(cause))
        self.on_close()

    async def cancel_and_close(self) -> None:
        """Ask the server to cancel the running statement, if any, and close the connection.

        Closing alone is not enough, because a server process that waits does not notice it.
        """
        try:
            if not self.is_closed and self._answer is not None:
                request = self._pgconn.cancel_conn()
                try:
                    request.start()
                    async with asyncio.timeout(1):
                        await _establish(request, request.poll)
                finally:
                    request.finish()
        except (psycopg.Error, OSError):
            pass  # the server is out of reach, or libpq is older than 17
        finally:
            self.close()

    async def execute(self, sql: str) -> None:
        """Run statements that have no parameters."""
        await self._send(self._pgconn.send_query, sql.encode())
        self._last_result()

    async def fetch(self, sql: str, *arguments: int | str | bytes) -> list[Any]:
        """Run a statement, and return its rows as tuples once the server is ready again."""
        # A number is sent as text, which suits an integer parameter of any size.
        values = [
            str(argument).encode() if isinstance(argument, (int, str)) else argument
            for argument in arguments
        ]
        formats = [not isinstance(argument, int) for argument in arguments]
        if not self.prepares:
            await self._send(self._pgconn.send_query_params, sql.encode(), values, None, formats, 1)
        else:
            if (name := self._names.get(sql)) is None:
                name = self._names[sql] = b"s%d" % len(self._names)
                await self._send(self._pgconn.send_prepare, name, sql.encode())
                self._last_result()
            await self._send(self._pgconn.send_query_prepared, name, values, formats, 1)
        return _rows(self._last_result())

    def _send(self, send: Callable[..., None], *arguments: Any) -> asyncio.Future[None]:
        self._results = []
        try:
            send(*arguments)
            if self._pgconn.flush():
                self._loop.add_writer(self._descriptor, self._flush)
        except psycopg.Error as exc:
            raise ConnectionError(_line(exc)) from None
        self._answer = self._loop.create_future()
        return self._answer

    def _flush(self) -> None:
        try:
            if not self._pgconn.flush():
                self._loop.remove_writer(self._descriptor)
        except psycopg.Error as exc:
            self.close(_line(exc))

    def _receive(self) -> None:
        pgconn = self._pgconn
        try:
            pgconn.consume_input()
            while not pgconn.is_busy():
                if (result := pgconn.get_result()) is not None:
                    self._results.append(result)
                    continue
                if self._answer is not None and not self._answer.done():
                    self._answer.set_result(None)
                    self._answer = None
                break

            while notification := pgconn.notifies():
                self.on_notification(notification.be_pid)
        except psycopg.Error as exc:
            messages = [_field(received, _FIELD.MESSAGE_PRIMARY) for received in self._results]
            self.close(next(filter(None, messages), _line(exc)))
        else:
            if pgconn.status == _BAD:
                self.close()

    def _last_result(self) -> PGresult:
        """Return the last result of the statement that has just ended.

        Raise if any of its results is an error, because a commit can fail after the rows were sent.
        Also raise if the standbys have not confirmed the commit, or the connection is closed.
        """
        results, self._results = self._results, []
        for result in results:
            if result.status == _ERROR:
                if state := _field(result, _FIELD.SQLSTATE):
                    raise ServerError(_field(result, _FIELD.MESSAGE_PRIMARY), state)
                raise ConnectionError(_line(result.error_message.decode(errors="replace")))
        if self._is_unconfirmed or self.is_closed:
            raise ConnectionError("the commit is not confirmed")
        return results[-1]

    def _hear(self, notice: PGresult) -> None:
        if _field(notice, _FIELD.SEVERITY_NONLOCALIZED) != "WARNING":
            return
        # If a commit's wait for the standby is cancelled, the commit succeeds with only a warning.
        # That warning is translated and has no code of its own, so it is recognized by the server's
        # source file that reports it. A warning without a source file counts too.
        if "syncrep" in (_field(notice, _FIELD.SOURCE_FILE) or "syncrep"):
            self._is_unconfirmed = True
        self.on_warning(_field(notice, _FIELD.MESSAGE_PRIMARY))


def _rows(result: PGresult) -> list[Any]:
    decoders = [
        _DECODERS.get(result.ftype(column), bytes.decode) for column in range(result.nfields)
    ]
    get = result.get_value

    rows = []
    for row in range(result.ntuples):
        values = []
        for column, decode in enumerate(decoders):
            value = get(row, column)
            values.append(None if value is None else decode(value))
        rows.append(tuple(values))
    return rows


def _field(result: PGresult, field: int) -> str:
    return (result.error_field(field) or b"").decode(errors="replace")


def _line(message: object) -> str:
    return " ".join(str(message).split())


async def connect(parameters: Mapping[str, str]) -> Connection:
    """Connect to a server at one of the addresses that `addresses_of` has returned.

    This has no timeout; the caller has to limit the time.
    """
    pgconn = postgres_dsn.start_connecting(parameters)
    try:
        if pgconn.status == _BAD or not await _establish(pgconn, pgconn.connect_poll):
            text = _line(pgconn.error_message.decode(errors="replace"))
            text = re.sub("^connection to server .*? failed: (FATAL: )?", "", text)
            for state, pattern in _CONNECT_STATES.items():
                if re.search(pattern, text):
                    raise ServerError(text, state)
            raise ConnectionError(text)
        return Connection(pgconn)
    except BaseException:
        pgconn.finish()
        raise


async def addresses_of(parameters: Mapping[str, str]) -> list[Address]:
    """Return the server's Unix socket or IP addresses, looking up its name if necessary.

    libpq's own DNS lookup would block the event loop.
    """
    host = postgres_dsn.host_of(parameters)
    if parameters["hostaddr"] or host.startswith(("/", "@")):
        return [Address(host, parameters["hostaddr"])]
    return [Address(host, ip) for ip in await lookups.addresses_of(host)]


async def _establish(pending: PGconn | PGcancelConn, poll: Callable[[], int]) -> bool:
    """Run libpq's non-blocking handshake to its end, and tell whether it has succeeded.

    Each step may use another socket, so the socket is registered with the loop for each step.
    """
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    status: int = pq.PollingStatus.WRITING
    while status in (pq.PollingStatus.READING, pq.PollingStatus.WRITING):
        is_reading = status == pq.PollingStatus.READING
        descriptor = pending.socket
        ready.clear()
        (loop.add_reader if is_reading else loop.add_writer)(descriptor, ready.set)
        try:
            await ready.wait()
        finally:
            (loop.remove_reader if is_reading else loop.remove_writer)(descriptor)
        status = poll()

    return status == pq.PollingStatus.OK
