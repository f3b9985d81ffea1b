"""Copies the attributes of an empty machine, and later tells which parts of them have changed.

A comparison follows the copy, so its cost depends on the size of the empty state, and not on how
far the state has grown. A copy keeps none of the machine's objects alive, because a weak reference
would show that.

A container that holds only scalars gets a shallow copy, and is compared by built-in functions,
because an empty state may have millions of counters. Only scalars are compared with `==`, so an
author's `__eq__` has no say. In a `Counter`, a count of zero equals a missing key, as in Python.
"""

from __future__ import annotations

import hashlib
import inspect
import io
import itertools
import operator
import random
from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

import attrs

from dengine_sm._adapters.simple.attributes import (
    SCALARS,
    Kind,
    are_scalars,
    container_fields,
    fields_of,
    has_authors_eq,
    is_plain_counter,
    is_scalar,
    kind_of,
)

_MOST_LEVELS = 64
"""How deep a comparison goes, which keeps it below Python's recursion limit."""
_MOST_CHANGES = 1000
"""How many changed parts of one container are noted."""
_ABSENT = object()
_NOT_KEPT = object()

Items = dict[Any, object]
"""The values in a container, by their keys or positions."""
_Pair = tuple[Hashable, object, object]
"""The label of a part, the part's copy, and its present value."""


@attrs.frozen
class _Name:
    """The label of an attribute, as opposed to a key or a position."""

    text: str


class _Summary(NamedTuple):
    """Stands for a value whose parts are not compared one by one, such as an array or a lock."""

    cls: str
    content: Hashable = None


@attrs.define(eq=False)
class _Copy:
    """A container or an object as it once was. Each part is a scalar, a `_Summary` or a `_Copy`."""

    kind: Kind
    identity: int
    cls: str
    fields: dict[str, object] = attrs.Factory(dict)
    items: Items = attrs.Factory(dict)
    scalars: list[object] | None = None
    """Replaces `items` for a sequence of scalars. If all of them are equal, it has only one."""
    size: int = 0
    has_plain_keys: bool = True
    has_plain_values: bool = False


@attrs.frozen(eq=False)
class Change:
    """How a value differs from its copy."""

    value: object = _NOT_KEPT
    """The value, if it is a scalar or still the object that was copied."""
    inner: dict[Hashable, Change] = attrs.Factory(dict)
    """The changes of single parts."""
    is_whole: bool = True
    """Whether the value itself, its kind or its length has changed, and not only a part of it."""


class Baseline:
    """A copy of the public attributes of a machine."""

    def __init__(self, machine: object) -> None:
        self._copies: dict[str, object] = {}
        self.renew(machine, public_fields(machine))

    def renew(self, machine: object, names: Iterable[str]) -> None:
        """Copy some attributes as they are now, so that they count as unchanged."""
        fields = fields_of(machine)
        for name in names:
            self._copies[name] = _NOT_KEPT
            with suppress(Exception):  # another thread may change a container meanwhile
                self._copies[name] = _copy_of(_field(machine, fields, name), machine)

    def changes(self, machine: object) -> dict[str, Change]:
        """Return the attributes that differ from their copies, by name."""
        fields = public_fields(machine)
        changes = {}
        for name in {**self._copies, **fields}:
            with suppress(Exception):
                value = _field(machine, fields, name)
                if change := _Comparison(machine).change(self._copy(machine, name), value):
                    changes[name] = change
        return changes

    def unchanged_part(self, machine: object, name: str, change: Change) -> str | None:
        """Return the path of a part that another instance has changed, and `machine` has not.

        `change` is what that instance has done to the attribute `name`.
        """
        with suppress(Exception):
            value = _field(machine, fields_of(machine), name)
            paths = _Comparison(machine).unchanged(change, self._copy(machine, name), value, name)
            return next(paths, None)
        return None

    def _copy(self, machine: object, name: str) -> object:
        if name in self._copies:
            return self._copies[name]
        return _copy_of(_field(machine, {}, name), machine)


