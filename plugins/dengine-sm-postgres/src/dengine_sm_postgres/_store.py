"""The `LogStore` on PostgreSQL; `schema.sql` has its tables, `functions.sql` its logic.

The statements are templates. `{s}` stands for the log's schema, and `{heard}` for a condition that
applies the settings which each transaction needs. `{ok}` does the same, and also calls the SQL
function `verify`, which checks the server's settings and the log's identity.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Mapping, Sequence
from typing import Any

from dengine_sm._bundled.postgres_dsn import search_path_of, servers_of
from dengine_sm.errors import CommitLogError
from dengine_sm.log.contract import PurgedError
from dengine_sm.log.store import (
    Identity,
    Member,
    MissingLogError,
    Place,
    Record,
    StoreUnavailableError,
)
from dengine_sm.plugin_support import LoginBackoff
from dengine_sm_postgres import PostgresLogOptions
from dengine_sm_postgres._blobs import Blobs
from dengine_sm_postgres._polling import PollSchedule
from dengine_sm_postgres._primary import MARK, Logins, Primary
from dengine_sm_postgres._schema import creation, upgrade
from dengine_sm_postgres._settings import FSYNC_OFF_ALLOWED, HEARD, SYNCED

_FORMAT = "postgres-log/1"
_STALLED_ANNOUNCE_S = 1.5
"""The time limit of `announce` while commits are known to wait for a standby.

