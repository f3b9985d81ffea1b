"""Judges the records that a command has built, while the stored ones have newer fields.

A built record gets the newer fields of the record that it overwrites, or their defaults. That is
wrong if it is a copy, which Python does not record. So the command fails where a copy is proven
and a value is lost, and raises a warning where a record may be a copy. After a removal, any built
record may be one.

In old code, a copy such as `replace(user)` does not get the fields that newer code has added. The
command fails if it removes the original while the copy keeps one of its strings or large numbers,
or if it overwrites another record with an unchanged copy. An argument that equals a removed record
counts as its copy. In a list, a constructed record overwrites only an equal one; replacing another
that has the newer field fails, also by assigning the container.

For an older caller, the node runs the command to find the overwritten record, rolls back, and runs
it again with the stored value. If the argument overwrites nothing, resetting a stored value to the
default fails. Timers and tasks whose arguments are missing the field count as older callers, and so
does a task's thread that runs in its context, as with `asyncio.to_thread`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple, TypeAlias

from dengine_sm._base.codec import encode
from dengine_sm.application._code_warnings import WarningKind, user_line
from dengine_sm.application._types.shapes import ChoiceShape, RecordShape, Shape

Value: TypeAlias = tuple[str, str, bytes]
"""Class, name and data of a newer field that does not have its default."""
Values: TypeAlias = frozenset[Value]
Trace: TypeAlias = tuple[str, str, Any]
"""Class, field, and a value there that a copy has in common with its original."""

_CACHED_NUMBERS = frozenset(range(-5, 1025))
"""CPython 3.15 has only one object for each of these integers, and for each single character.

