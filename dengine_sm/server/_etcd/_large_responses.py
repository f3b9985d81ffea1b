"""Builds the long responses to etcd's calls one at a time, so that their memory is bounded.

A range, a transaction or a delete with `prev_kv` may return `max_range_bytes` of keys and values, 1
GiB by default, over gRPC and as JSON. A larger response is refused, and nothing is written.
`RangeStream` has no maximum.

The node builds and sends responses above `max_answer_bytes` (20 MiB) one at a time; smaller ones do
not wait for them. One takes two to five times its size in memory, and more if its keys and values
are short. Lower `max_range_bytes` if the store is large for its host. While others wait, the node
disconnects a client that reads nothing for 10 seconds, or less than 4 MiB/s on average.

A transaction whose ranges overlap may return 32 MiB; if it only reads, it may return
`max_answer_bytes` if that is more. Ranges between two writes, the `prev_kv` of puts, and the
`prev_kv` of deletes after a write may have 32 MiB together.

A request that writes and returns more than 32 MiB reads its response from the history after the
commit. If a compaction comes first, it fails with `INTERNAL` and `the request is committed`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from itertools import pairwise
from typing import Any

import attrs

from dengine_sm._rpc import RpcError, Status
from dengine_sm.contract import ReadConsistency
from dengine_sm.errors import RevisionError
from dengine_sm.kv import Delete, DeleteAnswer, Put, Range, Transaction, TransactionAnswer
from dengine_sm.kv._commands import Operation, is_in_range
from dengine_sm.kv._reads import operations_in
from dengine_sm.server._etcd._store import Store

Make = Callable[[int], Awaitable[bytes | None]]
"""A function that takes a limit in bytes, and returns an encoded answer.

It returns None if the answer's keys and values exceed the limit.
"""

_EVENTUAL = ReadConsistency.EVENTUAL

convert_answer: ContextVar[Callable[[bytes], bytes] | None] = ContextVar("convert", default=None)
"""The JSON gateway's function that converts an encoded answer to JSON, or None for gRPC.

`LongAnswers` builds long answers one at a time, to limit their memory. It calls this function
before it begins the next answer, so that conversions run one at a time too.
"""


class LongAnswers:
    """Builds the long responses to etcd's calls one at a time, to limit the memory that they take.

    A response above `usual_bytes` is called oversized. Oversized responses wait in a queue of their
    own, so that they never delay the other responses.

    Args:
        usual_bytes: the size above which a response is oversized.
        wait_for_room: returns when the previous oversized response has been sent.
    """

    def __init__(self, usual_bytes: int, wait_for_room: Callable[[], Awaitable[None]]) -> None:
        self._usual_bytes = usual_bytes
        self._wait_for_room = wait_for_room
        self._usual = asyncio.Lock()
        self._oversized = asyncio.Lock()
        self._making: set[asyncio.Task[Any]] = set()

    @property
    def is_idle(self) -> bool:
        """Whether `make` would begin its first attempt without waiting."""
        return not self._usual.locked()

    async def make(self, make: Make, most_bytes: int) -> bytes | None:
        """Build an encoded response of unknown size by calling `make`, when its turn has come.

        The first attempt is limited to `usual_bytes`. If the response is larger, a second attempt
        waits among the oversized responses. The result is None if the response exceeds `most_bytes`
        too.
        """
        await self._usual.acquire()
        answer = await self._finish(self._usual, make, self._usual_bytes)
        if answer is None and most_bytes > self._usual_bytes:
            return await self.make_oversized(make, most_bytes)
        return answer

    async def make_oversized(self, make: Make, most_bytes: int) -> bytes | None:
        """Build a response above `usual_bytes` by calling `make`; None if it exceeds `most_bytes`.

        This first waits until the previous response of that size has been built and sent.
        """
        await self._oversized.acquire()
        try:
            await self._wait_for_room()
        except BaseException:
            self._oversized.release()
            raise
        return await self._finish(self._oversized, make, most_bytes)

    async def _finish(self, lock: asyncio.Lock, make: Make, most_bytes: int) -> bytes | None:
        """Make an answer, and then release `lock`, which the caller has acquired.

        The work is shielded from cancellation, because its threads would go on using memory after
        the lock was released.
        """

        async def run() -> bytes | None:
            try:
                answer = await make(most_bytes)
                convert = convert_answer.get()
                if answer is None or convert is None:
                    return answer
                return await asyncio.to_thread(convert, answer)
            finally:
                lock.release()

        task = asyncio.create_task(run())
        self._making.add(task)
        task.add_done_callback(self._making.discard)
        return await asyncio.shield(task)


def _reads(branch: tuple[Operation, ...]) -> Iterator[Range]:
    """Yield the ranges whose keys the operations of a transaction's branch may return."""
    for operation in operations_in(Transaction((), branch)):
        if isinstance(operation, Range) and not operation.count_only:
            yield operation
        elif isinstance(operation, Delete) and operation.returns_previous:
            yield Range(operation.key, operation.end)


