"""The key-value commands and their encoding, command set `kv/3`.

A command is one CBOR array in deterministic encoding: its number, then its fields. Fields at the
end that have their defaults are left out. `Node.propose` and `Client.apply` take this encoding
(RFC 8949, core deterministic encoding). The grammar is in CDDL (RFC 8610), where `/` separates
alternatives, `?` marks an optional field, `*` means any number of items, and `;` begins a comment:

    command = change / open-session / in-session / configure / set-users
    change = put / delete / compare-and-swap / transaction / grant-lease / keep-alive
             / revoke-lease / compact
    operation = put / delete / range / transaction

    put              = [1, key: bytes, value: bytes / null,
                        ? ttl_ms: number / null,                      ; default: null
                        ? lease: uint / null,                         ; default: 0
                        ? returns_previous: bool]
    delete           = [2, key: bytes, ? end: bytes, ? returns_previous: bool]
    compare-and-swap = [3, key: bytes, expected: bytes / null, new: bytes / null]
    open-session     = [4]
    in-session       = [5, session: number, sequence: number, change]
    configure        = [6, max_key_bytes: number, max_value_bytes: number, max_sessions: number,
                        history_bytes: number]
    transaction      = [7, ? [* compare], ? [* operation], ? [* operation]]
    range            = [8, key: bytes, ? end: bytes, ? limit: uint, ? revision: uint,
                        ? order: "none" / "ascend" / "descend",
                        ? target: "key" / "version" / "create" / "mod" / "value",
                        ? keys_only: bool, ? count_only: bool,
                        ? min_mod_revision: uint, ? max_mod_revision: uint,
                        ? min_create_revision: uint, ? max_create_revision: uint]
    compare          = [9, key: bytes, target: "value" / "version" / "create" / "mod" / "lease",
                        relation: "=" / "!=" / "<" / ">", ? operand: bytes / uint, ? end: bytes]
    grant-lease      = [10, ttl_ms: number, lease: number]
    keep-alive       = [11, lease: number]
    revoke-lease     = [12, lease: number]
    compact          = [13, revision: uint]
    set-users        = [14, ? revision: uint, ? users: bytes]

    number = 1..9223372036854775807

The other defaults are empty for bytes and arrays, 0 for integers and for `operand`, and false for
booleans. In a `range`, `order` defaults to "none" and `target` to "key".

A range is a `key` with an `end`: empty for that key alone, a zero byte for all keys from `key` on,
or otherwise the exclusive upper bound.

The store has a revision, initially 1. A command that changes keys increments it once, however many
it changes. Each key has the revision that created it, that of its latest change, and a version that
counts its puts.

The result of an applied `put`, `delete`, `compare-and-swap` or `compact` is the store's revision, 8
bytes big-endian. `decode_answer` decodes the result of a transaction or a lease command.

Earlier states stay readable, for `range` with a `revision` and for `Node.events`, back to the
latest `compact`. When the history is larger than `history_bytes`, about half of it is dropped. For
that limit, the size of a change is that of its key and the key's previous row, plus 128 bytes.

A lease expires `ttl_ms` after it was granted or kept alive, by the log's elapsed time, and its keys
are deleted in one revision. A `put` detaches a key from its lease, unless it names the lease again
or its `lease` is `null`. A `put` with `ttl_ms` creates a lease for that key alone, with a negative
id.

`open-session` returns the session's id, 8 bytes big-endian. An `in-session` command is executed
once; a retry returns the same result. Idle sessions expire.

The state stores the latest `set-users` command: the users and permissions of all nodes, in an
internal encoding. A `set-users` command is rejected unless its revision is the stored one plus 1;
the result's value is then the stored command.

A rejected command changes nothing, and the value of its result is one of the reasons in
`_results.py`. It is `session unknown` if the session has expired, and `sequence passed` if the
session has executed a higher sequence. There is no value for a malformed command, for a
`compare-and-swap` that found another value, or if there are `max_sessions` sessions.

`configure` sets the limits for the commands that follow, on every replica. A node sends it when its
`[state_machine.options]` differ from the stored limits.
"""

from __future__ import annotations

import re
import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from types import NoneType
from typing import Any, Literal, TypeAlias, get_args

import attrs