def public_fields(machine: object) -> dict[str, object]:
    """Return the attributes of a machine whose names do not begin with an underscore."""
    return {name: value for name, value in fields_of(machine).items() if not name.startswith("_")}


class _Comparison:
    """Compares the values in one attribute of `machine` with their copies."""

    def __init__(self, machine: object) -> None:
        self._machine = machine
        self._known: dict[tuple[_Copy, int], Change | None] = {}
        self._followed: set[Change] = set()

    def change(self, copy: object, value: Any, level: int = 0) -> Change | None:
        """Return how a value differs from its copy; None if it does not."""
        if copy is _NOT_KEPT or level > _MOST_LEVELS:
            return None

        kind = _kind(value, self._machine)
        if not isinstance(copy, _Copy):
            if kind is None and _are_equal(copy, _leaf(value)):
                return None
            return Change(value if _is_scalar_value(value) else _NOT_KEPT)

        if kind is not copy.kind:
            is_still_empty = kind not in (None, Kind.OBJECT) and not (copy.size or _size(value))
            return None if is_still_empty else Change()

        pair = copy, id(value)
        if pair not in self._known:
            self._known[pair] = None  # a cycle that leads back here adds no change
            self._known[pair] = self._change_of_parts(copy, value, level)
        return self._known[pair]

    def _change_of_parts(self, copy: _Copy, value: Any, level: int) -> Change | None:
        is_whole = copy.kind is not Kind.OBJECT and _size(value) != copy.size
        pairs = self._field_pairs(copy, value)
        if copy.scalars is not None:
            is_whole = is_whole or not _has_scalars(value, copy.scalars)
        elif copy.items and (copy.kind is Kind.MAPPING or not is_whole):
            pairs = itertools.chain(pairs, _doubtful_items(copy, value))

        inner = {}
        for label, old, new in pairs:
            if old is not new and (change := self.change(old, new, level + 1)):
                inner[label] = change
                if len(inner) == _MOST_CHANGES:
                    break

        kept = value if id(value) == copy.identity else _NOT_KEPT
        return Change(kept, inner, is_whole) if inner or is_whole else None

    def _field_pairs(self, copy: _Copy, value: object, more: Iterable[str] = ()) -> Iterator[_Pair]:
        """Yield the attributes that a value or its copy has, and those that `more` names."""
        # A container may load as another class, which has the same items and no attributes.
        if copy.kind is not Kind.OBJECT and type(value).__qualname__ != copy.cls:
            return

        fields = _fields_in(value, copy.kind)
        for name in dict.fromkeys([*copy.fields, *fields, *more]):
            old = copy.fields.get(name, _ABSENT)
            if old is _ABSENT:
                old = _copy_of(_field(value, {}, name), self._machine)
            yield _Name(name), old, _field(value, fields, name)

    def unchanged(self, other: Change, copy: object, value: object, path: str) -> Iterator[str]:
        """Yield the paths at which a value equals its copy, although `other` has a change there."""
        # Two instances that share an object, such as a metric, lose nothing of it.
        if copy is _NOT_KEPT or other in self._followed or _is_same(other.value, value):
            return
        self._followed.add(other)

        is_unchanged = self.change(copy, value) is None
        if is_unchanged and other.is_whole:
            yield path
            return

        if not (other.inner and isinstance(copy, _Copy)):
            return
        if _kind(value, self._machine) is not copy.kind:
            return

        names = [label.text for label in other.inner if isinstance(label, _Name)]
        keys = [label for label in other.inner if label in copy.items]
        pairs = [*self._field_pairs(copy, value, names), *_item_pairs(copy, value, keys)]
        for label, old, new in pairs:
            if label in other.inner and (is_unchanged or _stands_alone(copy.kind, label)):
                yield from self.unchanged(other.inner[label], old, new, path + _step(label))


