"""Detects when old code copies a record, and so loses the values of its newer fields.

A *newer field* is a stored field that the running code, or its caller, does not know. A *newer
value* is a value of such a field other than its default. A *built* record is one that the command
has constructed or received, and not read from the state.

A built record gets the newer fields of the record that it overwrites, or their defaults. That is
wrong if the built record is a copy of another, but Python does not record copies. So the command
fails where a copy is proven and a value is lost, and gets a warning where a record may be a copy.
After the command has removed a record, any built record may be a copy of it.

In old code, a copy such as `replace(user)` does not get the fields that newer code has added. The
command fails in these cases, if a newer value is lost:

- It removes the original, and stores a copy that shares a string or a large number with the
  original. An argument that equals a removed record also counts as a copy of that record.
- It overwrites another record with an unchanged copy. Here it is enough that the newer values of
  the original and of the overwritten record differ.
- It replaces a list item with a built record that is not equal to the item. In a list, a built
  record gets the newer fields only of an equal item. Assigning a whole container counts too.

An *older caller* is a caller whose code lacks a field that the node's code has. For such a caller,
the node runs the command to find the record that the argument overwrites. It then rolls back, and
runs the command again with that record's value of the field in the argument. If the argument
overwrites nothing, resetting a stored value to the default fails. Timers and tasks whose arguments
are missing the field count as older callers. So does a thread that runs in such a task's context,
as with `asyncio.to_thread`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple, TypeAlias

from dengine_sm._base.codec import encode
from dengine_sm.application._code_warnings import WarningKind, user_line
from dengine_sm.application._types.shapes import ChoiceShape, RecordShape, Shape

Value: TypeAlias = tuple[str, str, bytes]
"""A value other than the default in a field that only newer code knows. It consists of the record's
class name, the field's name, and the encoded value.
"""
Values: TypeAlias = frozenset[Value]
Trace: TypeAlias = tuple[str, str, Any]
"""A feature that a copy of a record shares with its original, and by which the copy is recognised.

It is `(class name, field name, value)`, where the value is the `id` or the `repr` of something in
that field. An empty field name stands for the whole record. The value is then the `repr` of all
fields that this code knows, and the trace is called the record's *content*.
"""

_CACHED_NUMBERS = frozenset(range(-5, 1025))
"""The integers for which CPython 3.15 has only one object, so that sharing one proves no copy.

Single characters are shared in the same way. Earlier versions of CPython share integers only up to
256, but this range is used on them too, so that all nodes refuse the same commands.
"""


class NewerDataError(TypeError):
    """Older code has met a value that it cannot read, or that it would lose."""


def lost(cls: str, key: str, reason: str) -> NewerDataError:
    """Return the error for a command that would lose a value in a field that it does not know."""
    text = f"this code or its caller lacks the field {cls}.{key}, and would lose its value"
    return NewerDataError(f"{text}: the command {reason}")


def newer_values(shape: RecordShape, data: dict[str, Any]) -> Values:
    """Return a record's values in the fields that only newer code knows, except the defaults."""
    return frozenset(
        (shape.name, key, encode(data[key]))
        for key in shape.unknown
        if key in data and data[key] != shape.fills.get(key, data)
    )


def known_in(shape: Shape, data: Any) -> Any:
    """Return encoded data without the fields that only newer code knows, for a comparison."""
    unknown = shape.unknown if isinstance(shape, RecordShape) else ()
    parts = [
        (key, known_in(part, inner))
        for key, part, inner in shape.children(data)
        if key not in unknown
    ]
    if shape.kind in ("set of any", "frozenset of any"):
        return sorted(parts, key=repr)
    return parts if parts or isinstance(shape, RecordShape) else data


def content_of(shape: RecordShape, data: Any) -> Trace:
    """Return a `Trace` that is equal for all records of a class whose known fields are equal."""
    return shape.name, "", repr(known_in(shape, data))


