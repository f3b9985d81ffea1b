"""Uploads and downloads blobs, with one row for each chunk; a step without an answer is repeated.

A row has the blob's id and the chunk's number. A promoted standby that lagged may lack chunks, and
may give a blob's id to another upload. So an upload holds a *claim* until it is complete: an empty
row with the blob's id and a random negative number. An upload writes and deletes only on a server
that has its claim. Readers of every release begin at the number 0, so they never read a claim.

In the statements, `{s}` stands for the log's schema, and `{ok}` for a condition that checks the
server and the log; see `PostgresStore._checked`.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, NamedTuple

from dengine_sm._bundled.logs import UploadWindow
from dengine_sm.errors import DEngineError
from dengine_sm.log.contract import PurgedError
from dengine_sm.log.store import StoreUnavailableError
from dengine_sm.plugin_support import RetryPolicy

_DELETED_ROWS = 64
"""The most rows deleted in one transaction, so that an interrupted deletion keeps its progress."""


class _Claim(NamedTuple):
    id: int
    number: int


class Blobs:
    """The blobs of a store, from its `open` to its `close`.

    Args:
        checked: runs a statement once, and returns its rows.
        timeout_s: for how long each statement of a transfer is repeated.
    """

    def __init__(self, checked: Callable[..., Awaitable[list[Any]]], timeout_s: float) -> None:
        self._checked = checked
        self._retry = RetryPolicy(timeout_s)
        self._failed: set[_Claim] = set()

    def close(self) -> None:
        """Stop repeating statements."""
        self._retry.is_closed = True

    async def _repeated(self, what: str, sql: str, *arguments: object) -> list[Any]:
        attempt = partial(self._checked, sql, *arguments)
        return await self._retry.call(what, attempt, may_be_long=True)

    async def _upload_step(self, sql: str, *arguments: object) -> list[Any]:
        return await self._repeated("upload a snapshot", sql, *arguments)

    async def write(self, chunks: AsyncIterator[bytes]) -> list[int]:
        """Store a blob; return its id, and how many chunks it has."""
        await self._upload_step(_SKIP_USED_IDS)
        await self._delete_failed()

        number = -1 - secrets.randbits(31)
        [(id, server)] = await self._upload_step(_CLAIM, number)
        claim = _Claim(id, number)

        try:
            return [id, await self._fill(claim, server, chunks)]
        except BaseException as exc:
            self._failed.add(claim)
            if isinstance(exc, Exception):  # a cancelled call must not wait for the server
                await self._delete_failed()
            raise

    async def _fill(self, claim: _Claim, first_server: str, chunks: AsyncIterator[bytes]) -> int:
        # One statement takes a window of chunks, so the other connections stay free for commands.
        window = UploadWindow()
        count = 0
        async with aclosing(window.batches(chunks)) as batches:
            async for batch in batches:
                with window.sending(sum(map(len, batch))):
                    await self._upload_step(_insert_of(len(batch)), *claim, count, *batch)
                count += len(batch)

        # Missing chunks are an error only if the server has changed. On the same server, only the
        # trim after a newer snapshot removes chunks, and the log then does not publish this one.
        [(stored, server, _)] = await self._upload_step(_COUNT, *claim)
        if stored != count and server != first_server:
            raise StoreUnavailableError(f"the new primary has only {stored} of {count} chunks")

        await self._upload_step(_RELEASE, *claim)
        return count

    async def _delete_failed(self) -> None:
        """Try once to delete the failed uploads, whose rows may leave no room for a new upload."""
        with suppress(DEngineError):
            for claim in [*self._failed]:
                while await self._checked(_DELETE_CLAIMED, *claim, _DELETED_ROWS):
                    pass
                self._failed.discard(claim)

    async def read(self, id: int, count: int) -> AsyncGenerator[bytes]:
        """Yield the chunks of a blob."""
        for number in range(count):
            if not (rows := await self._repeated("download a snapshot", _SELECT, id, number)):
                raise PurgedError(f"chunk {number} of the snapshot was deleted")
            yield rows[0][0]

    async def trim(self, id: int) -> None:
        """Delete the blobs with a lower id."""
        while await self._checked(_DELETE_OLDER, id, _DELETED_ROWS):
            pass


def _insert_of(count: int) -> str:
    """Return the statement that inserts `count` chunks, which are its arguments from $4 on."""
    rows = (f"({step}, ${4 + step}::bytea)" for step in range(count))
    return _INSERT.replace("{chunks}", ", ".join(rows))


_SKIP_USED_IDS = """SELECT count(nextval('{s}.blob_ids')) FROM generate_series(
    CASE WHEN has_sequence_privilege('{s}.blob_ids', 'USAGE')
        THEN coalesce(pg_sequence_last_value('{s}.blob_ids'), 0) + 1 END,
    (SELECT max(id) FROM {s}.blobs)) WHERE {ok}"""
"""Advances the sequence of blob ids past the ids in use.

Logical replication copies no sequence, so a copied database would give a new blob a low id.
`trim_blobs` would then take the new blob for an old one, and delete it.

The statement calls `nextval` repeatedly. `setval` would need another privilege, and could move the
sequence back in a race.
"""
_CLAIM = """INSERT INTO {s}.blobs SELECT nextval('{s}.blob_ids'), $1, '' WHERE {ok}
    RETURNING id, extract(epoch FROM pg_postmaster_start_time())::text"""
_INSERT = """INSERT INTO {s}.blobs SELECT id, $3::int + step, chunk
    FROM {s}.blobs, (VALUES {chunks}) AS chunks (step, chunk)
    WHERE id = $1 AND number = $2 AND {ok} ON CONFLICT DO NOTHING"""
_COUNT = """SELECT count(*), extract(epoch FROM pg_postmaster_start_time())::text, {s}.confirm()
    FROM {s}.blobs WHERE id = $1 AND number >= 0 AND {ok}
    AND EXISTS (SELECT FROM {s}.blobs WHERE id = $1 AND number = $2)"""
"""Counts an upload's chunks, returns the server's start time, and waits for the standbys.

The inserts alone do not ensure that the standbys have the chunks, because a repeated insert that
finds its chunk already stored does not wait for them.
"""
_RELEASE = "DELETE FROM {s}.blobs WHERE id = $1 AND number = $2 AND {ok}"
_SELECT = "SELECT data FROM {s}.blobs WHERE id = $1 AND number = $2 AND {ok}"
_DELETE_CLAIMED = """DELETE FROM {s}.blobs WHERE id = $1 AND {ok}
    AND number IN (SELECT number FROM {s}.blobs WHERE id = $1 ORDER BY number DESC LIMIT $3)
    AND EXISTS (SELECT FROM {s}.blobs WHERE id = $1 AND number = $2) RETURNING 1"""
"""Deletes some rows of a failed upload; its claim is deleted last."""
_DELETE_OLDER = """DELETE FROM {s}.blobs WHERE {ok} AND (id, number) IN (
    SELECT id, number FROM {s}.blobs WHERE id < $1 ORDER BY id, number LIMIT $2) RETURNING 1"""
"""Deletes some rows of older blobs.

A blob's first chunk is deleted before its others, because the log recognizes a deleted blob by the
absence of that chunk.
"""