from dengine_sm._base.codec import decode, decode_foreign, encode
from dengine_sm._base.limits import MOST_OPERATIONS

COMMAND_SET = "kv/3"


@attrs.frozen
class Put:
    """Set `key` to `value`."""

    key: bytes
    value: bytes | None
    """None keeps the value that the key has, which must exist."""
    ttl_ms: int | None = None
    """Milliseconds until the key is gone, also while no node runs; None keeps it for ever."""
    lease: int | None = 0
    """The id of the lease at whose end the key is deleted; 0 for no lease. With None, the key must
    exist, and keeps its present lease.
    """
    returns_previous: bool = False
    """Whether, in a transaction, the answer includes the key's previous value and revisions."""


@attrs.frozen
class Delete:
    """Delete a key, or all keys of a range. The command succeeds even if there is no such key.

    Deleting a range is atomic for any number of keys, and so is revoking a lease. A command that
    scans over 4,096 rows is applied in a thread. Meanwhile, reads see the earlier state, but
    linearizable reads in a cluster wait. Lease renewals are answered at once, with the earlier
    revision. Other writes commit, and get their results afterwards.

    A backend on disk needs memory for the keys, and room on the disk for a copy of the values. On
    `file`, reads pause briefly, and the first range read, range delete or snapshot after a start
    sorts all keys. On `rocksdb`, a read of a range with many deleted keys is slow until a
    compaction or `defrag`.
    """

    key: bytes
    end: bytes = b""
    """The end of a range of keys that begins at `key`, as in `Range.end`; empty for one key."""
    returns_previous: bool = False
    """Whether, in a transaction, the answer includes the deleted keys with their values."""


SortTarget: TypeAlias = Literal["key", "version", "create", "mod", "value"]
SortOrder: TypeAlias = Literal["none", "ascend", "descend"]


@attrs.frozen
class Range:
    """Read a key or a range: by `Node.range`, or as an operation of a `Transaction`."""

    key: bytes
    end: bytes = b""
    """The exclusive upper bound of the range. Empty means only `key`, and a single zero byte means
    all keys from `key` on.
    """
    limit: int = 0
    """Most keys to return; 0 for all."""
    revision: int = 0
    """Read as of this revision; 0 for the newest."""
    sort_order: SortOrder = "none"
    sort_target: SortTarget = "key"
    keys_only: bool = False
    count_only: bool = False
    min_mod_revision: int = 0
    max_mod_revision: int = 0
    min_create_revision: int = 0
    max_create_revision: int = 0


Target: TypeAlias = Literal["value", "version", "create", "mod", "lease"]
Relation: TypeAlias = Literal["=", "!=", "<", ">"]


@attrs.frozen
class Compare:
    """A condition of a `Transaction`: compares a key's `target`, such as its value, with `operand`.

    For a range, the condition has to hold for each key. An absent key, or a range without keys,
    fails every comparison of its value, and has 0 as its version, revisions and lease.
    """

    key: bytes
    target: Target
    relation: Relation
    operand: bytes | int = 0
    """Bytes for the target `value`, else a number."""
    end: bytes = b""
    """The end of a range of keys that begins at `key`, as in `Range.end`; empty for one key."""

    def __attrs_post_init__(self) -> None:
        """Refuse to compare bytes with a number."""
        if (self.target == "value") is not isinstance(self.operand, bytes):
            raise TypeError(f"Compare: cannot compare {self.target!r} with {self.operand!r:.80}")


@attrs.frozen
class Transaction:
    """Execute the operations of `success` if all comparisons hold, else those of `failure`.

    All changes get one revision. No key may be put twice, or be both put and deleted. As an
    exception, a `Delete` without an upper bound, whose `end` is a zero byte, may cover a put key.
    """

    compares: tuple[Compare, ...] = ()
    success: tuple[Operation, ...] = ()
    failure: tuple[Operation, ...] = ()


Operation: TypeAlias = Put | Delete | Range | Transaction
# attrs has copied the globals for `__init__` before the alias existed.
Transaction.__init__.__globals__["Operation"] = Operation


@attrs.frozen
class CompareAndSwap:
    """Set `key` to `new` if its value equals `expected`."""

    key: bytes
    expected: bytes | None
    """None: the key must be absent."""
    new: bytes | None
    """None: delete the key."""


