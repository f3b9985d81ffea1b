"""Runs statements on the primary, and finds the new primary after a promotion.

A *probe* connects to one address of a server and asks whether that server is the primary. A server
is *fenced* if it was made read-only with `default_transaction_read_only`, and not just for one role
or URL. It is *deposed* if another server of the same system has a higher timeline.

A *login* is the opening of a new connection. Statements *stall* while the oldest of them has run
for more than `_STALLED_S`, not counting the network's delay. Logins at the primary are then spaced
out, and probes look for a new primary.
"""

from __future__ import annotations

import asyncio
import logging
import math
import re
import secrets
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakSet

from dengine_sm._bundled.postgres_dsn import SETTINGS
from dengine_sm.errors import CommitLogError, DataLossError
from dengine_sm.log.contract import PurgedError
from dengine_sm.log.store import MissingLogError, StoreFullError, StoreUnavailableError
from dengine_sm.plugin_support import LoginBackoff
from dengine_sm_postgres._connection import (
    Address,
    Connection,
    ServerError,
    addresses_of,
    connect,
    is_unknown_refusal,
)
from dengine_sm_postgres._settings import for_session, for_transaction

MARK = "/* dengine-sm */ "
"""A comment at the start of each statement of a node.

It lets other nodes tell a node's sessions from an operator's.
"""
_FAILURES = (ServerError, OSError, UnicodeError)
_TRANSIENT = ("08", "25006", "25P03", "25P04", "40", "53300", "55P03", "57", "23505")
"""The prefixes of the SQLSTATEs that a retry may overcome.

They stand for a failed connection, a read-only server, two timeouts, a conflict of transactions,
too many clients, an unavailable lock, a shutdown or cancellation, and a duplicate key from a race.
"""
_LASTING = ("0A", "22", "28", "3D", "3F", "42", "54", "DS001")
"""The prefixes of the SQLSTATEs that every retry would repeat.

They stand for an unsupported feature, a wrong value, a refused login, a missing database, a missing
schema, a missing permission or object, an exceeded limit, and an unsafe setting of the server.
"""
_MISSING = ("3D000", "3F000", "42P01", "42883")
"""SQLSTATEs: the database, the schema, a table or a function does not exist."""
_OF_SETTINGS = ("23505", "25P03", "25P04", "40001", "55P03", "57014")
"""The SQLSTATEs that an isolation level or a timeout can cause."""
_OF_LOAD = ("08", "53300", "55P03", "57014")
"""The transient SQLSTATEs with which a busy server, or a proxy, fails a statement."""
_DISK_FULL = "53100"
_OWN: dict[str, type[Exception]] = {"DS002": DataLossError, "DS003": PurgedError}
_SERVER = """SELECT pg_is_in_recovery(), pg_backend_pid(),
    CASE WHEN current_setting('default_transaction_read_only') = 'on'
        THEN (SELECT source FROM pg_settings WHERE name = 'default_transaction_read_only') END,
    current_setting('default_transaction_isolation') IN ('repeatable read', 'serializable')"""
_OF_THE_CLIENT = "user", "database user", "client"
"""The values of `pg_settings.source` for a setting that concerns only one role or URL.

If the read-only setting has such a source, the database is not fenced.
"""
_READ_ONLY = "default_transaction_read_only is on"
_TIMELINE = "SELECT ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int"
_SYSTEM = "SELECT system_identifier FROM pg_control_system()"
_NO_STANDBY = "commits wait for a standby that synchronous_standby_names requires"
_WAITS = f"""SELECT DISTINCT CASE WHEN wait_event = 'SyncRep' THEN '{_NO_STANDBY}'
    ELSE 'statements wait for a lock (' || wait_event || ') of process '
        || array_to_string(pg_blocking_pids(pid), ', ') END
    FROM pg_stat_activity WHERE usename = session_user AND datname = current_database()
    AND (wait_event = 'SyncRep' OR wait_event_type = 'Lock')"""  # noqa: S608 - a constant
_END_ABANDONED = f"""SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity
    WHERE usename = session_user AND starts_with(query, '{MARK}') AND wait_event_type = 'Client'
    AND state <> 'idle' AND state_change < clock_timestamp() - interval '3 s' AND pid IN (
        SELECT unnest(pg_blocking_pids(pid)) FROM pg_stat_activity WHERE wait_event_type = 'Lock'
    )"""  # noqa: S608 - a constant