def _has_scalars(sequence: Any, scalars: list[object]) -> bool:
    """Tell whether a sequence of unchanged length still has the `scalars` of its copy."""
    if not are_scalars(sequence):
        return False

    with suppress(Exception):  # comparing a signalling NaN raises
        if len(scalars) < len(sequence):
            return operator.countOf(sequence, scalars[0]) == len(sequence)
        if type(sequence) is list and sequence == scalars:
            return True

        # Unequal items may still both be NaN.
        pairs = zip(scalars, sequence, strict=False)
        unequal = itertools.compress(pairs, map(operator.ne, scalars, sequence))
        return all(itertools.starmap(_are_equal, unequal))
    return False


def _doubtful_items(copy: _Copy, container: Any) -> Iterator[_Pair]:
    """Yield the items of a copy, apart from scalars that the container evidently still has."""
    present = _present_items(copy, container)
    missing = _missing_item(container)
    labels: Iterable[Hashable] = copy.items
    if copy.has_plain_values and are_scalars(dict.values(present)):
        with suppress(Exception):  # see `_has_scalars`
            if dict.__eq__(copy.items, present):
                return

        repeat = itertools.repeat
        values = map(dict.get, repeat(present), copy.items, repeat(missing))
        labels = itertools.compress(copy.items, map(operator.ne, copy.items.values(), values))

    for label in labels:
        yield label, copy.items[label], dict.get(present, label, missing)


def _item_pairs(copy: _Copy, container: Any, labels: list[Hashable]) -> list[_Pair]:
    present = _present_items(copy, container) if labels else {}
    missing = _missing_item(container)
    return [(label, copy.items[label], dict.get(present, label, missing)) for label in labels]


def _missing_item(container: object) -> object:
    """Return the value that stands for a key which a container lacks."""
    return 0 if isinstance(container, Counter) else _ABSENT


def _size(container: Any) -> int:
    """Return the length of a container, without the zero counts of a `Counter`."""
    if is_plain_counter(container):
        return sum(map(bool, dict.values(container)))
    return len(container)


def _present_items(copy: _Copy, container: Any) -> Items:
    """Return the items of a container under the labels that its copy uses."""
    if copy.kind is Kind.MAPPING and copy.has_plain_keys:
        mapping: Items = container
        return mapping
    return _items_of(container, copy.kind)


def _stands_alone(kind: Kind, label: Hashable) -> bool:
    """Tell whether a part can be lost although the rest of its container or object was loaded.

    A correct `load` may reorder a sequence, and may leave a private cache empty.
    """
    return not label.text.startswith("_") if isinstance(label, _Name) else kind is Kind.MAPPING


def _step(label: Hashable) -> str:
    if isinstance(label, _Name):
        return f".{label.text}"
    return f"[{label!r}]" if isinstance(label, str) and label.isidentifier() else "[...]"


def _copy_of(value: object, machine: object) -> object:
    """Copy a value with all that it holds, apart from a reference back to the machine."""
    copies: dict[int, _Copy] = {}
    originals: list[tuple[Any, _Copy]] = []

    def begin(part: object) -> object:
        if (kind := _kind(part, machine)) is None:
            return _leaf(part)
        if id(part) not in copies:
            copies[id(part)] = _Copy(kind, id(part), type(part).__qualname__)
            originals.append((part, copies[id(part)]))
        return copies[id(part)]

    top = begin(value)
    for original, copy in originals:  # `begin` extends the list
        fields = _fields_in(original, copy.kind)
        copy.fields = {name: begin(field) for name, field in fields.items()}
        if copy.kind is Kind.OBJECT:
            copy.size = len(fields)
            continue

        copy.size = _size(original)
        if copy.kind is Kind.SEQUENCE and are_scalars(original):
            copy.scalars = _scalars_of(original)
            continue

        copy.items = _items_of(original, copy.kind)
        copy.has_plain_keys = copy.kind is not Kind.MAPPING or _are_plain(dict.keys(original))
        copy.has_plain_values = are_scalars(copy.items.values())
        if not copy.has_plain_values:
            copy.items = {label: begin(item) for label, item in copy.items.items()}
    return top