@attrs.frozen
class GrantLease:
    """Create a lease. `Put` attaches keys to it, and these keys are deleted when the lease ends."""

    ttl_ms: int
    """Milliseconds of elapsed log time until it expires, unless it is kept alive."""
    lease: int
    """Its id: any that no other lease has, or has had."""


@attrs.frozen
class KeepAlive:
    """Renew a lease, so that its whole time to live begins again."""

    lease: int


@attrs.frozen
class RevokeLease:
    """End a lease, and delete its keys."""

    lease: int


@attrs.frozen
class Compact:
    """Forget the history before a revision."""

    revision: int = 0


Change: TypeAlias = (
    Put | Delete | CompareAndSwap | Transaction | GrantLease | KeepAlive | RevokeLease | Compact
)


@attrs.frozen
class OpenSession:
    """Open a session; the result's value is its id, 8 bytes big-endian.

    Source: Ongaro's dissertation §6.3.
    """


@attrs.frozen
class InSession:
    """Execute `command` once, however often it is sent under one sequence number."""

    session_id: int
    sequence: int
    """Higher for each new command of the session; gaps are allowed."""
    command: Change


@attrs.frozen
class Limits:
    """How much a key-value state accepts. Part of the state, so equal on every replica."""

    max_key_bytes: int = 64 << 10
    max_value_bytes: int = 16 << 20
    max_sessions: int = 65_536
    history_bytes: int = 64 << 20
    """The most bytes of earlier changes that are kept. When the history outgrows this size, its
    older half is dropped.
    """


@attrs.frozen
class Configure:
    """Set the limits for the commands that follow."""

    max_key_bytes: int
    max_value_bytes: int
    max_sessions: int
    history_bytes: int


@attrs.frozen
class SetUsers:
    """Replace all users and roles, unless they have changed since the client read them.

    `dengine_sm.kv._users` encodes them.
    """

    revision: int = 0
    """The `revision` of the latest accepted `SetUsers` command, plus 1.

    With any other number, this command is rejected. The value of its result is then the latest
    accepted `SetUsers` command, encoded.
    """
    users: bytes = b""


Command: TypeAlias = Change | OpenSession | InSession | Configure | SetUsers

_BYTES = (bytes,)
_MAYBE_BYTES = (bytes, NoneType)
_NUMBER = (int,)
_MAYBE_NUMBER = (int, NoneType)
_FLAG = (bool,)
_OPERATIONS = (Put, Delete, Range, Transaction)
_FIELDS: dict[int, tuple[type[Any], tuple[Any, ...]]] = {
    1: (Put, (_BYTES, _MAYBE_BYTES, _MAYBE_NUMBER, _MAYBE_NUMBER, _FLAG)),
    2: (Delete, (_BYTES, _BYTES, _FLAG)),
    3: (CompareAndSwap, (_BYTES, _MAYBE_BYTES, _MAYBE_BYTES)),
    4: (OpenSession, ()),
    5: (InSession, (_NUMBER, _NUMBER, get_args(Change))),
    6: (Configure, (_NUMBER, _NUMBER, _NUMBER, _NUMBER)),
    7: (Transaction, ([Compare], [*_OPERATIONS], [*_OPERATIONS])),
    8: (
        Range,
        (
            *(_BYTES, _BYTES, _NUMBER, _NUMBER, get_args(SortOrder), get_args(SortTarget)),
            *(_FLAG, _FLAG, _NUMBER, _NUMBER, _NUMBER, _NUMBER),
        ),
    ),
    9: (Compare, (_BYTES, get_args(Target), get_args(Relation), (bytes, int), _BYTES)),
    10: (GrantLease, (_NUMBER, _NUMBER)),
    11: (KeepAlive, (_NUMBER,)),
    12: (RevokeLease, (_NUMBER,)),
    13: (Compact, (_NUMBER,)),
    14: (SetUsers, (_NUMBER, _BYTES)),
}
"""For each command number, the command's class and what each of its fields accepts.

A field has a tuple of types, a tuple of allowed strings, or a list of the classes of its items.
"""
_NUMBERS = {command: number for number, (command, _) in _FIELDS.items()}
_DEFAULTS = {
    command: tuple(field.default for field in attrs.fields(command)) for command in _NUMBERS
}
_COMMANDS = get_args(Command)
MOST_LEVELS = 16
"""The greatest depth to which transactions may be nested; a session takes one of the levels.

A logged command that is deeper is rejected, so this number is part of the log's format.
"""
TOO_DEEP = f"transactions are nested too deeply: expected at most {MOST_LEVELS} levels"
TOO_MANY = f"too many operations: expected at most {MOST_OPERATIONS} in a transaction"
_MAY_NEST = re.compile(rb"[\x81-\x84][%c%c]" % (_NUMBERS[Transaction], _NUMBERS[InSession]))
"""Matches the first bytes of an encoded transaction, and of a command in a session."""


