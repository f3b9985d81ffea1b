"""Converts etcd's requests to key-value commands, and the machine's answers to etcd's messages."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from dengine_sm._base.limits import MOST_OPERATIONS
from dengine_sm._rpc import RpcError, Status
from dengine_sm._rpc.api import encode_long, field_head
from dengine_sm._rpc.etcd import pb
from dengine_sm.kv import (
    Compare,
    Delete,
    DeleteAnswer,
    KeyValue,
    Put,
    PutAnswer,
    Range,
    RangeAnswer,
    Transaction,
    TransactionAnswer,
)
from dengine_sm.kv._commands import MOST_LEVELS, TOO_DEEP, TOO_MANY, Operation
from dengine_sm.kv._results import KEY_NOT_FOUND, LEASE_NOT_FOUND, Answer
from dengine_sm.server._etcd._errors import error, rejection

_MOST_IN_A_LIST = 128
"""The maximum length of a transaction's list of comparisons, and of each of its branches."""
_ORDERS = ("none", "ascend", "descend")
_SORT_TARGETS = ("key", "version", "create", "mod", "value")
_RELATIONS = ("=", ">", "<", "!=")
_TARGETS = ("version", "create", "mod", "value", "lease")
_OPERANDS = ("version", "create_revision", "mod_revision", "value", "lease")
_PART_KEYS = 256
_RESPONSE_FIELDS = {RangeAnswer: 1, PutAnswer: 2, DeleteAnswer: 3, TransactionAnswer: 4}
"""The number of the field of etcd's `ResponseOp` that holds each kind of answer."""


# Requests


def check_key(request: Any) -> None:
    """Refuse a request without a key."""
    if not request.key:
        raise error(Status.INVALID_ARGUMENT, "key is not provided")


def _chosen(choices: tuple[str, ...], number: int, what: str) -> Any:
    """Return the choice that a protobuf enum's number stands for; refuse an unknown number."""
    if 0 <= number < len(choices):
        return choices[number]
    raise error(Status.INVALID_ARGUMENT, f"invalid {what}")


def range_of(request: Any) -> Range:
    """Convert etcd's `RangeRequest` to the key-value machine's `Range`."""
    check_key(request)
    return Range(
        request.key,
        request.range_end,
        max(0, request.limit),
        max(0, request.revision),
        _chosen(_ORDERS, request.sort_order, "sort option"),
        _chosen(_SORT_TARGETS, request.sort_target, "sort option"),
        request.keys_only,
        request.count_only,
        max(0, request.min_mod_revision),
        max(0, request.max_mod_revision),
        max(0, request.min_create_revision),
        max(0, request.max_create_revision),
    )


def streamed_range_of(request: Any) -> Range:
    """Convert a `RangeStream` request to a `Range`; as etcd does, refuse sorting and filters."""
    key_range = range_of(request)
    if key_range.sort_order != "none" and (key_range.sort_order, key_range.sort_target) != (
        "ascend",
        "key",
    ):
        raise RpcError(Status.UNIMPLEMENTED, "RangeStream does not support custom sort orders")
    has_mod_filter = key_range.min_mod_revision or key_range.max_mod_revision
    if has_mod_filter or key_range.min_create_revision or key_range.max_create_revision:
        raise RpcError(Status.UNIMPLEMENTED, "RangeStream does not support revision filters")
    return key_range


def put_of(request: Any) -> Put:
    """Convert etcd's `PutRequest` to the key-value machine's `Put`."""
    check_key(request)
    if request.ignore_value and request.value:
        raise error(Status.INVALID_ARGUMENT, "value is provided")
    if request.ignore_lease and request.lease:
        raise error(Status.INVALID_ARGUMENT, "lease is provided")
    if request.lease < 0:
        raise rejection(LEASE_NOT_FOUND)
    return Put(
        request.key,
        None if request.ignore_value else request.value,
        lease=None if request.ignore_lease else request.lease,
        returns_previous=request.prev_kv,
    )


def delete_of(request: Any) -> Delete:
    """Convert etcd's `DeleteRangeRequest` to the key-value machine's `Delete`."""
    check_key(request)
    return Delete(request.key, request.range_end, request.prev_kv)


def transaction_of(request: Any) -> Transaction:
    """Convert etcd's `TxnRequest` to the key-value machine's `Transaction`."""
    _check_size(request)
    return _transaction_of(request)


def _check_size(request: Any) -> None:
    """Refuse a transaction that has too many levels or operations, before it is converted."""
    count = 0
    pending = [(request, 1)]
    while pending:
        transaction, level = pending.pop()
        lengths = len(transaction.compare), len(transaction.success), len(transaction.failure)
        count += sum(lengths)
        if max(lengths) > _MOST_IN_A_LIST:
            raise error(Status.INVALID_ARGUMENT, "too many operations in txn request")
        if count > MOST_OPERATIONS:
            raise error(Status.INVALID_ARGUMENT, TOO_MANY)
        if level > MOST_LEVELS and any(lengths):
            raise error(Status.INVALID_ARGUMENT, TOO_DEEP)

        for operation in (*transaction.success, *transaction.failure):
            if operation.HasField("request_txn"):
                pending.append((operation.request_txn, level + 1))


