"""etcd's services. A method has the name of its call, and takes and returns etcd's messages."""

# ruff: noqa: N802 - the names are those of the calls

from __future__ import annotations

import asyncio
import hashlib
import secrets
import zlib
from typing import Any

from dengine_sm.contract import ApplyResult, ReadConsistency
from dengine_sm.etcd.auth import Auth, Logins
from dengine_sm.etcd.errors import error
from dengine_sm.etcd.kv import (
    delete_of,
    delete_response,
    encode_entry,
    encode_range,
    put_of,
    put_response,
    range_of,
    range_response,
    transaction_of,
    transaction_response,
)
from dengine_sm.etcd.messages import pb
from dengine_sm.etcd.recipes import Recipes
from dengine_sm.etcd.snapshot import snapshot
from dengine_sm.etcd.store import Store, number_of, value_of
from dengine_sm.etcd.watch import WatchStream
from dengine_sm.kv import (
    Compact,
    DeleteAnswer,
    GrantLease,
    KeepAlive,
    LeaseAnswer,
    PutAnswer,
    Range,
    RangeAnswer,
    RevokeLease,
    TransactionAnswer,
    decode_answer,
    revision_of,
)
from dengine_sm.kv.commands import encode_put
from dengine_sm.node import Node
from dengine_sm.rpc import Later, RpcError, Status

VERSION = "3.6.6"
"""The etcd whose behaviour ours has; clients choose by it what they use."""
_SHORT_RANGE_BYTES = 64 << 10
_PIECE_BYTES = 256 << 10
"""Of a snapshot, in one message."""
_LONGEST_TTL_S = 9_000_000_000
_SHORTEST_TTL_S = 2