def encode_command(command: Command) -> bytes:
    """Encode a command for `Node.propose`.

    Raises:
        TypeError: a field has a type that the command set does not know.
        ValueError: a field has a value that it cannot have, or a transaction exceeds a limit.
    """
    # A put without options is the usual command, and `encode_put` takes a third of the time.
    if (
        type(command) is Put
        and command.ttl_ms is None
        and command.lease == 0
        and not command.returns_previous
        and type(command.key) is bytes
        and type(command.value) is bytes
    ):
        return encode_put(command.key, command.value)

    if type(command) not in _COMMANDS:
        raise TypeError(f"expected a command of {COMMAND_SET}, observed {command!r}")
    array = _to_array(command, 0)
    encoded = encode(array)
    if len(encoded) > MOST_OPERATIONS:
        _check_count(array)
    return encoded


def check_operations(commands: Iterable[bytes]) -> None:
    """Raise ValueError if an encoded transaction has too many operations.

    This is for commands that arrive from clients. `decode_command` has no such limit, because it
    also reads the log.
    """
    for command in commands:
        # Each operation takes a byte or more, so a short command need not be decoded.
        if len(command) > MOST_OPERATIONS and _MAY_NEST.match(command):
            try:
                array = decode_foreign(command)
            except ValueError:
                continue  # the machine rejects it
            _check_count(array)


def _check_count(array: object) -> None:
    """Raise ValueError if a command's CBOR array has too many comparisons and operations."""
    count = -1  # the command itself does not count
    pending = [array]
    while pending:
        part = pending.pop()
        if type(part) is list and part:
            count += type(part[0]) is int and part[0] != _NUMBERS[InSession]
            if count > MOST_OPERATIONS:
                raise ValueError(TOO_MANY)
            pending += part


def encode_put(key: bytes, value: bytes) -> bytes:
    """Encode a put without options, in half the time that cbor2 takes for the whole array."""
    return b"\x83\x01" + encode(key) + encode(value)


def _to_array(command: Any, level: int) -> list[Any]:
    if level > MOST_LEVELS:
        raise ValueError(TOO_DEEP)

    number = _NUMBERS[type(command)]
    array: list[Any] = [number]
    size = 1
    columns = zip(
        attrs.fields(type(command)), _FIELDS[number][1], _DEFAULTS[type(command)], strict=True
    )
    for field, accepted, default in columns:
        value = getattr(command, field.name)
        _check(f"{type(command).__name__}.{field.name}", value, accepted, default)
        if isinstance(accepted, list):
            value = [_to_array(part, level + 1) for part in value]
        elif type(value) in _NUMBERS:
            value = _to_array(value, level + 1)
        array.append(value)
        if getattr(command, field.name) != default:
            size = len(array)

    return array[:size]


def _check(name: str, value: Any, accepted: Any, default: Any) -> None:
    """Raise an error if a field does not accept a value."""
    if isinstance(accepted, list):
        if type(value) is not tuple or not {*map(type, value)} <= {*accepted}:
            expected = " or ".join(cls.__name__ for cls in accepted)
            raise TypeError(f"{name}: expected a tuple of {expected}, observed {value!r:.80}")
    elif accepted and isinstance(accepted[0], str):
        if value not in accepted:
            raise ValueError(f"{name}: expected one of {accepted}, observed {value!r:.80}")
    elif type(value) not in accepted:
        expected = " or ".join(cls.__name__ for cls in accepted)
        raise TypeError(f"{name}: expected {expected}, observed {value!r:.80}")
    elif type(value) is int and not (default != 0) <= value < 1 << 63:
        least = int(default != 0)
        raise ValueError(f"{name}: expected {least} to 2**63 - 1, observed {value}")