def repeats_keys(transaction: Transaction) -> bool:
    """Tell whether two reads in one branch of a transaction have overlapping ranges of keys.

    Such a transaction returns some keys several times, so its answer can be larger than all the
    stored data.
    """
    for branch in (transaction.success, transaction.failure):
        nonempty = (read for read in _reads(branch) if is_in_range(read.key, read.key, read.end))
        for first, second in pairwise(sorted(nonempty, key=lambda read: read.key)):
            if is_in_range(second.key, first.key, first.end):
                return True
    return False


async def transact_and_read(
    store: Store, transaction: Transaction, most_bytes: int
) -> TransactionAnswer | None:
    """Execute a transaction that returns more than the result of a log entry can hold.

    The transaction is committed in a form that returns fewer keys; see `_without_reads`. The
    missing keys are then read from the store's history.

    Returns:
        The whole answer. The result is None, and nothing is written, if either branch would return
        more than `most_bytes`, or if no read can be moved out of the transaction.
    """
    logged = _without_reads(transaction)
    if logged == transaction:
        return None

    for branch in (transaction.success, transaction.failure):
        bytes_left = most_bytes
        for wanted in _reads(branch):
            # A revision that cannot be read is an error only if its branch is taken. In that case,
            # the committed transaction reports it.
            with suppress(RevisionError):
                range_answer = await store.node.range(wanted, max_bytes=bytes_left)
                if range_answer.more and not range_answer.entries:
                    return None
                bytes_left -= sum(
                    len(entry.key) + len(entry.value) for entry in range_answer.entries
                )
                del range_answer

    answer = await store.transact(*logged.success, compares=logged.compares, failure=logged.failure)
    try:
        whole: TransactionAnswer = await _with_reads(
            store, transaction, logged, answer, answer.revision
        )
    except RevisionError as exc:
        text = "the request is committed, but the keys that it returns were compacted meanwhile"
        raise RpcError(Status.INTERNAL, text) from exc

    return whole


def _writes(operation: Operation) -> bool:
    inner = operations_in(Transaction((), (operation,)))
    return any(isinstance(nested, Put | Delete) for nested in inner)


def _without_reads(
    transaction: Transaction, writes_before: bool = False, writes_after: bool = False
) -> Transaction:
    """Return a transaction without the reads that the history can answer after the commit.

    Such a range only counts its keys, and such a delete returns no previous values. A range between
    two writes stays as it is, and so does a delete after a write, because the history has no state
    from inside a transaction.

    For a nested transaction, `writes_before` and `writes_after` tell whether the enclosing ones
    write before and after it.
    """

    def branch(operations: tuple[Operation, ...]) -> Iterator[Operation]:
        writes = [*map(_writes, operations)]
        for position, operation in enumerate(operations):
            has_write_before = writes_before or any(writes[:position])
            has_write_after = writes_after or any(writes[position + 1 :])
            match operation:
                case Transaction():
                    yield _without_reads(operation, has_write_before, has_write_after)
                case Range() if not (has_write_before and has_write_after):
                    yield attrs.evolve(operation, count_only=True)
                case Delete() if not has_write_before:
                    yield attrs.evolve(operation, returns_previous=False)
                case _:
                    yield operation

    success = branch(transaction.success)
    failure = branch(transaction.failure)
    return Transaction(transaction.compares, tuple(success), tuple(failure))


async def _with_reads(store: Store, wanted: Any, logged: Any, answer: Any, revision: int) -> Any:
    """Add the keys and values that were left out of a committed operation's answer.

    If an answer is too large for a log entry's result, the operation is committed in a form that
    returns no keys. This function reads those keys afterwards, from the store's history.

    `wanted` is the client's operation, `logged` is the operation that was committed in its place at
    `revision`, and `answer` is the answer to `logged`.
    """
    if wanted == logged:
        return answer

    if isinstance(answer, TransactionAnswer):
        taken = [
            transaction.success if answer.succeeded else transaction.failure
            for transaction in (wanted, logged)
        ]
        inner = zip(taken[0], taken[1], answer.answers, strict=True)
        answers = [await _with_reads(store, *step, revision) for step in inner]
        return attrs.evolve(answer, answers=tuple(answers))

    if isinstance(answer, DeleteAnswer):
        if not answer.deleted:
            return answer
        before = Range(wanted.key, wanted.end, revision=revision - 1)
        range_answer = await store.node.range(before, consistency=_EVENTUAL)
        return attrs.evolve(answer, previous=range_answer.entries)

    at_revision = attrs.evolve(wanted, revision=wanted.revision or answer.revision)
    range_answer = await store.node.range(at_revision, consistency=_EVENTUAL)
    return attrs.evolve(range_answer, revision=answer.revision)