class Etcd(Recipes, Auth):
    """Answers etcd's calls from a node.

    Args:
        node: runs a key-value machine; may stop and start meanwhile.
        logins: checks passwords.
        max_answer_bytes: that a range may have; more is refused.
    """

    def __init__(self, node: Node, logins: Logins, max_answer_bytes: int) -> None:
        self._max_answer_bytes = max_answer_bytes
        self._long_range = asyncio.Lock()
        self._logins = logins
        self._node = node
        self._store = Store(node)
        self.feed = self._store.feed
        """Other services watch keys through it, too."""
        self._url = ""
        self._alarms: list[Any] = []

    def announce(self, address: str, *, is_encrypted: bool) -> None:
        """Set where clients reach this node."""
        self._url = f"http{'s' * is_encrypted}://{address}"
        self._store.member_id = number_of(address)

    # KV

    def Range(self, request: Any) -> Any:
        """Read keys; one key without options at once."""
        key, is_eventual = request.key, request.serializable
        consistency = ReadConsistency.EVENTUAL if is_eventual else ReadConsistency.LINEARIZABLE
        if key and len(request.ListFields()) == 1 + is_eventual:
            found = self._node.entry_at_once(key, consistency)
            if found is not None:
                revision, entry = found
                return self._store.encoded_header(revision) + encode_entry(entry)
        return self._range(request, consistency)

    async def _range(self, request: Any, consistency: ReadConsistency) -> Any:
        wanted = range_of(request)

        async def read(max_bytes: int) -> RangeAnswer | None:
            answer = await self._node.range(wanted, max_bytes=max_bytes, consistency=consistency)
            return None if answer.more and not answer.entries else answer

        answer = await read(_SHORT_RANGE_BYTES)
        if answer is not None:
            return range_response(answer, self._store.header(answer.revision))
        async with self._long_range:  # one at a time takes little memory, and time from others
            answer = await read(self._max_answer_bytes)
            if answer is None:
                text = f"the range has more than {self._max_answer_bytes} bytes: set a limit"
                raise RpcError(Status.RESOURCE_EXHAUSTED, text)
            header = self._store.header(answer.revision)
            response = pb.RangeResponse(header=header, more=answer.more, count=answer.count)
            entries = [*answer.entries]
            del answer  # see `encode_long`
            return await asyncio.to_thread(encode_range, response, entries)

    def Put(self, request: Any) -> Any:
        """Write a key."""
        key = request.key
        has_options = (
            request.lease or request.prev_kv or request.ignore_value or request.ignore_lease
        )
        if key and not has_options:
            return Later(self._node.submit(encode_put(key, request.value)), self._answer_put)
        return self._put(put_of(request))

    def _answer_put(self, done: asyncio.Future[ApplyResult]) -> bytes:
        return self._store.encoded_header(revision_of(value_of(done.result())))

    async def _put(self, command: Any) -> Any:
        try:
            (answer,) = (await self._store.transact(command)).answers
        except RpcError as exc:
            # If key and lease are missing, etcd tells the lease, unlike in a transaction.
            if not command.lease or await self._node.lease(command.lease):
                raise
            raise error("etcdserver: requested lease not found") from exc
        assert isinstance(answer, PutAnswer)
        return put_response(answer, self._store.header(answer.revision))

    async def DeleteRange(self, request: Any) -> Any:
        """Delete keys."""
        (answer,) = (await self._store.transact(delete_of(request))).answers
        assert isinstance(answer, DeleteAnswer)
        return delete_response(answer, self._store.header(answer.revision))

    async def Txn(self, request: Any) -> Any:
        """Execute a transaction."""
        answer = decode_answer(await self._store.execute(transaction_of(request)))
        assert isinstance(answer, TransactionAnswer)
        return transaction_response(answer, self._store.header(answer.revision))

    async def Compact(self, request: Any) -> Any:
        """Forget the history before a revision."""
        revision = revision_of(await self._store.execute(Compact(max(0, request.revision))))
        return pb.CompactionResponse(header=self._store.header(revision))

    # Watch

    async def Watch(self, call: Any) -> None:
        """Tell changes, on as many watches as the client asks for."""
        woken = asyncio.Event()
        async with self._store.feed.use(woken.set):
            await WatchStream(call, self._store, woken).run()

    # Lease

    async def _change_lease(self, command: GrantLease | KeepAlive | RevokeLease) -> LeaseAnswer:
        answer = decode_answer(await self._store.execute(command))
        assert isinstance(answer, LeaseAnswer)
        return answer

    async def LeaseGrant(self, request: Any) -> Any:
        """Create a lease."""
        if request.TTL > _LONGEST_TTL_S:
            raise error("etcdserver: too large lease TTL")
        # By chance: a number that comes again could be taken for the lease that had it before.
        lease = request.ID or secrets.randbits(62) + 1
        ttl_ms = max(_SHORTEST_TTL_S, request.TTL) * 1000
        answer = await self._change_lease(GrantLease(ttl_ms, lease))
        header = self._store.header(answer.revision)
        return pb.LeaseGrantResponse(header=header, ID=answer.lease, TTL=answer.ttl_ms // 1000)

    async def LeaseRevoke(self, request: Any) -> Any:
        """End a lease."""
        if request.ID <= 0:
            raise error("etcdserver: requested lease not found")
        answer = await self._change_lease(RevokeLease(request.ID))
        return pb.LeaseRevokeResponse(header=self._store.header(answer.revision))

    async def LeaseKeepAlive(self, call: Any) -> None:
        """Renew leases as long as the client asks for it."""
        async for request in call:
            try:
                if request.ID <= 0:
                    raise error("etcdserver: requested lease not found")
                answer = await self._change_lease(KeepAlive(request.ID))
                header, ttl_s = self._store.header(answer.revision), answer.ttl_ms // 1000
            except RpcError as exc:
                if exc.status is not Status.NOT_FOUND:
                    raise
                header, ttl_s = await self._store.header_now(), 0
            await call.send(pb.LeaseKeepAliveResponse(header=header, ID=request.ID, TTL=ttl_s))

    async def LeaseTimeToLive(self, request: Any) -> Any:
        """Describe a lease."""
        lease = await self._node.lease(request.ID) if request.ID > 0 else None
        header = await self._store.header_now()
        if lease is None:
            return pb.LeaseTimeToLiveResponse(header=header, ID=request.ID, TTL=-1)
        return pb.LeaseTimeToLiveResponse(
            header=header,
            ID=lease.lease,
            TTL=lease.remaining_ms // 1000,
            grantedTTL=lease.ttl_ms // 1000,
            keys=lease.keys if request.keys else (),
        )

    async def LeaseLeases(self, _: Any) -> Any:
        """List leases."""
        leases = [pb.LeaseStatus(ID=lease) for lease in await self._node.leases()]
        return pb.LeaseLeasesResponse(header=await self._store.header_now(), leases=leases)

    # Cluster

    async def _members(self) -> list[Any]:
        """Return all nodes, with addresses that clients can use, in the same order on each."""
        scheme, _, address = self._url.partition("://")
        nodes = (await self._node.describe_log() or {}).get("nodes", ())
        names = {one["address"]: one.get("node") for one in nodes if one.get("address")}
        names.setdefault(address, self._node.config.node.name)
        return [
            pb.Member(ID=number_of(where), name=names[where], peerURLs=[url], clientURLs=[url])
            for where in sorted(names)
            for url in [f"{scheme}://{where}"]
        ]

    async def MemberList(self, _: Any) -> Any:
        """Name all nodes."""
        members = await self._members()
        return pb.MemberListResponse(header=await self._store.header_now(), members=members)

    # Maintenance

    async def Status(self, _: Any) -> Any:
        """Describe this node. Each node takes writes; all name the same one as the leader."""
        status, counted = self._node.status(), self._node.statistics()
        size = max(1, counted.replay_bytes + counted.snapshot_bytes)  # `etcdctl` divides by it
        leader = (await self._members())[0].ID
        header = await self._store.header_now()
        return pb.StatusResponse(
            header=header,
            version=VERSION,
            storageVersion=VERSION,
            dbSize=size,
            dbSizeInUse=size,
            leader=leader,
            raftIndex=status.commit_index,
            raftTerm=header.raft_term,
            raftAppliedIndex=status.last_applied.index,
        )

    async def Alarm(self, request: Any) -> Any:
        """Keep the alarms that clients raise. They stop nothing here, and end with the process."""
        one = pb.AlarmMember(memberID=request.memberID, alarm=request.alarm)
        alarms = [one]
        if request.action == pb.AlarmRequest.GET:
            alarms = [alarm for alarm in self._alarms if request.alarm in (0, alarm.alarm)]
        elif request.action == pb.AlarmRequest.DEACTIVATE:
            alarms = [alarm for alarm in self._alarms if alarm == one]
            self._alarms = [alarm for alarm in self._alarms if alarm != one]
        elif one not in self._alarms:
            self._alarms.append(one)
        return pb.AlarmResponse(header=await self._store.header_now(), alarms=alarms)

    async def Defragment(self, _: Any) -> Any:
        """Do nothing: engines compact by themselves. etcd sends no header here either."""
        return pb.DefragmentResponse()

    async def Hash(self, _: Any) -> Any:
        """Return a checksum of all keys, which is the same on all nodes."""
        answer = await self.HashKV(pb.HashKVRequest())
        return pb.HashResponse(header=answer.header, hash=answer.hash)

    async def HashKV(self, request: Any) -> Any:
        """Return a checksum of all keys as of a revision."""
        everything = Range(b"\0", b"\0", revision=max(0, request.revision))
        async with self._long_range:
            answer = await self._node.range(everything)
            revision, entries = answer.revision, [*answer.entries]
            del answer  # see `encode_long`
            data = await asyncio.to_thread(encode_range, pb.RangeResponse(), entries)
        _, compacted = await self._node.revisions()
        return pb.HashKVResponse(
            header=self._store.header(revision),
            hash=zlib.crc32(data, 1),  # 0 would look like no answer
            compact_revision=compacted,
            hash_revision=request.revision or revision,
        )

    async def Snapshot(self, call: Any) -> None:
        """Send the store as a database of etcd, and its checksum."""
        async for _ in call:
            applied = self._node.last_applied
            answer = await self._node.range(Range(b"\0", b"\0"))
            leases = [await self._node.lease(lease) for lease in await self._node.leases()]
            known = [lease for lease in leases if lease is not None]
            data = await asyncio.to_thread(
                snapshot, answer.entries, known, answer.revision, applied.index, applied.term
            )
            header = self._store.header(answer.revision)
            pieces = [data[at : at + _PIECE_BYTES] for at in range(0, len(data), _PIECE_BYTES)]
            left = len(data)
            for piece in [*pieces, hashlib.sha256(data).digest()]:
                left = max(0, left - len(piece))
                response = pb.SnapshotResponse(header=header, remaining_bytes=left, blob=piece)
                await call.send(response)