def _transaction_of(request: Any) -> Transaction:
    return Transaction(
        tuple(map(_compare_of, request.compare)),
        tuple(map(_operation_of, request.success)),
        tuple(map(_operation_of, request.failure)),
    )


def _compare_of(compare: Any) -> Compare:
    check_key(compare)
    return Compare(
        compare.key,
        _chosen(_TARGETS, compare.target, "comparison"),
        _chosen(_RELATIONS, compare.result, "comparison"),
        getattr(compare, _OPERANDS[compare.target]),
        compare.range_end,
    )


def _operation_of(operation: Any) -> Operation:
    match operation.WhichOneof("request"):
        case "request_range":
            return range_of(operation.request_range)
        case "request_put":
            return put_of(operation.request_put)
        case "request_delete_range":
            return delete_of(operation.request_delete_range)
        case "request_txn":
            return _transaction_of(operation.request_txn)
    raise rejection(KEY_NOT_FOUND)


# Answers


def key_value(one: KeyValue | None) -> Any:
    """Convert a `KeyValue` to etcd's message of that name; return None for None."""
    return None if one is None else _fill(pb.KeyValue(), one)


def _fill(message: Any, one: KeyValue) -> Any:
    message.key = one.key
    message.value = one.value
    message.create_revision = one.create_revision
    message.mod_revision = one.mod_revision
    message.version = one.version
    # A negative lease id is internal, and only implements one key's own time to live.
    if one.lease > 0:
        message.lease = one.lease
    return message


def encode_entry(one: KeyValue | None) -> bytes:
    """Return the `RangeResponse` for one key, encoded and without a header; None is no key."""
    if one is None:
        return b""
    response = pb.RangeResponse(count=1)
    _fill(response.kvs.add(), one)
    encoded: bytes = response.SerializeToString()
    return encoded


def _key_values(entries: Iterable[KeyValue]) -> list[Any]:
    return [key_value(entry) for entry in entries]


def range_chunk(answer: RangeAnswer, header: Any = None) -> Any:
    """Convert a `RangeAnswer` to one message of etcd's call `RangeStream`."""
    return pb.RangeStreamResponse(range_response=range_response(answer, header))


def range_response(answer: RangeAnswer, header: Any = None) -> Any:
    """Convert a `RangeAnswer` to etcd's `RangeResponse`."""
    return pb.RangeResponse(
        header=header, kvs=_key_values(answer.entries), more=answer.more, count=answer.count
    )


def encode_range(response: Any, entries: list[KeyValue]) -> bytes:
    """Encode a `RangeResponse` together with `entries`; the list is empty afterwards."""
    return encode_long(response, entries, lambda part: pb.RangeResponse(kvs=_key_values(part)))


def encode_answer(answer: Answer, header: Any) -> bytes:
    """Encode the key-value machine's answer as etcd's response.

    The headers of responses inside a transaction have at most a revision.
    """
    return b"".join(_parts(answer, header))


def _parts(answer: Answer, header: Any) -> list[bytes]:
    """Encode an answer as a list of byte strings, which the caller has to join.

    If nested answers were joined at once, a long one would be copied at each level of nesting.
    """
    match answer:
        case RangeAnswer():
            rest = pb.RangeResponse(header=header, more=answer.more, count=answer.count)
            parts = [
                pb.RangeResponse(kvs=messages).SerializeToString()
                for messages in _cut(answer.entries)
            ]
        case DeleteAnswer():
            rest = pb.DeleteRangeResponse(header=header, deleted=answer.deleted)
            parts = [
                pb.DeleteRangeResponse(prev_kvs=messages).SerializeToString()
                for messages in _cut(answer.previous)
            ]
        case TransactionAnswer():
            rest = pb.TxnResponse(header=header, succeeded=answer.succeeded)
            parts = []
            for nested in answer.answers:
                revision = 0 if isinstance(nested, TransactionAnswer) else nested.revision
                inner = _parts(nested, pb.ResponseHeader(revision=revision))
                parts += _as_field(3, _as_field(_RESPONSE_FIELDS[type(nested)], inner))
        case _:
            assert isinstance(answer, PutAnswer)
            rest = pb.PutResponse(header=header, prev_kv=key_value(answer.previous))
            parts = []

    return [rest.SerializeToString(), *parts]


def _cut(entries: Sequence[KeyValue]) -> Iterator[list[Any]]:
    return (
        _key_values(entries[start : start + _PART_KEYS])
        for start in range(0, len(entries), _PART_KEYS)
    )


def _as_field(number: int, parts: list[bytes]) -> list[bytes]:
    """Turn an encoded message into the protobuf field `number`, by prefixing its tag and length."""
    return [field_head(number, sum(map(len, parts))), *parts]