def only_equal(content: Trace) -> Trace:
    """Relabel a `Trace` from `content_of`, to mean "equal to a record, but perhaps not its copy".

    The label is for a command's argument that equals a record which the caller has read from an
    earlier state, but shares no object with that record. The caller may have made the argument from
    scratch, so it causes only a warning.
    """
    return content[0], "=", content[2]


def exact_traces(shape: RecordShape, data: Any) -> list[Trace]:
    """Return the features by which a copy of a record is recognised.

    The list has the `id` of each string and large number in the record, since a copy shares these
    objects with its original. Its last item is the record's whole content.
    """
    ids = [(shape.name, *scalar) for scalar in _scalars(shape, data) if type(scalar[1]) is int]
    return [*ids, content_of(shape, data)]


def _fields(shape: RecordShape, data: Any) -> Iterator[Trace]:
    """Yield the value of each field that this code knows, as a `Trace` for finding similar records.

    Values that many records share, such as None, 0, booleans and enum members, are left out.
    """
    for key, part, inner in shape.children(data):
        if key not in shape.unknown and any(_scalars(part, inner)):
            yield shape.name, key or "", repr(known_in(part, inner))


def _records_in(shape: Shape, data: Any) -> Iterator[tuple[RecordShape, Any]]:
    if isinstance(shape, RecordShape) and data is not None:
        yield shape, data
    for _, part, inner in shape.children(data):
        yield from _records_in(part, inner)


def _values_in(shape: Shape, data: Any) -> Counter[Value]:
    return Counter(value for record in _records_in(shape, data) for value in newer_values(*record))


def _scalars(shape: Shape, data: Any, field: str = "") -> Iterator[tuple[str, int | str]]:
    """Yield the scalars in encoded data by which a copy can be recognised, with their fields.

    A string of two or more characters, or a large number, is yielded as its `id`. Each read from
    the state makes new objects for these, whereas even a deep copy shares them with its original.
    Other scalars are yielded as their `repr`. Values that many records share are left out, such as
    0, booleans, enum members and the defaults of added fields.
    """
    is_long = isinstance(data, str | bytes) and len(data) > 1
    is_large = isinstance(data, int | float) and data not in _CACHED_NUMBERS
    parts = shape.children(data)
    if (is_long or is_large) and shape.value_kind in ("str", "bytes", "int", "float"):
        yield field, id(data)
    elif data and data is not True and not (parts or isinstance(shape, ChoiceShape)):
        yield field, repr(data)

    fills = shape.fills if isinstance(shape, RecordShape) else {}
    for key, part, inner in parts:
        if inner != fills.get(key or ""):
            yield from _scalars(part, inner, field or key or "")


class _Read(NamedTuple):
    """A record that the command has read, with the values of the fields that its class lacks.

    Its data is held so that Python cannot reuse the ids of the strings and numbers in it.
    """

    content: Trace
    values: Values
    data: Any