Earlier versions stop at 256, but use the same range, so that all nodes refuse the same commands.
"""


class NewerDataError(TypeError):
    """Older code has met a value that it cannot read, or could not keep."""


def lost(cls: str, key: str, reason: str) -> NewerDataError:
    """Return the error for a command that would lose the value of a newer field."""
    text = f"this code or its caller lacks the field {cls}.{key}, and would lose its value"
    return NewerDataError(f"{text}: the command {reason}")


def newer_values(shape: RecordShape, data: dict[str, Any]) -> Values:
    """Return the unknown fields of a record that do not have their defaults."""
    return frozenset(
        (shape.name, key, encode(data[key]))
        for key in shape.unknown
        if key in data and data[key] != shape.fills.get(key, data)
    )


def known_in(shape: Shape, data: Any) -> Any:
    """Return the known parts of some data, for comparing it without its unknown fields."""
    unknown = shape.unknown if isinstance(shape, RecordShape) else ()
    parts = [
        (at, known_in(one, inner)) for at, one, inner in shape.children(data) if at not in unknown
    ]
    if shape.kind in ("set of any", "frozenset of any"):
        return sorted(parts, key=repr)
    return parts if parts or isinstance(shape, RecordShape) else data


def content_of(shape: RecordShape, data: Any) -> Trace:
    """Return what the records have in common whose known fields are all equal."""
    return shape.name, "", repr(known_in(shape, data))


def only_equal(content: Trace) -> Trace:
    """Mark the content of an argument that equals a record, but has none of its objects."""
    return content[0], "=", content[2]


def exact_traces(shape: RecordShape, data: Any) -> list[Trace]:
    """Return those traces of a record that an unrelated one is unlikely to have."""
    ids = [(shape.name, *one) for one in _scalars(shape, data) if type(one[1]) is int]
    return [*ids, content_of(shape, data)]


def _fields(shape: RecordShape, data: Any) -> Iterator[Trace]:
    """Yield the values of the known fields that tell records apart."""
    for key, part, inner in shape.children(data):
        if key not in shape.unknown and any(_scalars(part, inner)):
            yield shape.name, key or "", repr(known_in(part, inner))


def _records_in(shape: Shape, data: Any) -> Iterator[tuple[RecordShape, Any]]:
    if isinstance(shape, RecordShape) and data is not None:
        yield shape, data
    for _, part, inner in shape.children(data):
        yield from _records_in(part, inner)


def _values_in(shape: Shape, data: Any) -> Counter[Value]:
    return Counter(value for one in _records_in(shape, data) for value in newer_values(*one))


def _scalars(shape: Shape, data: Any, field: str = "") -> Iterator[tuple[str, int | str]]:
    """Yield the scalars that tell records apart, each with its field: an id, or else the value.

    Each read makes new objects for strings and large numbers, and even a deep copy shares these.
    """
    is_long = isinstance(data, str | bytes) and len(data) > 1
    is_large = isinstance(data, int | float) and data not in _CACHED_NUMBERS
    parts = shape.children(data)
    if (is_long or is_large) and shape.value_kind in ("str", "bytes", "int", "float"):
        yield field, id(data)
    elif data and data is not True and not (parts or isinstance(shape, ChoiceShape)):
        yield field, repr(data)
    fills = shape.fills if isinstance(shape, RecordShape) else {}
    for at, part, inner in parts:
        if inner != fills.get(at or ""):
            yield from _scalars(part, inner, field or at or "")


class _Read(NamedTuple):
    """A record that the command has read. Holding its data keeps the ids from being reused."""

    content: Trace
    values: Values
    data: Any


class Copies:
    """What one command has read and built, and the newer values that are at stake."""

    def __init__(self) -> None:
        self.unindexed: list[tuple[RecordShape, dict[str, Any], bool]] = []
        """The data that was decoded (True) or encoded (False) since the last `_find`, in order."""
        self.pending_warnings: dict[tuple[WarningKind, str], str] = {}
        """Those to raise if the command succeeds, each with its field; and the user's line."""
        self.error: NewerDataError | None = None
        """Fails the command when it ends, unless it has to run again."""
        self.lines: dict[str, str] = {}
        """For each class, where the command has first stored a record that it has not read."""
        self.received = Counter[Value]()
        """The newer values in the arguments of a timer or task that it has not passed on."""
        self.put_back: dict[int, tuple[list[Trace], dict[str, Any]]] = {}
        """The traces and the data of the caller's records of the past that are not stored yet."""
        self._stored: list[tuple[RecordShape, Any]] = []
        """The built records that were stored while there were any of those."""
        self._read: dict[tuple[Any, ...], _Read] = {}
        """By class and the ids of the scalars."""
        self._traced: dict[Trace, set[Values]] = {}
        """The newer values of the records read."""
        self._built: dict[Trace, tuple[_Read | None, set[Trace]]] = {}
        """By content, the original and the traces of the record that was encoded last."""
        self._inserted: set[bytes] = set()
        self._inserted_traces: set[Trace] = set()
        self._untraced: set[str] = set()
        """The classes of the stored records whose originals are not known, if they have any."""
        self._arguments: set[Trace] = set()
        """The contents and values of the caller's inserted records, which may be copies of any."""
        self._resent: set[Value] = set()
        """The newer values of the removed records that are similar to one of those."""
        self._at_stake: dict[Value, str] = {}
        """The values that must not vanish from the state, each with what the command has done."""

    def _find(self, shape: RecordShape, new: Any) -> tuple[_Read | None, set[Trace]]:
        """Return a built record's original, whose every id it has, or None; and its traces."""
        for one, data, is_read in self.unindexed:
            content, scalars = content_of(one, data), [*_scalars(one, data)]
            ids = one.name, *(scalar for _, scalar in scalars if type(scalar) is int)
            traces = {content, *((one.name, *scalar) for scalar in scalars)}
            if is_read:
                self._read[ids] = read = _Read(content, _unknown_values(one, data), data)
                for trace in traces:
                    self._traced.setdefault(trace, set()).add(read.values)
            else:
                self._built[content] = self._read.get(ids) if ids[1:] else None, traces
        self.unindexed.clear()
        return self._built.get(content := content_of(shape, new), (None, {content}))

    def note_warning(self, kind: WarningKind, cls: str, key: str, line: str | None = None) -> None:
        """Note a warning about a field."""
        if (found := (kind, f"{cls}.{key}")) not in self.pending_warnings:
            self.pending_warnings[found] = user_line() if line is None else line

    def note_stored(self, cls: str) -> None:
        """Note that the command stores a record other than in a place for its origin."""
        if cls not in self.lines:
            self.lines[cls] = user_line()

    def was_inserted(self, data: Any) -> bool:
        """Tell whether a record is of this command, which stores it again after each change."""
        return encode(data) in self._inserted

    def insert(self, shape: RecordShape, new: Any, *, is_argument: bool = False) -> None:
        """Note a built record that overwrites none."""
        self._inserted.add(encode(new))
        self._stored += [(shape, new)] * bool(self.put_back)
        self._untraced.add(shape.name)
        if is_argument:
            self._arguments |= {content_of(shape, new), *_fields(shape, new)}
        self._inserted_traces |= self._find(shape, new)[1]

    def overwrite(self, shape: RecordShape, new: Any, old: Any, *, has_read_old: bool) -> None:
        """Note a built record that has got the unknown fields of the one that it overwrites."""
        self._stored += [(shape, new)] * bool(self.put_back)
        for value in newer_values(shape, old) - newer_values(shape, new):
            # The class has this field, and only the caller does not.
            if has_read_old and new.get(value[1]) != shape.fills.get(value[1]):
                self.note_warning(WarningKind.MAY_BE_DEFAULT, *value[:2])
            else:
                self._at_stake[value] = "overwrites it with a value that the caller has not sent"
        now, was = dict(known_in(shape, new)), dict(known_in(shape, old))
        changed = {key for key in now.keys() | was.keys() if now.get(key) != was.get(key)}
        if not changed:
            return
        own, (original, traces) = _unknown_values(shape, new), self._find(shape, new)
        if original is not None:
            self._note_copy(original.values - own)
            if original.values != own:
                cls, key, _ = min(original.values ^ own)
                self.note_warning(WarningKind.MAY_BE_COPY, cls, key)
                if original.content == content_of(shape, new):
                    self.error = lost(cls, key, f"overwrites a {cls} with a copy of another")
            return
        self._untraced.add(shape.name)
        # A value that the overwritten record has too says nothing about another one.
        for trace in traces:
            for values in self._traced.get(trace, ()) if trace[1] in {"", *changed} else ():
                if values != own:
                    self.note_warning(WarningKind.MAY_BE_COPY, *min(values ^ own)[:2])
                    self._note_copy(values - own if type(trace[2]) is int else frozenset())
                    break

    def overwrite_item(self, shape: Shape, old: Any) -> None:
        """Note that an item is overwritten by a record which cannot get its newer fields."""
        reason = "replaces a list item, or an assigned container's row, with a new or copied one"
        self._at_stake |= dict.fromkeys(_values_in(shape, old), reason)

    def _note_copy(self, missing: Values) -> None:
        for value in missing:
            self._at_stake[value] = f"removes such a {value[0]}, and stores a copy of it"

    def require_kept(self, rows: Iterable[tuple[Shape, Any, Any]], *, can_wait: bool) -> None:
        """Raise `NewerDataError` if the command has lost a value; note a warning if it may have.

        Args:
            rows: the shape, and the data before and after, of each row that may have changed.
            can_wait: the fields are about to be dropped, so a refusal only delays the command.
        """
        balance, displaced = self.received.copy(), set[Value]()
        for shape, old, new in rows if self.lines else ():
            was, now = _values_in(shape, old), _values_in(shape, new)
            balance.update(was)
            balance.subtract(now)
            if self.was_inserted(new):  # the original may have moved, and a copy taken its key
                displaced.update(was - now)
            if self._arguments and was:
                self._note_resent(shape, old, new)
        removed, similar = {*+balance}, set[Value]()
        for trace in self._inserted_traces:
            for values in self._traced.get(trace, ()):
                similar |= values
                if type(trace[2]) is int:  # the very object, so it is taken from that record
                    self._note_copy(values)
        for value in sorted(removed | displaced):
            if value in self._at_stake:
                raise lost(*value[:2], self._at_stake[value])
            if can_wait and value in removed and value[0] in self.lines:
                raise lost(*value[:2], f"removes such a {value[0]}, and stores another")
        if self.error:
            raise self.error
        for value in sorted(removed | displaced):
            if value in similar or value in self._resent:
                kind = WarningKind.MAY_BE_COPY if value in similar else WarningKind.MAY_BE_RESENT
                self.note_warning(kind, *value[:2], self.lines.get(value[0], ""))
        self._note_copies_of_past()
        self._note_moved(balance)

    def _note_copies_of_past(self) -> None:
        """Warn of each record that is stored in place of a similar one of the past."""
        originals = {trace: data for traces, data in self.put_back.values() for trace in traces}
        for shape, new in self._stored:
            equal = only_equal(content_of(shape, new))
            for trace in originals.keys() & {equal, *self._find(shape, new)[1]}:
                kind = WarningKind.EQUALS_PAST if trace == equal else WarningKind.MAY_BE_COPY
                for cls, key, _ in newer_values(shape, originals[trace]) - newer_values(shape, new):
                    self.note_warning(kind, cls, key, self.lines.get(cls, ""))

    def _note_moved(self, balance: Counter[Value]) -> None:
        """Warn of each field that has fewer values: a copy may differ in every known field."""
        fewer = Counter[tuple[str, str]]()
        for value, count in balance.items():
            fewer[value[:2]] += count
        warned = {field for _, field in self.pending_warnings}
        for cls, key in sorted(+fewer):
            if cls in self._untraced and f"{cls}.{key}" not in warned:
                self.note_warning(WarningKind.MAY_BE_MOVED, cls, key, self.lines[cls])

    def _note_resent(self, shape: Shape, old: Any, new: Any) -> None:
        """Put at stake the records that have left a row, and that the caller has sent again."""
        left = {content_of(*one) for one in _records_in(shape, new)}
        for one in _records_in(shape, old):
            if (content := content_of(*one)) in left:
                continue
            if content in self._arguments:
                reason = f"removes such a {content[0]}, and stores the caller's copy of it"
                self._at_stake |= dict.fromkeys(newer_values(*one), reason)
            elif not self._arguments.isdisjoint(_fields(*one)):
                self._resent |= newer_values(*one)


def _unknown_values(shape: RecordShape, data: Any) -> Values:
    """Return the `newer_values` that a copy does not get, because its class lacks them."""
    return frozenset(one for one in newer_values(shape, data) if one[1] not in shape.fields)