def decode_command(data: bytes) -> Command:
    """Decode a command.

    A put that ends with null, as in `kv/1`, is no command. A log of the second 0.1 preview holds
    such puts as rejected entries, which a replay must not apply.

    Raises:
        ValueError: the bytes are no command of `kv/3` in deterministic encoding.
    """
    array = decode(data, is_foreign=True)  # no command has a map, so the log reads as it always has
    try:
        command = _from_array(array, _COMMANDS, 0)
    except (TypeError, ValueError) as exc:
        raise ValueError(f"not a command of {COMMAND_SET}: {array!r:.80}: {exc}") from exc
    return command  # type: ignore[no-any-return]  # `_COMMANDS` has the classes of `Command`


def _from_array(array: Any, classes: Iterable[type], level: int) -> Any:
    """Build a command from its decoded CBOR array; it must be an instance of one of `classes`."""
    if type(array) is not list or not array or type(array[0]) is not int or level > MOST_LEVELS:
        raise ValueError("no array that begins with a number")

    number, *fields = array
    command, accepted = _FIELDS.get(number, (object, ()))
    if command not in classes or len(fields) > len(accepted):
        raise ValueError("an unknown number, or too many fields")

    defaults = _DEFAULTS[command]
    for position, value in enumerate(fields):
        if isinstance(accepted[position], list) and type(value) is list:
            fields[position] = tuple(
                _from_array(part, accepted[position], level + 1) for part in value
            )
        elif type(value) is list:
            fields[position] = _from_array(value, accepted[position], level + 1)
        _check(command.__name__, fields[position], accepted[position], defaults[position])

    if fields and fields[-1] == defaults[len(fields) - 1]:
        raise ValueError("the last field has its default")
    return command(*fields)


NO_USERS = encode_command(SetUsers())
"""The encoded `SetUsers` command that a new state has: no users, at revision 0."""


def follows(command: SetUsers, present: bytes) -> bool:
    """Tell whether the revision of `command` is 1 above that of the stored `SetUsers` command.

    `present` is the stored command, encoded.
    """
    last = decode_command(present)
    return isinstance(last, SetUsers) and command.revision == last.revision + 1


def changes_a_key_twice(transaction: Transaction) -> bool:
    """Tell whether either branch of a transaction puts a key twice, or puts a key that it deletes.

    Some deletions do not count; see `_changes`.
    """
    try:
        _changes(transaction.success)
        _changes(transaction.failure)
    except _KeyIsChangedTwiceError:
        return True
    return False


class _KeyIsChangedTwiceError(Exception):
    pass


def _changes(operations: Iterable[Operation]) -> tuple[set[bytes], list[Delete]]:
    """Return the keys that some operations put, and their deletions, including nested ones.

    Raise `_KeyIsChangedTwiceError` if a key is put twice, or is both put and deleted. A deletion
    without an upper bound does not count. Nor does a deletion in a nested transaction conflict with
    a put in an earlier nested transaction.
    """
    puts: set[bytes] = set()
    deletes = [operation for operation in operations if isinstance(operation, Delete)]
    deleted = _Ranges()
    deleted.add(deletes)

    def add(keys: Iterable[bytes]) -> None:
        for key in keys:
            if key in puts or key in deleted:
                raise _KeyIsChangedTwiceError
            puts.add(key)

    for operation in operations:
        if isinstance(operation, Transaction):
            success, deletes_then = _changes(operation.success)
            failure, deletes_else = _changes(operation.failure)
            add(success)
            add(failure - success)  # both branches may put a key, since only one is executed
            deleted.add(deletes_then + deletes_else)
            deletes += deletes_then + deletes_else

    for operation in operations:
        if isinstance(operation, Put):
            add([operation.key])

    return puts, deletes


