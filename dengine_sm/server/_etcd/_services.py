"""etcd's services. A method has the name of its call, and takes and returns etcd's messages."""

# ruff: noqa: N802 - the names are those of the calls

from __future__ import annotations

import asyncio
import hashlib
import secrets
import zlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import attrs
from google.protobuf.text_format import MessageToString

from dengine_sm import kv
from dengine_sm._adapters.capabilities import Capabilities
from dengine_sm._rpc import Later, RpcError, Status
from dengine_sm._rpc.etcd import pb
from dengine_sm.contract import ApplyResult, ReadConsistency
from dengine_sm.kv import (
    Compact,
    GrantLease,
    KeepAlive,
    LeaseAnswer,
    Range,
    RangeAnswer,
    RevokeLease,
    Transaction,
    decode_answer,
    revision_of,
)
from dengine_sm.kv._commands import encode_put
from dengine_sm.kv._downtime import may_be_note
from dengine_sm.kv._reads import operations_in
from dengine_sm.kv._results import LEASE_NOT_FOUND, TOO_LARGE, Answer
from dengine_sm.node._internal import core_of
from dengine_sm.node._key_value_methods import clear_expired_for
from dengine_sm.node._reads.reads import consistency_for
from dengine_sm.server._etcd._auth import Auth, Logins
from dengine_sm.server._etcd._errors import error, rejection
from dengine_sm.server._etcd._kv import (
    delete_of,
    encode_answer,
    encode_entry,
    encode_range,
    put_of,
    range_chunk,
    range_of,
    range_response,
    streamed_range_of,
    transaction_of,
)
from dengine_sm.server._etcd._large_responses import LongAnswers, repeats_keys, transact_and_read
from dengine_sm.server._etcd._lock_and_election import Recipes
from dengine_sm.server._etcd._snapshot import LONGEST_TTL_S, snapshot
from dengine_sm.server._etcd._store import Store, value_of
from dengine_sm.server._etcd._watch import WatchStream
from dengine_sm.server._key_value.quota import number_of

VERSION = "3.7.0"
"""The version of etcd that this server imitates and reports. Clients choose features by it."""
_SHORT_RANGE_BYTES = 64 << 10
_PAGE_KEYS = 16
"""A range with at least this limit is taken for one page of a client's paginated listing."""
_TRANSACTION_BYTES = 32 << 20
"""A read-only transaction may return this many bytes, even if the configured limits are lower. A
transaction that writes may return as much.
"""
_CHUNK_BYTES = 1 << 20
"""The bytes of keys and values in one message of `RangeStream`."""
_PIECE_BYTES = 256 << 10
"""The bytes of a snapshot in one message of the call `Snapshot`."""
_LEASES_AT_ONCE = 256
"""How many leases a snapshot reads together, so that they share a round trip to a shared log."""
_SHORTEST_TTL_S = 2
_MEMBERS_S = 1.0
"""How long to wait for the shared log's list of nodes, if an earlier list can be used instead."""
_EVENTUAL = ReadConsistency.EVENTUAL


