"""Copies the attributes of an empty machine, and later tells which parts of them have changed.

A comparison follows the copy, so its cost depends on the size of the empty state, and not on how
far the state has grown. A copy keeps none of the machine's objects alive, because a weak reference
would show that.
"""

from __future__ import annotations

import array
import hashlib
import inspect
import io
import itertools
import random
from collections.abc import Hashable, Iterable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

import attrs

from dengine_sm._simple.attributes import SCALARS, Kind, fields_of, kind_of

_MOST_LEVELS = 64
"""How deep a comparison goes, which keeps it below Python's recursion limit."""
_MOST_CHANGES = 1000
"""How many changed parts of one container are noted."""
_USUAL_SCALARS = {str, bytes, int, float, bool, type(None)}
_ABSENT = object()
_NOT_KEPT = object()

Parts = dict[Any, object]
"""The values in a container or an object, by their keys, positions or names."""


class _Summary(NamedTuple):
    """Stands for a value whose parts are not compared one by one, such as an array or a lock."""

    cls: str
    content: Hashable = None


@attrs.define(eq=False)
class _Copy:
    """A container or an object as it once was. Each part is a scalar, a `_Summary` or a `_Copy`."""

    kind: Kind
    identity: int
    parts: Parts = attrs.Factory(dict)
    size: int = 0
    has_plain_keys: bool = True


@attrs.frozen(eq=False)
class Change:
    """How a value differs from its copy."""

    value: object = _NOT_KEPT
    """The value, if it is a scalar or still the object that was copied."""
    inner: dict[Hashable, Change] = attrs.Factory(dict)
    """The changes of single parts."""
    is_whole: bool = True
    """Whether the value itself, its kind or its length has changed, and not only a part of it."""
    has_only_tombstones: bool = False
    """Whether it is a mapping that was empty, and has None for every key."""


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
            return Change(value if isinstance(value, SCALARS) else _NOT_KEPT)

        if kind is not copy.kind:
            is_still_empty = kind not in (None, Kind.OBJECT) and not (copy.size or len(value))
            return None if is_still_empty else Change()

        pair = copy, id(value)
        if pair not in self._known:
            self._known[pair] = None  # a cycle that leads back here adds no change
            self._known[pair] = self._change_of_parts(copy, value, level)
        return self._known[pair]

    def _change_of_parts(self, copy: _Copy, value: Any, level: int) -> Change | None:
        kept = value if id(value) == copy.identity else _NOT_KEPT
        is_resized = copy.kind is not Kind.OBJECT and len(value) != copy.size
        if is_resized and not (copy.kind is Kind.MAPPING and copy.size):
            is_mapping = copy.kind is Kind.MAPPING
            are_tombstones = is_mapping and all(item is None for item in dict.values(value))
            return Change(kept, has_only_tombstones=are_tombstones)

        inner = {}
        for label, old, new in self._pairs(copy, value):
            if old is not new and (change := self.change(old, new, level + 1)):
                inner[label] = change
                if len(inner) == _MOST_CHANGES:
                    break

        return Change(kept, inner, is_whole=is_resized) if inner or is_resized else None

    def _pairs(self, copy: _Copy, value: Any) -> Iterator[tuple[Hashable, object, object]]:
        """Yield the label of each part of a copy, with the part's copy and its present value."""
        if copy.kind is Kind.OBJECT:
            fields = fields_of(value)
            for name in {**copy.parts, **fields}:
                old = copy.parts.get(name, _ABSENT)
                if old is _ABSENT:
                    old = _copy_of(_field(value, {}, name), self._machine)
                yield name, old, _field(value, fields, name)
            return

        is_direct = copy.kind is Kind.MAPPING and copy.has_plain_keys
        parts = value if is_direct else _parts_of(value, copy.kind)
        for label, old in copy.parts.items():
            yield label, old, dict.get(parts, label, _ABSENT)

    def unchanged(self, other: Change, copy: object, value: object, path: str) -> Iterator[str]:
        """Yield the paths at which a value equals its copy, although `other` has a change there."""
        # Two instances that share an object, such as a metric, lose nothing of it.
        if copy is _NOT_KEPT or other in self._followed or _is_same(other.value, value):
            return
        self._followed.add(other)

        is_unchanged = self.change(copy, value) is None
        if is_unchanged and other.is_whole:
            is_assigned = isinstance(copy, _Copy) and copy.identity != id(value)
            if not (other.has_only_tombstones and is_assigned):
                yield path
            return

        if not (other.inner and isinstance(copy, _Copy)):
            return
        if _kind(value, self._machine) is not copy.kind:
            return

        for label, old, new in self._pairs(copy, value):
            if label in other.inner and (is_unchanged or _stands_alone(copy.kind, label)):
                inner_path = path + _step(copy.kind, label)
                yield from self.unchanged(other.inner[label], old, new, inner_path)

        # The other instance may have attributes that this one has never had.
        if copy.kind is Kind.OBJECT:
            for label in other.inner.keys() - copy.parts.keys() - fields_of(value).keys():
                if is_unchanged or _stands_alone(copy.kind, label):
                    yield path + _step(copy.kind, label)