class _Ranges:
    """The set of keys that a transaction deletes, and therefore may not put.

    As in etcd, a deletion without an upper bound adds no keys to the set. The set is kept as sorted
    ranges that do not touch, because a transaction can have very many deletions.
    """

    def __init__(self) -> None:
        self._starts: list[bytes] = []
        self._ends: list[bytes] = []

    def add(self, deletes: Iterable[Delete]) -> None:
        for start, end in sorted(
            (delete.key, delete.end or delete.key + b"\0") for delete in deletes
        ):
            if start < end:
                first = bisect_left(self._ends, start)
                stop = bisect_right(self._starts, end)
                joined_start = min([start, *self._starts[first:stop][:1]])
                joined_end = max([end, *self._ends[first:stop][-1:]])
                self._starts[first:stop] = [joined_start]
                self._ends[first:stop] = [joined_end]

    def __contains__(self, key: bytes) -> bool:
        position = bisect_right(self._starts, key)
        return position > 0 and key < self._ends[position - 1]


def is_in_range(key: bytes, start: bytes, end: bytes) -> bool:
    """Tell whether `key` lies in a range. An empty `end` means only the key `start`.

    An `end` of one zero byte means no upper bound. Any other `end` is the exclusive upper bound.
    """
    if not end:
        return key == start
    return start <= key and (end == b"\0" or key < end)


@attrs.define
class PlainPuts:
    """The keys and values of the puts without options among some commands, in the same order."""

    keys: list[Any]
    """The key of each command; None for a command that `_plain_put` does not decode."""
    values: list[bytes]
    longest_key: int
    longest_value: int


_COLUMNS_PAY = 8
"""The least number of commands that `plain_puts` decodes at once; fewer are faster one by one."""


def plain_puts(commands: Sequence[bytes]) -> PlainPuts:
    """Decode the puts without options, which are the most common commands."""
    size = len(commands[0])
    if (
        len(commands) >= _COLUMNS_PAY
        and [*map(len, commands)] == [size] * len(commands)
        and (first := _plain_put(commands[0])) is not None
    ):
        # If all commands have the same size and differ only in their keys and values, then one
        # `struct.unpack` splits them all.
        key_size, value_size = map(len, first)
        key_at = 3 if key_size < 24 else 4
        value_at = size - value_size
        key_end = key_at + key_size
        joined = b"".join(commands)
        if all(
            joined[offset::size] == joined[offset : offset + 1] * len(commands)
            for offset in (*range(key_at), *range(key_end, value_at))
        ):
            layout = f"{key_at}x{key_size}s{value_at - key_end}x{value_size}s"
            fields = [*struct.unpack(layout * len(commands), joined)]
            return PlainPuts(fields[::2], fields[1::2], key_size, value_size)

    keys: list[bytes | None] = []
    values = []
    for command in commands:
        key, value = _plain_put(command) or (None, b"")
        keys.append(key)
        values.append(value)

    longest_key = max(map(len, filter(None, keys)), default=0)
    return PlainPuts(keys, values, longest_key, max(map(len, values)))


def _plain_put(command: bytes) -> tuple[bytes, bytes] | None:
    """Return the key and the value of a put without options; None for any other command.

    This reads the deterministic encoding byte by byte, in a quarter of the time of
    `decode_command`. The result is also None for an unusual put, such as one with a key of 256
    bytes or more. The caller has to decode such a put with `decode_command`.
    """
    if command[:2] != b"\x83\x01":
        return None

    try:
        head = command[2]
        if 0x40 <= head < 0x58:
            key_at = 3
            size = head - 0x40
        elif head == 0x58 and command[3] >= 24:
            key_at = 4
            size = command[3]
        else:
            return None

        key_end = key_at + size
        head = command[key_end]
        if 0x40 <= head < 0x58:
            value_at = key_end + 1
            size = head - 0x40
        elif head == 0x58 and command[key_end + 1] >= 24:
            value_at = key_end + 2
            size = command[key_end + 1]
        elif head == 0x59 and command[key_end + 1]:
            value_at = key_end + 3
            size = command[key_end + 1] << 8 | command[key_end + 2]
        elif head == 0x5A and command[key_end + 1 : key_end + 3] > b"\0\0":
            value_at = key_end + 5
            size = int.from_bytes(command[key_end + 1 : value_at], "big")
        else:
            return None
    except IndexError:
        return None

    if value_at + size != len(command):
        return None
    return command[key_at:key_end], command[value_at:]