class Etcd(Recipes, Auth):
    """Answers etcd's calls from a node.

    Args:
        store: executes the commands on the node.
        url: where clients reach the node.
        logins: checks passwords.
        max_answer_bytes: answers above this size are built and sent one at a time, to limit the
            memory that they take.
        wait_for_room: returns when the previous answer above `max_answer_bytes` has been sent.
        max_range_bytes: the most bytes of keys and values that one answer may have.
    """

    def __init__(
        self,
        store: Store,
        url: str,
        logins: Logins,
        max_answer_bytes: int,
        wait_for_room: Callable[[], Awaitable[None]],
        max_range_bytes: int,
    ) -> None:
        self._long = LongAnswers(max_answer_bytes, wait_for_room)
        self._max_answer_bytes = max_answer_bytes
        self._max_range_bytes = max(max_range_bytes, max_answer_bytes)
        self._hashing = asyncio.Lock()
        self._logins = logins
        self._store = store
        self._node = store.node
        self._space = store.space
        self._url = url
        self._nodes: Sequence[Mapping[str, Any]] = ()
        """The nodes of the cluster, as the shared log last listed them."""

    # KV

    def Range(self, request: Any) -> Any:
        """Read keys.

        A request for one key without options takes a fast path, which starts no asyncio task.
        """
        key = request.key
        is_eventual = request.serializable
        consistency = consistency_for(is_eventual)
        fields_without_options = 2 if is_eventual else 1  # `key`, and perhaps `serializable`
        if key and len(request.ListFields()) == fields_without_options:
            found = self._node.entry_at_once(key, consistency)
            if found is not None:
                revision, entry = found
                return self._store.encoded_header(revision) + encode_entry(entry)
            if not is_eventual and (barrier := core_of(self._node).reads.next_barrier()):
                return Later(barrier, partial(self._entry_after_barrier, request))
        return self._range(request, consistency)

    def _entry_after_barrier(self, request: Any, barrier: asyncio.Future[None]) -> Any:
        """Answer a linearizable read of one key, after the node has caught up with the shared log.

        `barrier` is the finished future of that wait. This method is a plain callback, because
        starting a task or a thread would take longer than the wait itself.
        """
        barrier.result()
        found = self._node.entry_at_once(request.key, ReadConsistency.EVENTUAL)
        if found is None:
            return self._range(request, ReadConsistency.EVENTUAL)
        return self._store.encoded_header(found[0]) + encode_entry(found[1])

    async def _range(self, request: Any, consistency: ReadConsistency) -> Any:
        wanted = range_of(request)
        await clear_expired_for(core_of(self._node), wanted)

        max_bytes = self._max_range_bytes
        make = self._long.make

        # A read is normally tried with a small limit in bytes first. The response to a paginated
        # listing usually exceeds that limit, so it skips this attempt if it need not wait.
        if wanted.limit >= _PAGE_KEYS and await self._can_begin_long(consistency):
            encode = partial(self._encode_range, wanted, _EVENTUAL)
            if encoded := await make(encode, self._max_answer_bytes):
                return encoded
            make = self._long.make_oversized

        short = await self._node.range(
            wanted, max_bytes=_SHORT_RANGE_BYTES, consistency=consistency
        )
        if short.entries or not short.more:
            return range_response(short, self._store.header(short.revision))

        if encoded := await make(partial(self._encode_range, wanted, consistency), max_bytes):
            return encoded

        advice = "lower the limit" if wanted.limit else "set a limit"
        text = f"the range has more than {max_bytes} bytes: {advice}, or raise max_range_bytes"
        raise RpcError(Status.RESOURCE_EXHAUSTED, text)

    async def _can_begin_long(self, consistency: ReadConsistency) -> bool:
        """Tell whether `LongAnswers.make` would begin a read without waiting for its turn.

        If so, and the read is linearizable, the node has also caught up with the shared log, so the
        caller can read the local state.
        """
        # Wait for the shared log before taking a turn in the queue. Otherwise an unreachable log
        # would also delay the serializable reads that wait in the queue.
        if consistency is not _EVENTUAL and self._long.is_idle:
            await core_of(self._node).reads.barrier()
        return self._long.is_idle

    async def _encode_range(
        self, wanted: kv.Range, consistency: ReadConsistency, max_bytes: int
    ) -> bytes | None:
        """Read and encode a range in one thread; return None if it exceeds `max_bytes`."""
        header = self._store.header(0)

        def read_and_encode(can: Capabilities) -> bytes | None:
            answer = can.range(wanted, max_bytes)
            if answer.more and not answer.entries:
                return None

            header.revision = answer.revision
            response = pb.RangeResponse(header=header, more=answer.more, count=answer.count)
            entries = [*answer.entries]
            del answer  # `encode_range` frees the entries in parts, unless another reference stays
            return encode_range(response, entries)

        return await core_of(self._node).reads.run(consistency, read_and_encode)

    async def RangeStream(self, call: Any) -> None:
        """Send a range of any size in chunks, all as of one revision."""
        request = await anext(call, pb.RangeRequest())
        wanted = streamed_range_of(request)
        consistency = consistency_for(request.serializable)
        count = 0
        more = False
        if wanted.count_only:
            page = await self._node.range(wanted, consistency=consistency)
        else:
            page = await self._node.range_page(wanted, _CHUNK_BYTES, consistency=consistency)

        revision = page.revision
        rest = attrs.evolve(wanted, revision=wanted.revision or revision)
        while True:
            count += page.count
            if not page.more:
                break

            rest = attrs.evolve(rest, key=page.entries[-1].key + b"\0")
            if more := count == wanted.limit:
                # The last message has to count the keys beyond the limit too. They are counted by a
                # read with the limit 1, since `count_only` cannot reuse the count of earlier pages.
                uncounted = Range(rest.key, rest.end, 1, rest.revision, keys_only=True)
                count += (await self._node.range(uncounted, consistency=_EVENTUAL)).count
                break

            await call.send(range_chunk(RangeAnswer(0, 0, False, page.entries)))
            rest = attrs.evolve(rest, limit=wanted.limit and wanted.limit - count)
            page = await self._node.range_page(rest, _CHUNK_BYTES, consistency=_EVENTUAL)

        last = RangeAnswer(revision, count, more, page.entries)
        await call.send(range_chunk(last, self._store.header(revision)))

    def Put(self, request: Any) -> Any:
        """Write a key."""
        key = request.key
        has_options = (
            request.lease or request.prev_kv or request.ignore_value or request.ignore_lease
        )
        if key and not has_options:
            if self._space.is_limited:
                self._space.admit(request.ByteSize())
            command = encode_put(key, request.value)
            return Later(self._store.commands.submit(command), self._answer_put)
        return self._put(put_of(request))

    def _answer_put(self, done: asyncio.Future[ApplyResult]) -> bytes:
        return self._store.encoded_header(revision_of(value_of(done.result())))

    async def _put(self, command: Any) -> Any:
        try:
            (answer,) = (await self._store.transact(command)).answers
        except RpcError as exc:
            # If both the key and the lease are missing, etcd reports the lease for a put, though
            # not for a transaction.
            is_missing = exc.status in (Status.NOT_FOUND, Status.INVALID_ARGUMENT)
            if not (is_missing and command.lease) or await self._node.lease(command.lease):
                raise
            raise rejection(LEASE_NOT_FOUND) from exc
        return self._encode(answer)

    async def DeleteRange(self, request: Any) -> Any:
        """Delete keys."""
        delete = delete_of(request)
        try:
            (answer,) = (await self._store.transact(delete)).answers
        except RpcError as exc:
            return await self._transact_large(exc, Transaction((), (delete,)), is_delete=True)
        return self._encode(answer)

    async def _transact_large(
        self, refusal: RpcError, transaction: Transaction, *, is_delete: bool = False
    ) -> bytes:
        """Retry a transaction that the machine has rejected because its answer was too large.

        The retry is committed in a form that returns no keys. The keys are then read from the
        store's history, where a higher limit applies.

        `refusal` is the error of the first attempt. It is raised again if the size was not its
        cause, or if the retry cannot return the answer either.
        """
        if refusal.message != rejection(TOO_LARGE).message or repeats_keys(transaction):
            raise refusal

        async def encode(max_bytes: int) -> bytes | None:
            answer = await transact_and_read(self._store, transaction, max_bytes)
            if answer is None:
                return None
            return await self._encode_long(answer.answers[0] if is_delete else answer)

        if encoded := await self._long.make_oversized(encode, self._max_range_bytes):
            return encoded

        raise refusal

    def _encode(self, answer: Answer) -> bytes:
        return encode_answer(answer, self._store.header(answer.revision))

    async def _encode_long(self, answer: Answer) -> bytes:
        """Encode a long answer in a thread."""
        return await asyncio.to_thread(encode_answer, answer, self._store.header(answer.revision))

    async def Txn(self, request: Any) -> Any:
        """Execute a transaction. A transaction that only reads bypasses the log."""
        transaction = transaction_of(request)
        if all(isinstance(operation, Range) for operation in operations_in(transaction)):
            operations = [*request.success, *request.failure]
            is_eventual = {operation.request_range.serializable for operation in operations} == {
                True
            }
            with suppress(NotImplementedError):
                return await self._read_transaction(transaction, consistency_for(is_eventual))

        try:
            answer = decode_answer(await self._store.execute(transaction))
        except RpcError as exc:
            return await self._transact_large(exc, transaction)
        return self._encode(answer)

    async def _read_transaction(
        self, transaction: Transaction, consistency: ReadConsistency
    ) -> Any:
        read = partial(self._node.read_transaction, transaction, consistency=consistency)
        if answer := await read(_SHORT_RANGE_BYTES):
            return self._encode(answer)

        async def encode(max_bytes: int) -> bytes | None:
            answer = await read(max_bytes)
            return None if answer is None else await self._encode_long(answer)

        limit_bytes = self._max_answer_bytes if repeats_keys(transaction) else self._max_range_bytes
        if encoded := await self._long.make(encode, max(limit_bytes, _TRANSACTION_BYTES)):
            return encoded

        raise rejection(TOO_LARGE)

    async def Compact(self, request: Any) -> Any:
        """Forget the history before a revision."""
        revision = revision_of(await self._store.execute(Compact(max(0, request.revision))))
        return pb.CompactionResponse(header=self._store.header(revision))

    # Watch

    async def Watch(self, call: Any) -> None:
        """Stream the changes of keys, for as many watches as the client creates on the stream."""
        woken = asyncio.Event()
        async with self._store.feed.use(woken.set):
            await WatchStream(call, self._store, woken).run()

    # Lease

    async def _change_lease(self, command: GrantLease | KeepAlive | RevokeLease) -> LeaseAnswer:
        if not isinstance(command, GrantLease):
            lease = command.lease
            if lease <= 0 or (may_be_note(lease) and await self._node.lease(lease) is None):
                raise rejection(LEASE_NOT_FOUND)

        answer = decode_answer(await self._store.execute(command))
        assert isinstance(answer, LeaseAnswer)
        return answer

    async def LeaseGrant(self, request: Any) -> Any:
        """Create a lease."""
        if request.TTL > LONGEST_TTL_S:
            raise error(Status.OUT_OF_RANGE, "too large lease TTL")
        # The id is random, because a reused id could be mistaken for the lease that had it before.
        lease = request.ID or secrets.randbits(62) + 1
        ttl_ms = max(_SHORTEST_TTL_S, request.TTL) * 1000
        answer = await self._change_lease(GrantLease(ttl_ms, lease))
        header = self._store.header(answer.revision)
        return pb.LeaseGrantResponse(header=header, ID=answer.lease, TTL=answer.ttl_ms // 1000)

    async def LeaseRevoke(self, request: Any) -> Any:
        """End a lease."""
        answer = await self._change_lease(RevokeLease(request.ID))
        return pb.LeaseRevokeResponse(header=self._store.header(answer.revision))

    async def LeaseKeepAlive(self, call: Any) -> None:
        """Renew leases as long as the client asks for it."""
        async for request in call:
            try:
                answer = await self._change_lease(KeepAlive(request.ID))
                header = self._store.header(answer.revision)
                ttl_s = answer.ttl_ms // 1000
            except RpcError as exc:
                if exc.status is not Status.NOT_FOUND:
                    raise
                header = await self._store.header_now()
                ttl_s = 0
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
        """Return all nodes as etcd's members, sorted so that every node lists the same order."""
        scheme, _, address = self._url.partition("://")
        with suppress(TimeoutError):
            async with asyncio.timeout(_MEMBERS_S if self._nodes else None):
                self._nodes = (await self._node.describe_log() or {}).get("nodes", self._nodes)
        names = {node["address"]: node.get("node") for node in self._nodes if node.get("address")}
        names.setdefault(address, self._node.config.node.name)
        return [
            pb.Member(
                ID=number_of(member_address),
                name=names[member_address],
                peerURLs=[url],
                clientURLs=[url],
            )
            for member_address in sorted(names)
            for url in [f"{scheme}://{member_address}"]
        ]

    async def MemberList(self, _: Any) -> Any:
        """List all nodes of the cluster as etcd's members."""
        members = await self._members()
        return pb.MemberListResponse(header=await self._store.local_header(), members=members)

    # Maintenance

    async def Status(self, _: Any) -> Any:
        """Describe this node. Every node takes writes, but all report the same node as leader."""
        leader = (await self._members())[0].ID
        status = self._node.status()
        size = max(1, self._node.state_bytes())  # `etcdctl` divides by it
        header = await self._store.local_header()

        errors = ["etcdserver: no leader"] if status.outage else []
        errors += [
            MessageToString(pb.AlarmMember(memberID=member, alarm=kind), as_one_line=True)
            for member, kind in self._space.alarms()
        ]

        return pb.StatusResponse(
            header=header,
            version=VERSION,
            storageVersion=VERSION,
            dbSize=size,
            dbSizeInUse=size,
            dbSizeQuota=self._space.quota_bytes,
            errors=errors,
            leader=0 if status.outage else leader,
            raftIndex=status.commit_index,
            raftTerm=header.raft_term,
            raftAppliedIndex=status.last_applied.index,
        )

    async def Alarm(self, request: Any) -> Any:
        """List, raise or disarm the alarms of this node. Alarms do not outlast the process."""
        requested = request.memberID, request.alarm
        reported = []
        if request.action == pb.AlarmRequest.GET:
            reported = [alarm for alarm in self._space.alarms() if request.alarm in (0, alarm[1])]
        elif request.action == pb.AlarmRequest.DEACTIVATE:
            reported = [requested] if self._space.deactivate(*requested) else []
        elif request.alarm:
            self._space.activate(*requested)
            reported = [requested]

        alarms = [pb.AlarmMember(memberID=member, alarm=kind) for member, kind in reported]
        return pb.AlarmResponse(header=await self._store.local_header(), alarms=alarms)

    async def Defragment(self, _: Any) -> Any:
        """Give unused disk space back. As in etcd, the response has no header."""
        await self._node.defragment()
        return pb.DefragmentResponse()

    async def Hash(self, _: Any) -> Any:
        """Return a checksum of all keys, which is the same on all nodes."""
        answer = await self.HashKV(pb.HashKVRequest())
        return pb.HashResponse(header=answer.header, hash=answer.hash)

    async def HashKV(self, request: Any) -> Any:
        """Return a checksum of all keys as of a revision."""
        everything = Range(b"\0", b"\0", revision=max(0, request.revision))
        async with self._hashing:
            answer = await self._node.range(everything)
            revision = answer.revision
            entries = [*answer.entries]
            del answer  # `encode_range` frees the entries in parts, unless another reference stays
            data = await asyncio.to_thread(encode_range, pb.RangeResponse(), entries)

        _, compacted = await self._node.revisions()
        return pb.HashKVResponse(
            header=self._store.header(revision),
            hash=zlib.crc32(data, 1),  # start at 1, since 0 would look like no answer
            compact_revision=compacted,
            hash_revision=request.revision or revision,
        )

    async def Snapshot(self, call: Any) -> None:
        """Send the store as a database file of etcd, followed by the file's checksum."""
        async for _ in call:
            applied = self._node.last_applied
            answer = await self._node.range(Range(b"\0", b"\0"))
            leases = await self._leases_for(answer.entries)
            data = await asyncio.to_thread(
                snapshot, answer.entries, leases, answer.revision, applied.index, applied.term
            )

            header = self._store.header(answer.revision)
            pieces = [
                data[start : start + _PIECE_BYTES] for start in range(0, len(data), _PIECE_BYTES)
            ]
            bytes_left = len(data)
            for piece in [*pieces, hashlib.sha256(data).digest()]:
                bytes_left = max(0, bytes_left - len(piece))
                response = pb.SnapshotResponse(
                    header=header, remaining_bytes=bytes_left, blob=piece
                )
                await call.send(response)

    async def _leases_for(self, entries: Sequence[kv.KeyValue]) -> list[kv.Lease]:
        """Read the granted leases, and the private leases of the entries."""

        async def read(lease_id: int) -> kv.Lease:
            # A lease may have ended since the entries were read. Without it, etcd would keep its
            # keys for ever.
            return await self._node.lease(lease_id) or kv.Lease(lease_id, 0, 0, ())

        named = {entry.lease for entry in entries if entry.lease}
        ids = sorted(named.union(await self._node.leases()))

        leases: list[kv.Lease] = []
        for start in range(0, len(ids), _LEASES_AT_ONCE):
            leases += await asyncio.gather(*map(read, ids[start : start + _LEASES_AT_ONCE]))
        return leases