It is shorter than the log's own limit, so that the caller gets the error that names the cause.
"""
_TRIMMED_ROWS = 5000

logger = logging.getLogger("dengine_sm.log")


class PostgresStore:
    """A `LogStore` that keeps one log in one schema."""

    max_record_bytes = 16 << 20
    max_bytes = math.inf

    def __init__(self, options: PostgresLogOptions) -> None:
        self.name = f"the PostgreSQL log {options.schema!r}"
        self._options = options
        self._servers = servers_of(options.dsn)
        self._primary: Primary | None = None
        self._logins = Logins(LoginBackoff)
        """The back-offs between refused logins, which a failed `open` leaves for the next one."""
        self._poll: tuple[Place, asyncio.Task[None]] | None = None
        """The running poll, and the place after which it reads.

        If the answer to an append brings the records first, `read` returns, and the poll runs on.
        """
        self._statements: dict[str, str] = {}
        """The SQL of each statement, by its template."""

    @property
    def place(self) -> str:
        """The text `search_path=NAME` if the URL sets a search path, and otherwise empty.

        With an ORM, the search path keeps the data of applications apart. It does not select a log.
        """
        path = search_path_of(self._options.dsn)
        return path and f"search_path={path}"

    @property
    def own_log_hint(self) -> str:
        """The advice on how to give an application a log of its own."""
        return "add schema=NAME to the URL"

    def _connected(self) -> Primary:
        if self._primary is None:
            raise CommitLogError(f"{self.name} is closed")
        return self._primary

    def _fetch(self, template: str, *arguments: Any) -> Awaitable[list[Any]]:
        if (sql := self._statements.get(template)) is None:
            heard = f"{HEARD} AND {SYNCED}"
            if self._options.allow_fsync_off:
                heard += f" AND (SELECT {FSYNC_OFF_ALLOWED} <> '')"
            sql = template.replace("{heard}", heard).replace("{s}", f'"{self._options.schema}"')
            sql = self._statements[template] = MARK + sql
        return self._connected().fetch(sql, *arguments)

    async def _checked(self, sql: str, *arguments: Any) -> list[Any]:
        """Run a statement, and return its rows.

        `{ok}` in `sql` becomes a condition that raises if the server is a standby or has unsafe
        settings, or if the log was deleted and created again.
        """
        condition = f"{{heard}} AND (SELECT {{s}}.verify(${len(arguments) + 1}, 0, 0) >= 0)"
        return await self._fetch(sql.replace("{ok}", condition), *arguments, self._identity)

    async def _shared(self, sql: str) -> list[Any]:
        """Run a query as `_checked` does, but let concurrent callers share one answer.

        A caller gets only the rows of a run that began after its call. Status requests use this, so
        that many of them need only one connection.
        """
        asked_s = time.monotonic()
        async with self._sharing:
            if sql not in self._answers or self._answers[sql][0] <= asked_s:
                self._answers[sql] = time.monotonic(), await self._checked(sql)
            return self._answers[sql][1]

    async def open(self, identity: str) -> Identity:
        """Find the primary and the log on it; a node without data creates a missing log."""
        options = self._options
        self._changed = asyncio.Event()
        self._ready: dict[Place, Record] = {}
        """The records that polls, `append` and `tail` have fetched and `read` has not returned yet.

        The key of each is the place before it.
        """
        self._last = 0
        """The highest position that was heard of since the last poll began."""
        self._has_hint = True
        """Whether there may be a later position than `_last`, as after a notification."""

        self._schedule = PollSchedule()
        self._own_keys: deque[int] = deque(maxlen=16)
        self._sharing = asyncio.Lock()
        self._answers: dict[str, tuple[float, list[Any]]] = {}
        """For each query of `_shared`: when it began, and its rows."""
        self._blobs = Blobs(self._checked, options.timeout_s)

        # The SQL functions of every release notify a channel whose name is the schema's name in
        # double quotes. These quotes are part of the name, so they are doubled here.
        listen = f'"""{options.schema}"""', self._hint
        logins, self._logins = self._logins, Logins(LoginBackoff)
        self._primary = Primary(
            self._servers, None if options.pgbouncer else listen, options.timeout_s, logins
        )
        try:
            found: dict[str, str | None] = dict(await self._fetch(_RELATIONS))
        except StoreUnavailableError:
            self._logins = logins  # the node opens the store again in a moment
            raise

        if identity and not found:
            raise MissingLogError(
                f"{self.name} does not exist, but this node has data of it: the database has "
                "lost what was acknowledged, or is another"
            )

        if not found:
            await self._fetch(creation())
        elif not found.keys() >= {"log", "records", "blob_ids"}:
            raise CommitLogError(
                f"the schema {options.schema!r} belongs to another program: it has {min(found)!r}, "
                "and was left unchanged. Choose another in log.options.schema",
                is_lasting=True,
            )

        if faults := [f"{name} {found[name]}" for name in _OWN if found.get(name)]:
            raise CommitLogError(f"{self.name} is not safe: {'; '.join(faults)}", is_lasting=True)

        rows = await self._fetch("SELECT format FROM {s}.log WHERE EXISTS (TABLE {s}.records)")
        if not rows:
            raise CommitLogError(
                f"{self.name} has its tables but not their rows, as after a dump of the schema "
                "alone; copy the rows too, or drop the schema to begin a new log",
                is_lasting=True,
            )

        [(format,)] = rows
        if format != _FORMAT:
            raise CommitLogError(
                f"{self.name} has the format {format!r:.80}; upgrade this plugin", is_lasting=True
            )

        await self._fetch(upgrade())
        for name, risk in await self._fetch(_RISKS):
            if name != "full_page_writes" or not options.allow_fsync_off:
                logger.warning("%s: %s is off; %s", self.name, name, risk)

        [row] = await self._fetch(
            "SELECT identity, created_s, {s}.verify(identity, 0, 0), {s}.confirm() FROM {s}.log "
            "WHERE {heard}"
        )
        self._identity: str = row[0]
        self._connected().has_found_log = True
        return Identity(*row[:2])

    async def close(self) -> None:
        """Disconnect."""
        primary, self._primary = self._primary, None
        if primary is not None:
            self._blobs.close()
            self._changed.set()
            await primary.close()
            await self._end_poll()

    # Records

    async def _call(self, call: str, after: Place, *arguments: Any, own: bytes = b"") -> int:
        """Call the SQL function `append` or `read`, and keep the records that it returns.

        Return the position of the appended record, or the log's last position. The server leaves
        out the data of the appended record, and `own` supplies it.
        """
        head, *rows = await self._fetch(call, self._identity, *after, *arguments)
        for position, key, kind, data, stored_ms in rows:
            if position == after.position + 1:
                data = own if data is None else data
                self._ready[after] = Record(position, key, kind, data, stored_ms)
                after = Place(position, key)
        last: int = head[0]
        self._last = max(self._last, last)
        if rows or last > after.position:
            self._changed.set()
        return last

    def _hint(self) -> None:
        self._has_hint = True
        self._changed.set()

    async def append(self, key: int, kind: str, data: bytes, after: Place) -> int:
        """Store a record, and fetch those before it in the same round trip."""
        self._own_keys.append(key)
        self._schedule.begin_append(time.monotonic())
        try:
            return await self._call(_APPEND, after, key, kind, data, own=data)
        finally:
            self._schedule.end_append(time.monotonic())

    async def tail(self, after: Place) -> int:
        """Return the last position, confirmed by the synchronous standbys."""
        return await self._call(_TAIL, after)

    async def read(self, after: Place) -> Sequence[Record]:
        """Return the records after the place `after`; none if a poll has found nothing.

        The records may come with the answer to `append` or `tail`. Otherwise this polls for them,
        after a notification or a pause.
        """
        try:
            await self._wait_for_records(after)
        except asyncio.CancelledError:
            if self._poll is not None:
                self._poll[1].cancel()
            raise

        records = []
        while record := self._ready.get(after):
            records.append(record)
            after = Place(*record[:2])

        if records:
            self._ready.clear()
            is_foreign = any(record.tag not in self._own_keys for record in records)
            self._schedule.note_records(time.monotonic(), is_foreign=is_foreign)

        return records

    async def _wait_for_records(self, after: Place) -> None:
        """Return when records after a place are ready, or a poll for them has ended."""
        while after not in self._ready:
            self._changed.clear()
            if self._poll is None:
                has_sessions = self._connected().has_sessions
                pause_s = self._schedule.pause_s(time.monotonic(), has_sessions=has_sessions)
                if self._has_hint:
                    pause_s = min(pause_s, self._schedule.notified_pause_s(time.monotonic()))

                if pause_s > 0 and self._last <= after.position:
                    timer = asyncio.get_running_loop().call_later(pause_s, self._changed.set)
                    await self._changed.wait()
                    timer.cancel()
                    continue

                self._poll = after, asyncio.create_task(self._ask(after, has_sessions))
                self._poll[1].add_done_callback(self._wake)

            place, poll = self._poll
            if not poll.done():
                await self._changed.wait()
                continue

            self._poll = None
            if place == after and not poll.cancelled():
                poll.result()  # raises its error
                return

    async def _ask(self, after: Place, has_sessions: bool) -> None:
        is_long = self._schedule.begin_poll(time.monotonic()) and has_sessions
        self._last = 0
        self._has_hint = False
        last = await self._call(_AWAIT if is_long else _READ, after)
        if last > after.position and after not in self._ready:
            raise PurgedError(f"the records after {after.position} were trimmed")

    def _wake(self, poll: asyncio.Task[None]) -> None:
        if poll.cancelled() or poll.exception():
            # `_ask` has cleared the hint that there may be new records, but has fetched none.
            self._has_hint = True
        self._schedule.end_poll(time.monotonic())
        self._changed.set()

    async def _end_poll(self) -> None:
        poll, self._poll = self._poll, None
        if poll is not None:
            poll[1].cancel()
            await asyncio.wait([poll[1]])

    def hurry(self) -> None:
        """Poll often for a moment, because the node waits for a record of another node."""
        self._schedule.hurry(time.monotonic())
        self._changed.set()

    async def trim(self, position: int) -> None:
        """Delete the records before `position`, in short transactions.

        The record at `position` stays, so that the SQL functions can still check a node's place
        against it. The newest record always stays too.
        """
        sql = """WITH gone AS (DELETE FROM {s}.records WHERE {ok} AND at < least(
            $1, (SELECT min(at) + $2 FROM {s}.records), (SELECT max(at) FROM {s}.records)
        ) RETURNING 1) SELECT FROM gone LIMIT 1"""
        while await self._checked(sql, position, _TRIMMED_ROWS):
            pass

    # Snapshots

    async def write_blob(self, chunks: AsyncIterator[bytes]) -> Any:
        """Store a row for each chunk; return the blob's id, and the number of its chunks."""
        return await self._blobs.write(chunks)

    def read_blob(self, reference: Any) -> AsyncGenerator[bytes]:
        """Yield the chunks of the blob for which `write_blob` has returned `reference`."""
        return self._blobs.read(*reference)

    async def trim_blobs(self, reference: Any) -> None:
        """Delete the blobs whose uploads began before that of the blob `reference`."""
        await self._blobs.trim(reference[0])

    async def read_manifest(self) -> tuple[bytes, int]:
        """Return the manifest and its version."""
        [row] = await self._checked(
            "SELECT manifest, version, {s}.confirm() FROM {s}.log WHERE {ok}"
        )
        return row[0], row[1]

    async def swap_manifest(self, data: bytes, version: int) -> None:
        """Set the manifest, if its present version is `version`."""
        sql = (
            "UPDATE {s}.log SET manifest = $1, version = $2::bigint + 1 WHERE version = $2 AND {ok}"
        )
        await self._checked(sql, data, version)

    # Nodes

    async def announce(self, member: Member) -> None:
        """Write this node's row in the table `members`, and delete rows more than a day old."""
        primary = self._connected()
        stall = primary.stall
        try:
            async with asyncio.timeout(_STALLED_ANNOUNCE_S if stall else None):
                await self._checked(_ANNOUNCE, *member)
        except TimeoutError:
            raise StoreUnavailableError(stall) from None
        primary.stall = ""

    async def members(self) -> Sequence[Member]:
        """Return the nodes that wrote their rows in the last three seconds."""
        return [Member(*row) for row in await self._shared(_MEMBERS)]

    async def describe(self) -> Mapping[str, Any]:
        """Return the primary, its synchronous standbys, and the size of the tables."""
        [(standbys, size_bytes)] = await self._shared(_DESCRIBE)
        return {
            "schema": self._options.schema,
            "leader": self._primary and self._primary.name,
            "synchronous_standbys": standbys,
            "size_bytes": size_bytes,
            **({} if standbys else {"warning": _NO_STANDBY}),
        }