def _kind(value: object, machine: object) -> Kind | None:
    cls: type = type(value)
    return None if value is machine else kind_of(cls)


def _fields_in(value: object, kind: Kind) -> dict[str, object]:
    return fields_of(value) if kind is Kind.OBJECT else container_fields(value)


def _field(owner: object, fields: dict[str, object], name: str) -> object:
    """Return an attribute from `fields`, or else its default in the class of `owner`."""
    if name in fields:
        return fields[name]
    default = inspect.getattr_static(type(owner), name, _ABSENT)
    return _ABSENT if hasattr(type(default), "__get__") else default


def _items_of(container: Any, kind: Kind) -> Items:
    if kind is Kind.SEQUENCE:
        return dict(enumerate(container))

    # A subclass of `dict` may change when it is read, as an LRU cache does.
    keys = dict.keys(container) if kind is Kind.MAPPING else container
    values = dict.values(container) if kind is Kind.MAPPING else itertools.repeat(None)
    labels = keys if _are_plain(keys) else map(_label, keys)
    return dict(zip(labels, values, strict=False))


def _scalars_of(sequence: Any) -> list[object]:
    """Copy a sequence of scalars; one item stands for all if they are equal."""
    first = next(iter(sequence), None)
    is_uniform = first == first and 0 < operator.countOf(sequence, first) == len(sequence)
    return [first] if is_uniform else [*sequence]


def _is_scalar_value(value: object) -> bool:
    cls: type = type(value)
    return is_scalar(cls)


def _are_plain(keys: Collection[object]) -> bool:
    """Tell whether keys are only scalars and tuples of them, which a copy may keep."""
    return are_scalars(keys) or all(map(_is_plain, keys))


def _is_plain(key: object) -> bool:
    cls: type = type(key)
    if isinstance(key, tuple):
        return not has_authors_eq(cls) and _are_plain(key)
    return is_scalar(cls)


def _label(key: Any, levels: int = 3) -> Hashable:
    """Return a value that stands for a key, and is equal for the same key of another instance."""
    cls: type = type(key)
    if _is_plain(key):
        plain: Hashable = key
        return plain
    if isinstance(key, SCALARS):
        return _leaf(key)
    if not levels or (kind := kind_of(cls)) is None:
        return _Summary(cls.__qualname__)

    parts = fields_of(key) if kind is Kind.OBJECT else _items_of(key, kind)
    labels = frozenset((name, _label(part, levels - 1)) for name, part in parts.items())
    return _Summary(cls.__qualname__, labels)


def _leaf(value: Any) -> Hashable:
    """Return a scalar as it is, and a `_Summary` of any other value that has no visible parts."""
    if value is _ABSENT or _is_scalar_value(value):
        scalar: Hashable = value
        return scalar

    name = type(value).__qualname__
    with suppress(Exception):  # most such values, like a lock, show nothing
        if isinstance(value, random.Random):
            return _Summary(name, value.getstate())
        if isinstance(value, (itertools.count, *SCALARS)):  # such a scalar has its own `__eq__`
            return _Summary(name, repr(value))
        if isinstance(value, io.BytesIO | io.StringIO):
            return _Summary(name, hash(value.getvalue()))
        with memoryview(value) as view:
            return _Summary(
                name, hashlib.sha256(view if view.c_contiguous else bytes(view)).digest()
            )
    return _Summary(name)


def shows_content(value: object) -> bool:
    """Tell whether a value without visible parts can be seen to change, as an array can."""
    leaf = _leaf(value)
    return isinstance(leaf, _Summary) and leaf.content is not None


def _are_equal(one: object, other: object) -> bool:
    # NaN is the only scalar that differs from itself.
    return bool(one is other or one == other or (one != one and other != other))


def _is_same(kept: object, value: object) -> bool:
    """Tell whether a value is the object that a `Change` has kept, or an equal scalar."""
    return _are_equal(kept, value) if are_scalars([kept, value]) else kept is value