class Copies:
    """Tracks the records that one command reads and constructs, to detect copies among them.

    A copy lacks the fields that only newer code knows, so storing it may lose their values.
    """

    def __init__(self) -> None:
        self.unindexed: list[tuple[RecordShape, dict[str, Any], bool]] = []
        """The records that the command has decoded or encoded, in order, and that `_find` has not
        yet added to its lookup tables. Each has its shape, its data, and True if it was decoded
        from the state.
        """
        self.pending_warnings: dict[tuple[WarningKind, str], str] = {}
        """The warnings to give if the command succeeds: for each kind of warning and field, the
        line of the user's code.
        """
        self.error: NewerDataError | None = None
        """The error that fails the command when it ends, unless the command has to run again."""
        self.lines: dict[str, str] = {}
        """For each class name, the user's line that first stored a record which the command had not
        read from the state.
        """
        self.received: Counter[Value] = Counter()
        """The values of unknown fields that a timer or task has received in its arguments, and has
        not passed on to another timer or task.
        """
        self.put_back: dict[int, tuple[list[Trace], dict[str, Any]]] = {}
        """The records that the caller has read from an earlier state and sent as arguments, or
        from which it may have copied arguments. A record is removed once the command stores that
        very argument. Each entry has the `Trace` values by which a copy of the record is
        recognised, and the record's data.
        """

        self._stored: list[tuple[RecordShape, Any]] = []
        """The shape and data of each constructed record that the command has stored, if the call
        has arguments from an earlier state. `_note_copies_of_past` warns if one is a copy of such
        an argument.
        """
        self._read: dict[tuple[Any, ...], _Read] = {}
        """The records that the command has read from the state. Each key is the class name,
        followed by the `id` of each string and large number in the record. A plain copy shares
        these objects, so it has the key of its original.
        """
        self._traced: dict[Trace, set[Values]] = {}
        """An index for finding the records from which a record may have been copied. Each key is a
        `Trace`, such as the id of a string. For each read record with that trace, the set has the
        record's values in the fields that its class lacks.
        """
        self._built: dict[Trace, tuple[_Read | None, set[Trace]]] = {}
        """The records that the command has constructed and encoded, by their content from
        `content_of`. Each entry has the read record that it was copied from, or None, and the
        `Trace` values by which other possible originals can be found. Of equal records, the last
        one counts.
        """

        self._inserted: set[bytes] = set()
        self._inserted_traces: set[Trace] = set()
        self._untraced: set[str] = set()
        """The names of the classes of which the command has inserted a constructed record, or
        stored one whose original was not found. Such a record may still be a copy, so `_note_moved`
        checks these classes.
        """
        self._arguments: set[Trace] = set()
        """The `Trace` values of the arguments that the command has inserted as new records: each
        argument's whole content, and each of its fields. They reveal an argument that the caller
        has copied from a record which the command removes.
        """
        self._resent: set[Value] = set()
        """Values in fields that only newer code knows, whose loss gets a warning. Each belongs to a
        record that the command has removed, while inserting an argument that agrees with the record
        in some field. The caller may have made that argument from the removed record.
        """
        self._at_stake: dict[Value, str] = {}
        """The values that the command must not lose, in fields that only newer code knows. If one
        is gone when the command ends, the command fails. Each maps to the reason for the error
        message.
        """

    def _find(self, shape: RecordShape, new: Any) -> tuple[_Read | None, set[Trace]]:
        """Find the original from which the command has copied the constructed record `new`.

        The original is a record that the command has read, and whose strings and large numbers are
        the very same objects as those of `new`. The result is a pair: the original or None, and the
        `Trace` values of `new`. With those values, the caller can look for less certain matches.
        """
        for record_shape, data, is_read in self.unindexed:
            content = content_of(record_shape, data)
            scalars = [*_scalars(record_shape, data)]
            ids = record_shape.name, *(scalar for _, scalar in scalars if type(scalar) is int)
            traces = {content, *((record_shape.name, *scalar) for scalar in scalars)}
            if is_read:
                self._read[ids] = read = _Read(content, _unknown_values(record_shape, data), data)
                for trace in traces:
                    self._traced.setdefault(trace, set()).add(read.values)
            else:
                self._built[content] = self._read.get(ids) if ids[1:] else None, traces

        self.unindexed.clear()
        content = content_of(shape, new)
        return self._built.get(content, (None, {content}))

    def note_warning(self, kind: WarningKind, cls: str, key: str, line: str | None = None) -> None:
        """Note a warning about the field `cls.key`, to be given if the command succeeds."""
        if (warning := (kind, f"{cls}.{key}")) not in self.pending_warnings:
            self.pending_warnings[warning] = user_line() if line is None else line

    def note_stored(self, cls: str) -> None:
        """Remember the user's line that first stores a record of a class, for later warnings.

        This is called for a constructed record, and for any argument of a timer or task.
        """
        if cls not in self.lines:
            self.lines[cls] = user_line()

    def was_inserted(self, data: Any) -> bool:
        """Tell whether this command has itself inserted a record with this data.

        A command may change a record that it has just inserted, which stores the record again. That
        must not count as overwriting a record from before the command.
        """
        return encode(data) in self._inserted

    def insert(self, shape: RecordShape, new: Any, *, is_argument: bool = False) -> None:
        """Note that the command stores a constructed record where no stored record was before."""
        self._inserted.add(encode(new))
        if self.put_back:
            self._stored.append((shape, new))
        self._untraced.add(shape.name)
        if is_argument:
            self._arguments |= {content_of(shape, new), *_fields(shape, new)}
        self._inserted_traces |= self._find(shape, new)[1]

    def overwrite(self, shape: RecordShape, new: Any, old: Any, *, has_read_old: bool) -> None:
        """Check a constructed record that overwrites a stored record, for a loss of newer data.

        `new` has already received the fields that only newer code knows from `old`. That is wrong
        if `new` is a copy of a third record, whose values it should have instead. This method only
        notes warnings and errors; `require_kept` acts on them when the command ends.
        `has_read_old` says whether the command has read the overwritten record.
        """
        if self.put_back:
            self._stored.append((shape, new))

        for value in newer_values(shape, old) - newer_values(shape, new):
            # `new` has inherited the fields that its class lacks. So a value can only differ in a
            # field that the class has, and that an older caller has not sent.
            if has_read_old and new.get(value[1]) != shape.fills.get(value[1]):
                self.note_warning(WarningKind.MAY_BE_DEFAULT, *value[:2])
            else:
                self._at_stake[value] = "overwrites it with a value that the caller has not sent"

        now = dict(known_in(shape, new))
        was = dict(known_in(shape, old))
        changed_keys = {key for key in now.keys() | was.keys() if now.get(key) != was.get(key)}
        if not changed_keys:
            return

        own_values = _unknown_values(shape, new)
        (original, traces) = self._find(shape, new)
        if original is not None:
            self._note_copy(original.values - own_values)
            if original.values != own_values:
                cls, key, _ = min(original.values ^ own_values)
                self.note_warning(WarningKind.MAY_BE_COPY, cls, key)
                if original.content == content_of(shape, new):
                    self.error = lost(cls, key, f"overwrites a {cls} with a copy of another")
            return

        self._untraced.add(shape.name)
        # Only changed fields count: a value that the overwritten record has too is no evidence that
        # the new record was copied from a third one.
        for trace in traces:
            for values in self._traced.get(trace, ()) if trace[1] in {"", *changed_keys} else ():
                if values != own_values:
                    self.note_warning(WarningKind.MAY_BE_COPY, *min(values ^ own_values)[:2])
                    self._note_copy(values - own_values if type(trace[2]) is int else frozenset())
                    break

    def overwrite_item(self, shape: Shape, old: Any) -> None:
        """Note that a constructed record replaces the list item or row `old`.

        The new record does not inherit the fields that only newer code knows. So the command fails
        at its end if the values that `old` has in these fields are gone.
        """
        reason = "replaces a list item, or an assigned container's row, with a new or copied one"
        self._at_stake |= dict.fromkeys(_values_in(shape, old), reason)

    def _note_copy(self, missing: Values) -> None:
        for value in missing:
            self._at_stake[value] = f"removes such a {value[0]}, and stores a copy of it"

    def require_kept(self, rows: Iterable[tuple[Shape, Any, Any]], *, can_wait: bool) -> None:
        """Raise `NewerDataError` if the command has lost data in a field that only newer code has.

        This is called when the command ends. If a loss is possible but not proven, a warning is
        noted instead.

        Args:
            rows: the shape, and the data before and after, of each row that may have changed.
            can_wait: whether a pending deploy will drop these fields. Even an unproven loss then
                raises, because the command can be repeated after the deploy.
        """
        balance = self.received.copy()
        displaced_values: set[Value] = set()
        for shape, old, new in rows if self.lines else ():
            was = _values_in(shape, old)
            now = _values_in(shape, new)
            balance.update(was)
            balance.subtract(now)
            # A newly inserted record has taken this row. It may be a copy of the row's old record,
            # even if that record was not removed, but moved to another key.
            if self.was_inserted(new):
                displaced_values.update(was - now)
            if self._arguments and was:
                self._note_resent(shape, old, new)

        removed_values = {*+balance}
        similar_values: set[Value] = set()
        for trace in self._inserted_traces:
            for values in self._traced.get(trace, ()):
                similar_values |= values
                # An id matches, so the inserted record has taken an object from the read record.
                if type(trace[2]) is int:
                    self._note_copy(values)

        for value in sorted(removed_values | displaced_values):
            if value in self._at_stake:
                raise lost(*value[:2], self._at_stake[value])
            if can_wait and value in removed_values and value[0] in self.lines:
                raise lost(*value[:2], f"removes such a {value[0]}, and stores another")

        if self.error:
            raise self.error

        for value in sorted(removed_values | displaced_values):
            if value in similar_values or value in self._resent:
                kind = (
                    WarningKind.MAY_BE_COPY
                    if value in similar_values
                    else WarningKind.MAY_BE_RESENT
                )
                self.note_warning(kind, *value[:2], self.lines.get(value[0], ""))

        self._note_copies_of_past()
        self._note_moved(balance)

    def _note_copies_of_past(self) -> None:
        """Warn if the command has stored a possible copy of a record from an earlier state.

        A warning is noted for each field that only newer code knows, and whose value the copy
        lacks.
        """
        originals = {trace: data for traces, data in self.put_back.values() for trace in traces}
        for shape, new in self._stored:
            equal_trace = only_equal(content_of(shape, new))
            for trace in originals.keys() & {equal_trace, *self._find(shape, new)[1]}:
                kind = WarningKind.EQUALS_PAST if trace == equal_trace else WarningKind.MAY_BE_COPY
                for cls, key, _ in newer_values(shape, originals[trace]) - newer_values(shape, new):
                    self.note_warning(kind, cls, key, self.lines.get(cls, ""))

    def _note_moved(self, balance: Counter[Value]) -> None:
        """Warn if the command may have moved a record, and lost the fields that this code lacks.

        A move is suspected if fewer records have a value in such a field than before, and the
        command has stored a constructed record of the same class. That record may replace a removed
        one, even if all its known fields differ. For each value, `balance` has the number of times
        that it was removed, minus the number of times that it was added.
        """
        losses: Counter[tuple[str, str]] = Counter()
        for value, count in balance.items():
            losses[value[:2]] += count
        warned_fields = {field for _, field in self.pending_warnings}
        for cls, key in sorted(+losses):
            if cls in self._untraced and f"{cls}.{key}" not in warned_fields:
                self.note_warning(WarningKind.MAY_BE_MOVED, cls, key, self.lines[cls])

    def _note_resent(self, shape: Shape, old: Any, new: Any) -> None:
        """Check whether a record that was removed from a row has come back as an argument.

        A caller may read a record, and send it to a command that removes the original and inserts
        the argument. The argument lacks the fields that only newer code knows, so their values may
        be lost. Such a loss fails the command if the argument equals the removed record. It causes
        a warning if the argument and the record only agree in some field.
        """
        remaining_contents = {content_of(*record) for record in _records_in(shape, new)}
        for record in _records_in(shape, old):
            if (content := content_of(*record)) in remaining_contents:
                continue
            if content in self._arguments:
                reason = f"removes such a {content[0]}, and stores the caller's copy of it"
                self._at_stake |= dict.fromkeys(newer_values(*record), reason)
            elif not self._arguments.isdisjoint(_fields(*record)):
                self._resent |= newer_values(*record)


def _unknown_values(shape: RecordShape, data: Any) -> Values:
    """Return a record's values in the fields that its class lacks, which a copy does not get.

    Defaults are left out, and so are the fields that only an older caller lacks.
    """
    return frozenset(value for value in newer_values(shape, data) if value[1] not in shape.fields)