_NO_STANDBY = (
    "there is no synchronous standby, so a failover can lose acknowledged writes, unless the "
    "service replicates its storage; set synchronous_standby_names"
)
_APPEND = "SELECT * FROM {s}.append($1, $2, $3, $4, $5, $6) WHERE {heard}"
_TAIL = "SELECT * FROM {s}.read($1, $2, $3, true) WHERE {heard}"
_READ = "SELECT * FROM {s}.read($1, $2, $3, false) WHERE {heard}"
_AWAIT = (
    _READ
    + """ AND EXISTS (SELECT FROM generate_series(1, 49) AS turn WHERE CASE
    WHEN turn = 49 OR {s}.verify($1, 0, 0) > $2 THEN true
    ELSE pg_sleep(ceil(turn / 16.0) / 1000) IS NULL END)"""
)
"""A poll that first waits on the server, for up to 0.1 s, until there is a new record.

That is well under the time after which a statement counts as stalled. Within one statement, only a
function sees later commits. The loop calls `verify`, because the schemas of all releases have it.
"""
_OWN = "log", "records", "blobs", "blob_ids", "members"
_RELATIONS = """SELECT relname, CASE
    WHEN relpersistence <> 'p' THEN 'is UNLOGGED, so a crash empties it'
    WHEN row_security_active(oid) THEN 'has row security that applies to this role'
    END FROM pg_class WHERE relnamespace = to_regnamespace('{s}')"""
_RISKS = """SELECT * FROM (VALUES
    ('autovacuum', 'the tables grow unless something else vacuums them'),
    ('track_counts', 'autovacuum needs it'),
    ('full_page_writes', 'a power loss corrupts the log unless the storage writes pages atomically')
    ) AS risks (name, risk) WHERE current_setting(name) = 'off'"""
_ANNOUNCE = """
    WITH old AS (DELETE FROM {s}.members WHERE seen < now() - interval '1 day' AND name <> $1)
    INSERT INTO {s}.members SELECT $1, $2, $3, $4, now() WHERE {ok} ON CONFLICT (name) DO UPDATE
    SET address = $2, at = $3, elapsed_ms = $4, seen = now()"""
_MEMBERS = """
    SELECT name, address, at, elapsed_ms + (extract(epoch FROM now() - seen) * 1000)::bigint
    FROM {s}.members WHERE seen > now() - interval '3 s' AND {ok} ORDER BY name"""
_DESCRIBE = """SELECT current_setting('synchronous_standby_names'),
    pg_total_relation_size('{s}.records') + pg_total_relation_size('{s}.blobs')
    WHERE {ok}"""