def _stands_alone(kind: Kind, label: Hashable) -> bool:
    """Tell whether a part can be lost although the rest of its container or object was loaded.

    A correct `load` may reorder a sequence, and may leave a private cache empty.
    """
    return kind is Kind.MAPPING or (kind is Kind.OBJECT and not str(label).startswith("_"))


def _step(kind: Kind, label: Hashable) -> str:
    if kind is Kind.OBJECT:
        return f".{label}"
    return f"[{label!r}]" if isinstance(label, str) and label.isidentifier() else "[...]"


def _copy_of(value: object, machine: object) -> object:
    """Copy a value with all that it holds, apart from a reference back to the machine."""
    copies: dict[int, _Copy] = {}
    originals: list[tuple[Any, _Copy]] = []

    def begin(part: object) -> object:
        if (kind := _kind(part, machine)) is None:
            return _leaf(part)
        if id(part) not in copies:
            copies[id(part)] = _Copy(kind, id(part))
            originals.append((part, copies[id(part)]))
        return copies[id(part)]

    top = begin(value)
    for original, copy in originals:  # `begin` extends the list
        copy.parts = _parts_of(original, copy.kind)
        copy.size = len(copy.parts if copy.kind is Kind.OBJECT else original)
        copy.has_plain_keys = copy.kind is not Kind.MAPPING or _are_plain(dict.keys(original))
        if not {*map(type, copy.parts.values())} <= _USUAL_SCALARS:
            copy.parts = {label: begin(part) for label, part in copy.parts.items()}
    return top


def _kind(value: object, machine: object) -> Kind | None:
    if value is machine or isinstance(value, random.Random | io.IOBase | array.array):
        return None
    cls: type = type(value)
    return kind_of(cls)


def _field(owner: object, fields: dict[str, object], name: str) -> object:
    """Return an attribute from `fields`, or else its default in the class of `owner`."""
    if name in fields:
        return fields[name]
    default = inspect.getattr_static(type(owner), name, _ABSENT)
    return _ABSENT if hasattr(type(default), "__get__") else default


def _parts_of(value: Any, kind: Kind) -> Parts:
    if kind is Kind.OBJECT:
        return fields_of(value)
    if kind is Kind.SEQUENCE:
        return dict(enumerate(value))

    # A subclass of `dict` may change when it is read, as an LRU cache does.
    parts = dict(dict.items(value)) if kind is Kind.MAPPING else dict.fromkeys(value)
    return parts if _are_plain(parts) else {_label(key): part for key, part in parts.items()}


def _are_plain(keys: Iterable[object]) -> bool:
    """Tell whether keys are only scalars and tuples of them, which a copy may keep."""
    return {*map(type, keys)} <= _USUAL_SCALARS or all(
        _are_plain(key) if isinstance(key, tuple) else isinstance(key, SCALARS) for key in keys
    )


def _label(key: Any, levels: int = 3) -> Hashable:
    """Return a value that stands for a key, and is equal for the same key of another instance."""
    cls: type = type(key)
    if _are_plain([key]):
        plain: Hashable = key
        return plain
    if not levels or (kind := kind_of(cls)) is None:
        return _Summary(cls.__qualname__)

    parts = _parts_of(key, kind).items()
    labels = frozenset((name, _label(part, levels - 1)) for name, part in parts)
    return _Summary(cls.__qualname__, labels)


def _leaf(value: Any) -> object:
    """Return a scalar as it is, and a `_Summary` of any other value that has no visible parts."""
    if value is _ABSENT or isinstance(value, SCALARS):
        return value

    name = type(value).__qualname__
    with suppress(Exception):  # most such values, like a lock, show nothing
        if isinstance(value, random.Random):
            return _Summary(name, value.getstate())
        if isinstance(value, itertools.count):
            return _Summary(name, repr(value))
        if isinstance(value, io.BytesIO | io.StringIO):
            return _Summary(name, hash(value.getvalue()))
        with memoryview(value) as view:
            return _Summary(
                name, hashlib.sha256(view if view.c_contiguous else bytes(view)).digest()
            )
    return _Summary(name)


def _are_equal(one: object, other: object) -> bool:
    # NaN is the only scalar that differs from itself.
    return bool(one is other or one == other or (one != one and other != other))


def _is_same(kept: object, value: object) -> bool:
    """Tell whether a value is the object that a `Change` has kept, or an equal scalar."""
    are_scalars = isinstance(kept, SCALARS) and isinstance(value, SCALARS)
    return _are_equal(kept, value) if are_scalars else kept is value