"""Ends the sessions that hold a lock and wait for a node that was cut off in mid-statement.

The server has no timeout for that state. The transactions of these sessions are rolled back, and
their nodes then repeat them.
"""
_PROBE_S = 0.1
_STALLED_S = 0.25
_IDLE_PROBE_S = 5.0
_FIRST_LIMIT_S = 5.0
_EXAMINED_STALL_S = 1.0
_REPORTED_STALL_S = 2.0
_REPORT_AGAIN_S = 60.0
_CONNECT_S = 3.0
_FIRST_CONNECT_S = 10.0
_PROBE_LIMIT_S = 3.0
_AFTER_POOLER_S = 2.0
_STALL_LOGIN_S = 1.0
"""The time between the logins at a server while statements stall. Each login starts a process."""
_CONNECTIONS = 5
_IDLE_CONNECTIONS = 2
_SURPLUS_S = 2.0

Logins = defaultdict[tuple[str, Address], LoginBackoff]

logger = logging.getLogger("dengine_sm.log")


class _DiskFullError(StoreFullError):
    """The database's disk is full; deleted rows make room only after a vacuum."""

    is_of_records = False


class _NotPrimaryError(ConnectionError):
    """The server works, but is a standby, fenced or deposed."""


class Primary:
    """Connections to the server with the highest timeline; each promotion begins a new timeline.

    Args:
        servers: libpq's parameters for each server, by the server's name.
        listen: a notification channel and a callback; None through a pooler. The callback is called
            when another node has notified the channel, or a notification may have been missed.
        timeout_s: the log's timeout, which limits the first connection to a server.
        logins: the back-off between refused logins, for each server and address. It may come from
            an earlier instance.
    """

    def __init__(
        self,
        servers: dict[str, dict[str, str]],
        listen: tuple[str, Callable[[], None]] | None,
        timeout_s: float,
        logins: Logins,
    ):
        self.name = ""
        self._servers = servers
        self._listen = listen
        self._timelines: dict[int, int] = {}
        """The highest timeline of each system identifier.

        pg_upgrade makes a new system, which begins with timeline 1.
        """
        self._system = 0
        self.has_found_log = False
        self.stall = ""
        """The error message for commits that a probe has seen waiting for a standby; else empty.

        `PostgresStore.announce` clears it after a statement has succeeded.
        """
        self._problems: dict[str, dict[Address, Exception | None]] = {name: {} for name in servers}
        """The error of the last probe of each address; None after a success, or before a probe."""
        self._addresses: dict[str, Address] = {}
        """For each server's name, the address at which it was last found to be the primary.

        The other addresses of that name may be dead, or belong to standbys.
        """

        self._logins = logins
        self._last_login_s = self._next_login_s = 0.0
        """The time of the last login at the primary, and the earliest time for the next one while
        statements stall.
        """
        self._is_probe_next = False
        """Whether a probe gets the next login while statements stall.

        Probes and statements take turns then, so that a failover is still noticed.
        """
        self._was_writable = False
        """Whether any server has let this role write. If so, a read-only server was fenced."""

        self._unasked = set(servers)
        self._first_connect_s = max(_CONNECT_S, min(timeout_s, _FIRST_CONNECT_S))
        self._distances_s: dict[str, float] = {}
        """The shortest time that connecting to each server has taken."""
        self._reported_s: dict[str, float] = {}

        self._slots = asyncio.Semaphore(_CONNECTIONS)
        self._needs_transactions = False
        """Whether statements through a pooler need a transaction, to override its settings."""
        self._found = asyncio.Event()
        self._connections: WeakSet[Connection] = WeakSet()
        self._idle: list[Connection] = []
        self._busy: dict[asyncio.Timeout, float] = {}
        self._ending: set[asyncio.Task[Any]] = set()
        self._listening: Connection | None = None
        self._pooled: set[str] = set()
        """The servers that are reached through a pooler.

        There, the name of a prepared statement may mean another process's statement.
        """
        self._limits_s: dict[str, float] = {}
        """The time limit of each statement whose last attempt has timed out, by its SQL."""

        self._alarm: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """A future that wakes the tasks of `_watch` when a statement takes long or the primary
        changes. It is replaced each time.
        """
        self._watching = [asyncio.create_task(self._watch(name)) for name in servers]

    async def close(self) -> None:
        """Stop the probes, interrupt all statements, and close the connections."""
        for task in self._watching:
            task.cancel()
        self._unasked.clear()
        self._use("")
        await asyncio.wait(self._watching)
        while self._busy:  # noqa: ASYNC110 - they end within a few turns of the loop
            await asyncio.sleep(0)
        # Loop, because a probe that ends may add its unfinished attempt to connect to `_ending`.
        while self._ending:
            await asyncio.gather(*self._ending, return_exceptions=True)
            await asyncio.sleep(0)

    def _condemn_all(self) -> None:
        """Close the idle connections, and interrupt the statements on the others."""
        self._close_idle()
        for limit in self._busy:
            if not limit.expired():
                limit.reschedule(0)

    def _close_idle(self) -> None:
        while self._idle:
            self._idle.pop().close()

    def _close_surplus(self, now_s: float) -> None:
        """Close the extra idle connections that a burst of calls has left."""
        while (
            len(self._idle) > 1
            and len(self._idle) + len(self._busy) > _IDLE_CONNECTIONS
            and now_s - self._idle[0].used_s > _SURPLUS_S
        ):
            self._idle.pop(0).close()

    def _end_later(self, task: asyncio.Task[Any]) -> None:
        self._ending.add(task)
        task.add_done_callback(self._ending.discard)

    def _use(self, name: str) -> None:
        self._condemn_all()
        self.name = name
        self.stall = ""
        self._next_login_s = 0.0
        (self._found.set if name else self._found.clear)()
        self._raise_alarm()

    def _raise_alarm(self) -> None:
        alarm = self._alarm
        self._alarm = alarm.get_loop().create_future()
        alarm.set_result(None)

    def _report(self, text: str) -> None:
        """Log a warning, unless one that differs only in numbers was logged in the last minute."""
        kind = re.sub(r"[\d, ]+", "", text)
        now_s = time.monotonic()
        self._reported_s = {
            reported: reported_s
            for reported, reported_s in self._reported_s.items()
            if now_s - reported_s < _REPORT_AGAIN_S
        }
        if kind not in self._reported_s:
            self._reported_s[kind] = now_s
            logger.warning("%s", text)

    @property
    def has_sessions(self) -> bool:
        """Whether each connection keeps a server session to itself, and gets notifications.

        A statement may then wait on the server without delaying other clients. This is False
        with the option `pgbouncer`, and once a probe has found a pooler that is in transaction mode
        or refuses notifications.
        """
        return self._listen is not None

    def _is_direct(self, name: str) -> bool:
        return self._listen is not None and name not in self._pooled

    async def _connect(self, name: str, address: Address | None = None) -> Connection:
        """Open a connection to the server `name`.

        A probe passes `address`; a statement uses the address at which the primary was found. If
        the server has refused a login a moment ago, that error is raised again without an attempt.
        """
        is_for_statement = address is None
        address = address or self._addresses[name]
        logins = self._logins[name, address]
        logins.check()

        if name == self.name and address == self._addresses[name]:
            self._last_login_s = time.monotonic()
            self._next_login_s = self._last_login_s + _STALL_LOGIN_S
            self._is_probe_next = is_for_statement

        try:
            connection = await self._reach(name, address)
        except _FAILURES as exc:
            is_known = isinstance(exc, ServerError)
            logins.note(exc if is_known or is_unknown_refusal(exc) else None, is_known=is_known)
            raise

        logins.note(None)
        return connection

    def _note_failed_session(self, name: str, address: Address, error: Exception) -> None:
        """Delay the next login if a statement has failed from overload or for an unknown reason.

        Each failed statement ends its connection, so retries would otherwise log in at a high rate.
        """
        if _is_unknown(error) or _state(error).startswith(_OF_LOAD) or is_unknown_refusal(error):
            self._logins[name, address].note(error, is_known=False)

    async def _reach(self, name: str, address: Address) -> Connection:
        """Connect. While the first attempt has no answer, make a new one beside it now and then.

        The first attempt may be only slow. But if its packets were dropped, TCP's back-off would
        keep it waiting long after the network has healed.
        """
        server = self._servers[name]
        began_s = time.monotonic()
        distance_s = self._distances_s.get(name)
        usual_s = max(_CONNECT_S, 3 * (distance_s or 0))
        limit_s = self._first_connect_s if distance_s is None else usual_s
        if (given_s := int(server.get("connect_timeout", 0))) > 0:
            limit_s = max(given_s, 2)  # as in libpq before 17

        attempts: list[asyncio.Task[Connection]] = []
        try:
            while (left_s := began_s + limit_s - time.monotonic()) > 0:
                if len(attempts) > 1:
                    self._abandon(attempts.pop())

                attempts.append(asyncio.create_task(connect(server | address._asdict())))
                wait_s = usual_s if left_s > usual_s + 1 else left_s + 0.01
                done, _ = await asyncio.wait(
                    attempts, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED
                )
                if done:
                    first = done.pop()
                    attempts.remove(first)
                    connection = first.result()
                    took_s = time.monotonic() - began_s
                    self._distances_s[name] = min(took_s, distance_s or took_s)
                    return connection

            raise TimeoutError(f"no answer within {limit_s:.0f} s (connect_timeout)")
        finally:
            for attempt in attempts:
                self._abandon(attempt)

    def _abandon(self, attempt: asyncio.Task[Connection]) -> None:
        if attempt.cancel():
            self._end_later(attempt)
        elif not attempt.cancelled() and attempt.exception() is None:
            attempt.result().close()

    def _stalled_s(self) -> float:
        """Return for how long the oldest running statement has run, less the network's delay.

        The shortest time that connecting to the primary has taken stands for that delay.
        """
        now_s = time.monotonic()
        return now_s - min(self._busy.values(), default=now_s) - self._distances_s.get(self.name, 0)

    def _login_wait_s(self, name: str, address: Address) -> float:
        """Return how long a login at this address has to wait; 0 or less means no wait.

        Only logins at the primary wait, and only while statements stall. They do not wait if the
        primary's last probe has failed, because the primary may then be gone.
        """
        is_primary = name == self.name and address == self._addresses[name]
        if not is_primary or self._problems[name].get(address):
            return -math.inf
        is_slow = self._stalled_s() > _STALLED_S
        return self._next_login_s - time.monotonic() if is_slow else -math.inf

    async def _wait_for_login(self) -> None:
        """Wait until a statement may open a connection, while logins at the primary are spaced out.

        The wait also ends if a connection becomes idle, or if no primary is known any more.
        """
        while self.name and not self._idle:
            wait_s = self._login_wait_s(self.name, self._addresses[self.name])
            if self._is_probe_next:
                wait_s += 2 * _PROBE_S
            if wait_s <= 0:
                return
            await asyncio.sleep(min(wait_s, _PROBE_S))

    def _is_quiet(self) -> bool:
        """Tell whether there is a primary, no statement under way, and no surplus connection."""
        return bool(self.name) and not self._busy and len(self._idle) <= _IDLE_CONNECTIONS

    async def _watch(self, name: str) -> None:
        """Keep probing whether the server `name` is the primary, and close surplus connections.

        The probes are frequent while no primary is known, or while statements stall. Otherwise the
        primary is not probed, and any other server only every `_IDLE_PROBE_S`.
        """
        asked_s = 0.0
        probes: dict[Address, asyncio.Task[None]] = {}
        try:
            while True:
                now_s = time.monotonic()
                self._close_surplus(now_s)
                is_due = name != self.name and now_s - asked_s > _IDLE_PROBE_S
                if is_due or self._stalled_s() > _STALLED_S or not self.name:
                    asked_s = now_s
                    # Each address has a probe of its own, so that a silent one delays no other.
                    addresses = await self._look_up(name)
                    probes = {address: task for address, task in probes.items() if not task.done()}
                    for address in addresses:
                        if address not in probes:
                            probes[address] = asyncio.create_task(self._ask_address(name, address))

                if self._is_quiet():
                    due_s = _SURPLUS_S if name == self.name else asked_s + _IDLE_PROBE_S - now_s
                    await asyncio.wait([self._alarm], timeout=min(due_s, _SURPLUS_S))
                else:
                    await asyncio.sleep(_PROBE_S)
        finally:
            for task in probes.values():
                task.cancel()
                self._end_later(task)

    async def _look_up(self, name: str) -> list[Address]:
        try:
            async with asyncio.timeout(self._first_connect_s):
                addresses = await addresses_of(self._servers[name])
        except _FAILURES as exc:
            cause = exc if str(exc) else TimeoutError("the lookup of the name got no answer")
            self._problems[name] = {Address(name): cause}
            self._unasked.discard(name)
            return []
        self._problems[name] = {address: self._problems[name].get(address) for address in addresses}
        return addresses

    async def _ask_address(self, name: str, address: Address) -> None:
        # Nothing may suspend this task between this check and the login. Otherwise a statement
        # could pass the same check meanwhile, and both would log in.
        if self._login_wait_s(name, address) > 0:
            return

        try:
            await self._probe(name, address)
        except _FAILURES as exc:
            self._problems[name][address] = exc
            self._drop_refused_settings(name, exc)
            if all(self._problems[name].values()):
                self._unasked.discard(name)
            # A pooler accepts this node's login, and reports its own refused login only afterwards.
            if "server login has been failing" in str(exc):
                await asyncio.sleep(_AFTER_POOLER_S)  # no other probe begins meanwhile
        else:
            self._problems[name][address] = None
            self._unasked.discard(name)

    def _drop_refused_settings(self, name: str, error: Exception) -> None:
        """Drop the URL's session settings if a pooler refuses them; libpq sends them in `options`.

        PgBouncer before 1.20 refuses `options`, even if it was told to ignore each setting by name.
        """
        if "unsupported startup parameter" not in str(error):
            return

        if settings := self._servers[name].pop(SETTINGS, ""):
            self._logins.clear()  # the next login differs, so it need not wait
            names = ", ".join(re.findall(r"(?:^| )-c ([^=]+)=", settings))
            self._report(
                f"{name} refuses settings of the session, so these have no effect: {names}"
            )

    async def _probe(self, name: str, address: Address) -> None:
        connection = await self._connect(name, address)
        try:
            is_standby, pid, read_only_by, is_isolated = await self._role_of(connection)
            if is_standby:
                raise _NotPrimaryError("it is a standby")
            if read_only_by and read_only_by not in _OF_THE_CLIENT:
                raise _NotPrimaryError(_READ_ONLY)

            timeline = await self._optional(name, connection, _TIMELINE)
            system = await self._optional(name, connection, _SYSTEM)
            if self._is_direct(name) and pid != connection.pid:
                await self._examine_pooler(name, address, connection)
            if name == self.name and self._stalled_s() > _EXAMINED_STALL_S:
                await self._examine_stall(name, connection)
        except _FAILURES as exc:
            self._note_failed_session(name, address, exc)
            raise
        finally:
            connection.close()

        if read_only_by:
            await self._admit_reader(name)

        self._was_writable |= not read_only_by
        highest = self._timelines.setdefault(system, timeline)
        timeline = timeline or highest
        if timeline < highest:
            raise _NotPrimaryError(f"it was deposed: its timeline is {timeline}, not {highest}")

        self._timelines[system] = timeline
        self._addresses[name] = address
        self._needs_transactions |= is_isolated
        if not self.name or (system == self._system and timeline > highest):
            self._use(name)
        if name == self.name:
            self._system = system

    async def _role_of(self, connection: Connection) -> Any:
        """Ask a server whether it is a standby, and return the row of the query `_SERVER`.

        If statements stall at the primary, a standby is asked again for up to `_STALL_LOGIN_S`.
        That notices its promotion as soon as new probes would, but without their logins.
        """
        due_s = time.monotonic() + _STALL_LOGIN_S
        waits = self._stalled_s() > _STALLED_S
        while True:
            [row] = await _ask(connection, _SERVER)
            is_standby = row[0]
            if not (is_standby and waits and self.name) or time.monotonic() > due_s:
                return row
            await asyncio.sleep(_PROBE_S)

    async def _admit_reader(self, name: str) -> None:
        """Check that a primary may be used although this role can only read there.

        First wait until all other servers have been probed. Then raise `_NotPrimaryError` if any
        server has let this role write.
        """
        self._unasked.discard(name)
        while self._unasked:  # noqa: ASYNC110 - once, at the start
            await asyncio.sleep(0.01)
        if self._was_writable:
            raise _NotPrimaryError(_READ_ONLY)

    async def _optional(self, name: str, connection: Connection, sql: str) -> int:
        """Run a query for one number; return 0 if the server refuses with a non-transient error.

        A hosted service may withhold the timeline or the system identifier. The log's safety does
        not depend on these numbers.
        """
        try:
            return int((await _ask(connection, sql))[0][0])
        except ServerError as exc:
            if exc.sqlstate.startswith(_TRANSIENT):
                raise
            if len(self._servers) > 1:
                self._report(f"{name}: {exc}; nodes may not tell which of two primaries is newer")
            return 0

    async def _examine_stall(self, name: str, connection: Connection) -> None:
        causes = [cause for (cause,) in await _ask(connection, _WAITS)]
        self.stall = f"{name}: no answer; {_NO_STANDBY}" if _NO_STANDBY in causes else ""
        if self._stalled_s() <= _REPORTED_STALL_S:
            return
        for cause in causes:
            self._report(f"{name}: {cause}")
        try:
            if await _ask(connection, _END_ABANDONED) != [(0,)]:
                self._report(f"{name}: ended the session of a silent node, which held a lock")
        except ServerError as exc:
            self._report(f"{name}: cannot end the sessions of silent nodes: {exc}")

    async def _examine_pooler(self, name: str, address: Address, listener: Connection) -> None:
        """Find out whether a pooler delivers notifications, and stop using them if it does not.

        A pooler in session mode delivers them, and one in transaction mode does not. The test sends
        a notification from a second connection to the idle connection `listener`.
        """
        channel = f"dengine_{secrets.token_hex(8)}"
        sender = await self._connect(name, address)
        heard = asyncio.Event()
        is_session = False

        def hear(is_listener: bool, pid: int) -> None:
            nonlocal is_session
            is_session |= is_listener
            heard.set()

        # A pooler in transaction mode may give the sender the listener's session. The sender then
        # gets its own notification, which ends the wait early.
        listener.on_notification = partial(hear, True)
        sender.on_notification = partial(hear, False)
        try:
            await _ask(listener, f"LISTEN {channel}")
            await _ask(sender, f"NOTIFY {channel}")
            with suppress(TimeoutError):
                await asyncio.wait_for(heard.wait(), 0.5 + self._distances_s[name])

            if not is_session:
                self._report(
                    f"{name} pools transactions, so this node polls for the writes of others every "
                    "0.1 s; set pgbouncer = true in [log.options] or in the URL to accept that"
                )
                self._listen = None

            self._pooled.add(name)
            await _ask(listener, f"UNLISTEN {channel}")
        except ServerError as exc:
            if exc.sqlstate.startswith(_TRANSIENT):
                raise
            self._report(f"{name} has no notifications, so this node polls every 0.1 s: {exc}")
            self._listen = None
        finally:
            sender.close()

    async def _wait(self) -> None:
        """Wait half a second for a primary, or longer while a server's first probe is under way.

        If no primary is found, raise an error that gives the reason for each server. The error is
        lasting only if every server has refused for a lasting reason.
        """
        while True:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._found.wait(), 0.5)
                return
            if not self._unasked:  # else a distant server may still answer
                break
        text = "no primary: " + "; ".join(map(self._explain, self._servers))
        refusals = [
            [*filter(self._is_refusal, problems.values())] for problems in self._problems.values()
        ]
        if all(refusals):
            raise self._refusal(text, [errors[0] for errors in refusals])
        raise StoreUnavailableError(text, is_in_doubt=False)

    def _is_refusal(self, error: Exception | None) -> bool:
        return _is_lasting(error) and not self._may_be_rotation(error)

    def _refusal(self, text: str, errors: list[Exception | None]) -> CommitLogError:
        """Return the exception for server errors that every retry would repeat.

        It is a `MissingLogError`, which stops a running node, if the log was found earlier and all
        `errors` say that it no longer exists.
        """
        is_gone = self.has_found_log and all(_state(error) in _MISSING for error in errors)
        return (MissingLogError if is_gone else CommitLogError)(text, is_lasting=True)

    def _may_be_rotation(self, error: Exception | None) -> bool:
        """Tell whether `error` is a refused login, although an earlier login has found the primary.

        The credentials may then be in rotation. A retry can succeed, because libpq reads its
        password and certificate files again at each attempt.
        """
        return _state(error).startswith("28") and bool(self._addresses)

    def _explain(self, name: str) -> str:
        """Return a message that says why the server `name` is not usable as the primary.

        If its addresses have failed for different reasons, the message lists each address.
        """
        problems = self._problems[name]
        texts = {_text(name, error) for error in problems.values()}
        if len(texts) < 2:
            return min(texts, default=f"{name}: the lookup of the name got no answer")
        return "; ".join(
            _text(f"{name} at {address.hostaddr}", error) for address, error in problems.items()
        )

    async def fetch(self, sql: str, *arguments: Any) -> list[Any]:
        """Run a statement as a transaction, and return its rows once it is committed."""
        if not self.name:
            await self._wait()
        async with self._slots:
            if not self._idle:
                await self._wait_for_login()
            return await self._attempt(sql, arguments)

    async def _attempt(self, sql: str, arguments: tuple[Any, ...]) -> list[Any]:
        name = self.name
        connection = None
        began_s = time.monotonic()
        is_repeated = sql in self._limits_s
        limit_s = self._limits_s.get(sql, _FIRST_LIMIT_S)
        limit = asyncio.timeout(limit_s)
        alarm = asyncio.get_running_loop().call_later(_STALLED_S, self._raise_alarm)
        try:
            async with limit:
                self._busy[limit] = began_s
                # The last attempt of this statement has timed out. Only a new connection can show
                # whether the statement is slow or the old connections are dead.
                if is_repeated:
                    self._close_idle()

                if (connection := self._take_idle()) is None:
                    limit.reschedule(None)
                    connection = await self._open(name)
                    limit.reschedule(asyncio.get_running_loop().time() + limit_s)
                    await self._configure(name, connection)

                if self._listen and (self._listening is None or self._listening.is_closed):
                    self._listening = connection
                    connection.on_notification = self._notify
                    channel, connection.on_close = self._listen
                    await connection.execute(f"LISTEN {channel}")
                    # Run the callback, because notifications before `LISTEN` were missed.
                    connection.on_close()

                if self._needs_transactions and not self._is_direct(name):
                    await connection.execute(for_transaction(connection.version))
                    rows = await connection.fetch(sql, *arguments)
                    await connection.execute("COMMIT")
                else:
                    rows = await connection.fetch(sql, *arguments)

            if name != self.name:
                raise ConnectionError("the commit is not confirmed")
        except BaseException as exc:
            del self._busy[limit]
            took_s = time.monotonic() - began_s
            if connection is not None:
                self._condemn(connection, took_s)
                if limit.expired() and took_s >= limit_s - 0.01:
                    self._limits_s[sql] = min(2 * limit_s, 600) if is_repeated else limit_s
                    # The other connections may be dead too, since a NAT forgets all at once.
                    if not is_repeated:
                        self._condemn_all()
            if not isinstance(exc, _FAILURES):
                raise
            # Only the failure of a new connection, or an unknown error, may delay the next login. A
            # connection that has worked may have been ended by a failover, which needs one at once.
            if connection is not None and (not connection.used_s or _is_unknown(exc)):
                self._note_failed_session(name, self._addresses[name], exc)
            raise self._failure(name, exc, is_in_doubt=connection is not None) from None
        finally:
            alarm.cancel()

        del self._busy[limit]
        if is_repeated:
            self._limits_s.pop(sql, None)

        # `_take_idle` takes from the end of the list. The listening connection stays there, so that
        # statements use it and notice if it dies silently. Next comes the connection that was used
        # last, so that the others stay idle and can be closed as surplus.
        if self._idle and self._idle[-1] is self._listening:
            self._idle.insert(-1, connection)
        else:
            self._idle.append(connection)
        connection.used_s = time.monotonic()
        return rows

    def _condemn(self, connection: Connection, took_s: float) -> None:
        """End a connection whose call has failed or was cancelled; the caller does not wait."""
        if connection is self._listening:
            self._listening = None
        if took_s > 1:  # the connection may be dead, and then the idle ones may be dead too
            self._close_idle()
        # A request to cancel starts a server process, as a login does, so the next login waits.
        if took_s > _STALLED_S:
            self._next_login_s = self._last_login_s + 2 * _STALL_LOGIN_S
        self._end_later(asyncio.create_task(connection.cancel_and_close()))

    def _failure(self, name: str, error: Exception, *, is_in_doubt: bool) -> Exception:
        """Update what is known of the server after an error, and return the caller's exception."""
        text = _text(name, error)
        state = _state(error)
        if state in _OWN:
            return _OWN[state](text)

        if self._may_be_rotation(error):  # keep the open connections, which still work
            self._report(text)
            return StoreUnavailableError(text, is_in_doubt=is_in_doubt)

        if state == _DISK_FULL:
            advice = "enlarge its disk, or VACUUM the log's tables after history was deleted"
            return _DiskFullError(f"{text}; the database is full: {advice}")

        if _is_lasting(error):
            return self._refusal(text, [error])
        if _is_unknown(error):
            return StoreUnavailableError(text, is_in_doubt=is_in_doubt)

        self._needs_transactions |= state in _OF_SETTINGS
        if is_reader := state == "25006" and not self._was_writable:
            text += f"; {_READ_ONLY} for this role, which suits only readonly=True"
            is_in_doubt = False

        if isinstance(error, TimeoutError) and not str(error):
            text = self.stall or text

        if state == "53300":  # too many clients; keep the open connections, which still work
            self._report(f"{text}; a node uses up to {_CONNECTIONS + 1}")
        elif not is_in_doubt and is_unknown_refusal(error) and self._has_connections():
            self._report(text)  # a proxy may report its connection limit in words of its own
        elif name == self.name and not isinstance(error, TimeoutError):
            self._use("")

        return StoreUnavailableError(text, is_in_doubt=is_in_doubt, is_lasting=is_reader)

    def _has_connections(self) -> bool:
        return any(not connection.is_closed for connection in self._connections)

    def _take_idle(self) -> Connection | None:
        while self._idle:
            connection = self._idle.pop()
            if not connection.is_closed:
                return connection
        return None

    async def _open(self, name: str) -> Connection:
        if not name:
            raise ConnectionError("the connection was closed")
        connection = await self._connect(name)
        self._connections.add(connection)
        connection.on_warning = lambda text: self._report(f"{name}: {text}")
        return connection

    async def _configure(self, name: str, connection: Connection) -> None:
        if self._is_direct(name):  # a pooler would hand settings and statements to other clients
            connection.prepares = True
            await connection.execute(for_session(connection.version))

    def _notify(self, pid: int) -> None:
        # Ignore this node's own notifications; its records come with the answers to its appends.
        if self._listen and all(
            connection.pid != pid or connection.is_closed for connection in self._connections
        ):
            self._listen[1]()


async def _ask(connection: Connection, sql: str) -> list[Any]:
    async with asyncio.timeout(_PROBE_LIMIT_S):
        return await connection.fetch(sql)


def _state(error: BaseException | None) -> str:
    return error.sqlstate if isinstance(error, ServerError) else ""


def _is_lasting(error: BaseException | None) -> bool:
    """Tell whether every retry would repeat an error.

    That holds for the SQLSTATEs in `_LASTING`, and for text such as a name that cannot be encoded.
    An unknown error of the server does not count, because it may be temporary.
    """
    return _state(error).startswith(_LASTING) or isinstance(error, UnicodeError)


def _is_unknown(error: BaseException) -> bool:
    """Tell whether an error has a SQLSTATE that this module does not classify.

    Such an error may be temporary, as when the server is out of memory.
    """
    state = _state(error)
    return bool(state) and not state.startswith((*_TRANSIENT, *_LASTING, *_OWN, _DISK_FULL))


def _text(name: str, error: BaseException | None) -> str:
    return f"{name}: {str(error or '') or 'no answer'}"
