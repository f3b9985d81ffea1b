"""etcd's services Lock and Election.

Each caller puts a key under the prefix `name/`, and these keys form a queue. The caller whose key
was created first holds the lock, or leads. Every other caller waits until all older keys are gone.
"""

# ruff: noqa: N802 - the names are those of the calls

from __future__ import annotations

import asyncio
import secrets
from typing import Any

from dengine_sm._rpc import RpcError, Status
from dengine_sm._rpc.etcd import pb
from dengine_sm.errors import RevisionError
from dengine_sm.kv import Compare, Delete, GrantLease, KeyValue, Put, PutAnswer, Range, RangeAnswer
from dengine_sm.kv._state import end_of_prefix
from dengine_sm.server._etcd._kv import check_key, key_value
from dengine_sm.server._etcd._store import Store
from dengine_sm.server._key_value.feed import Watcher
from dengine_sm.server._key_value.requests import check_again

_DEFAULT_TTL_MS = 60_000


class Recipes:
    """Answers the calls of etcd's services Lock and Election."""

    _store: Store

    async def _join(self, name: bytes, lease: int, value: bytes) -> tuple[KeyValue, int]:
        """Put the caller's key into the queue `name`, unless the lease has a key there already.

        Return the key as it was created or found, and the lease, which is new if the caller gave
        none.
        """
        if lease <= 0:
            lease = secrets.randbits(62) + 1
            await self._store.execute(GrantLease(_DEFAULT_TTL_MS, lease))

        key = b"%s/%x" % (name, lease)
        answer = await self._store.transact(
            Put(key, value, lease=lease),
            compares=(Compare(key, "create", "=", 0),),
            failure=(Range(key),),
        )
        match answer.answers[0]:
            case RangeAnswer(entries=(found,)):
                return found, lease
            case PutAnswer(revision):
                return KeyValue(key, value, revision, revision, 1, lease), lease

        raise AssertionError(answer)

    async def _wait_for_turn(self, name: bytes, mine: KeyValue) -> int:
        """Wait until no key in the queue is older than `mine`, and return the store's revision.

        If the wait fails or is cancelled, the key `mine` is deleted.
        """
        woken = asyncio.Event()
        try:
            async with self._store.feed.use(woken.set):
                while True:
                    older = await self._store.first_created(name + b"/", mine.create_revision)
                    if not older.entries:
                        break
                    key = older.entries[0].key
                    since = older.revision + 1
                    await self._wait_changed(key, b"", since, woken, puts=False)

            if (checking := check_again.get()()) is not None:
                await checking

            present = await self._store.node.range(Range(mine.key))
            if not present.entries:
                raise RpcError(Status.UNKNOWN, "mutex: session is expired")
        except BaseException:
            await asyncio.shield(self._store.execute(Delete(mine.key)))
            raise

        return present.revision

    async def _wait_changed(
        self, key: bytes, end: bytes, revision: int, woken: asyncio.Event, *, puts: bool
    ) -> None:
        """Wait until a key in a range is deleted or, with `puts`, is written, from `revision` on.

        This also returns if the history no longer has that revision, so the caller has to check the
        keys again in any case.
        """
        feed = self._store.feed
        watcher = Watcher(key, end, revision, woken.set, puts=puts)
        feed.add(watcher)
        try:
            await feed.wait(watcher, woken)
        except RevisionError:
            pass  # compacted meanwhile: the caller looks again
        finally:
            feed.remove(watcher)

    # Lock

    async def Lock(self, request: Any) -> Any:
        """Join the queue of a lock, and return once the caller holds the lock."""
        mine, _ = await self._join(request.name, request.lease, b"")
        revision = await self._wait_for_turn(request.name, mine)
        return pb.LockResponse(header=self._store.header(revision), key=mine.key)

    async def Unlock(self, request: Any) -> Any:
        """Release a lock."""
        check_key(request)
        answer = await self._store.transact(Delete(request.key))
        return pb.UnlockResponse(header=self._store.header(answer.revision))

    # Election

    async def Campaign(self, request: Any) -> Any:
        """Join an election as a candidate, and return once the caller is the leader."""
        mine, lease = await self._join(request.name, request.lease, request.value)
        leader = pb.LeaderKey(
            name=request.name, key=mine.key, rev=mine.create_revision, lease=lease
        )
        if mine.value != request.value:
            await self._proclaim(leader, request.value)
        revision = await self._wait_for_turn(request.name, mine)
        return pb.CampaignResponse(header=self._store.header(revision), leader=leader)

    async def _proclaim(self, leader: Any, value: bytes) -> int:
        answer = await self._store.transact(
            Put(leader.key, value, lease=leader.lease),
            compares=(Compare(leader.key, "create", "=", leader.rev),),
        )
        if not answer.succeeded:
            raise RpcError(Status.UNKNOWN, "election: not leader")
        return answer.revision

    async def Proclaim(self, request: Any) -> Any:
        """Change the value of the leader's key."""
        _check_leader(request)
        revision = await self._proclaim(request.leader, request.value)
        return pb.ProclaimResponse(header=self._store.header(revision))

    async def Leader(self, request: Any) -> Any:
        """Return the leader's key."""
        oldest = await self._store.first_created(request.name + b"/")
        if not oldest.entries:
            raise RpcError(Status.UNKNOWN, "election: no leader")
        header = self._store.header(oldest.revision)
        return pb.LeaderResponse(header=header, kv=key_value(oldest.entries[0]))

    async def Observe(self, call: Any) -> None:
        """Send the leader's key, and again whenever the leader or its value changes."""
        woken = asyncio.Event()
        async for request in call:
            prefix = request.name + b"/"
            sent_revision = 0
            async with self._store.feed.use(woken.set):
                while True:
                    oldest = await self._store.first_created(prefix)
                    for entry in oldest.entries:
                        if entry.mod_revision != sent_revision:
                            header = self._store.header(oldest.revision)
                            await call.send(pb.LeaderResponse(header=header, kv=key_value(entry)))
                            sent_revision = entry.mod_revision
                    end = end_of_prefix(prefix)
                    since = oldest.revision + 1
                    await self._wait_changed(prefix, end, since, woken, puts=True)

    async def Resign(self, request: Any) -> Any:
        """Delete the leader's key, so that the next candidate leads."""
        _check_leader(request)
        key = request.leader.key
        revision = request.leader.rev
        answer = await self._store.transact(
            Delete(key), compares=(Compare(key, "create", "=", revision),)
        )
        return pb.ResignResponse(header=self._store.header(answer.revision))


def _check_leader(request: Any) -> None:
    if not request.HasField("leader"):
        raise RpcError(Status.UNKNOWN, '"leader" field must be provided')
