"""The containers of a machine's state: a dict, a set and a list, whose changes can be undone.

A command's changes wait in a buffer until they are committed. Views show the committed content as
it was when they were pinned; any thread may read them. Dicts and sets keep insertion order.
"""

from __future__ import annotations

from collections import UserDict
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping, MutableSequence
from collections.abc import MutableSet as AbstractMutableSet
from gc import is_tracked
from itertools import chain, islice
from typing import Any, TypeVar, cast

from dengine_sm.garbage import untracked

K = TypeVar("K")
V = TypeVar("V")
T = TypeVar("T")

_KEYS_AT_ONCE = 20_000
_PARTS = 1024
PAUSE_S = 0.0001
"""Between parts of long work: a thread that computes gives way to others only every 5 ms."""
_UNCHANGED: Any = object()
_DELETED: Any = object()

Check = Callable[[Any], Any]
"""Raises TypeError for a value that cannot be stored."""


def _borrowing(kind: type, *names: str) -> Callable[[type[T]], type[T]]:
    """Add methods of Python's own container that change nothing; a copy executes them."""

    def method(name: str) -> Callable[..., Any]:
        def run(self: Any, *others: Any) -> Any:
            return getattr(kind(self), name)(*map(copied, others))

        return run

    def decorate(cls: type[T]) -> type[T]:
        for name in names:
            setattr(cls, name, method(name))
        return cls

    return decorate


@_borrowing(dict, "copy", "__or__", "__ror__")
class StateDict(MutableMapping[K, V]):
    """A dict of immutable values.

    Args:
        check_key: for every key that is set.
        check_value: for every value that is set.
        touched: gets this dict when it has changes to commit.
    """

    __slots__ = (
        "_changes",
        "_check_key",
        "_check_value",
        "_data",
        "_removed",
        "_touched",
        "_views",
    )

    def __init__(self, check_key: Check, check_value: Check, touched: list[Any]) -> None:
        self._check_key, self._check_value = check_key, check_value
        self._touched = touched
        self._data: dict[K, V] = {}
        """The committed entries."""
        self._changes: dict[K, V] = {}
        self._removed: set[K] = set()
        """Committed keys that were deleted; those that were set again come last."""
        self._views: tuple[DictView[K, V], ...] = ()

    def __getitem__(self, key: K) -> V:
        value = self._changes.get(key, _UNCHANGED) if self._changes else _UNCHANGED
        if value is _DELETED:
            raise KeyError(key)
        return self._data[key] if value is _UNCHANGED else value

    def get(self, key: K, default: Any = None) -> Any:
        """Return the value of a key, or the default."""
        value = self._changes.get(key, _UNCHANGED) if self._changes else _UNCHANGED
        if value is _UNCHANGED:
            return self._data.get(key, default)
        return default if value is _DELETED else value

    def __contains__(self, key: object) -> bool:
        return self.get(key, _DELETED) is not _DELETED  # type: ignore[arg-type]  # any object may be asked for

    def __setitem__(self, key: K, value: V) -> None:
        self._check_key(key)
        self._check_value(value)
        changes = self._changes
        if not changes:
            self._touched.append(self)
        elif self._removed and changes.get(key) is _DELETED:
            del changes[key]
        changes[key] = value

    def __delitem__(self, key: K) -> None:
        self[key]
        if not self._changes:
            self._touched.append(self)
        if key in self._data:
            self._changes[key] = _DELETED
            self._removed.add(key)
        else:
            del self._changes[key]

    def __iter__(self) -> Iterator[K]:
        if not self._changes:
            return iter(list(self._data))
        last = [
            key
            for key, value in self._changes.items()
            if value is not _DELETED and (key not in self._data or key in self._removed)
        ]
        return iter([key for key in self._data if key not in self._removed] + last)

    def __reversed__(self) -> Iterator[K]:
        return reversed(list(self))

    def __len__(self) -> int:
        new = sum(key not in self._data for key in self._changes)
        return len(self._data) + new - sum(value is _DELETED for value in self._changes.values())

    def popitem(self) -> tuple[K, V]:
        """Remove and return the newest entry."""
        key = next(reversed(self._data), _DELETED) if not self._changes else _DELETED
        if key is _DELETED:
            keys = list(self)
            if not keys:
                raise KeyError("popitem(): dictionary is empty")
            key = keys[-1]
        return key, self.pop(key)

    def __ior__(self, entries: Any) -> StateDict[K, V]:
        self.update(entries)
        return self

    def __repr__(self) -> str:
        return repr(dict(self))

    # For the machine

    def save(self) -> Any:
        """Return the changes so far, for `restore`."""
        return dict(self._changes), set(self._removed)

    def restore(self, saved: Any) -> None:
        """Return to the changes of `save`; None forgets all."""
        self._changes, self._removed = saved or ({}, set())

    def commit(self) -> None:
        """Carry out the changes."""
        changes, removed = self._changes, self._removed
        for view in self._views:
            for key in changes:
                view.keep(key, key in removed)
        if removed:
            for key in removed:
                del self._data[key]
            changes = {key: value for key, value in changes.items() if value is not _DELETED}
            self._removed = set()
        data = self._data
        for key in changes:  # most commands change few, for which `update` takes longer
            data[key] = changes[key]
        if is_tracked(data):
            untracked(data)
        self._changes = {}

    def fill(self, entries: Any) -> None:
        """Add entries that were checked before, from a dict or pairs."""
        self._data.update(entries)
        untracked(self._data)

    def pin(self) -> DictView[K, V]:
        """Return the committed entries as they are now, in constant time."""
        view = DictView(self._data)
        self._views = (*self._views, view)
        return view

    def unpin(self, view: DictView[K, V]) -> None:
        """Stop keeping what a view shows."""
        self._views = tuple(other for other in self._views if other is not view)

    def convert(self, convert: Callable[[Any], Any], check_value: Check) -> None:
        """Show converted values from now on, except in the views that exist; see `settle`."""
        self._data = cast("Any", _Converting(self._data, convert))
        self._check_value = check_value

    def settle(self) -> Iterator[None]:
        """Store converted values in place of the old ones, one with each step."""
        while isinstance(entries := cast("Any", self._data), _Converting):
            while any(view.data is not entries for view in self._views):
                yield  # it needs the old ones
            keys = self.pin()
            try:
                for key in keys:
                    if key in entries:
                        entries[key] = entries[key]
                    yield
            finally:
                self.unpin(keys)
            entries.convert = _same  # there are only new ones, for the views that are left
            self._data = entries.data
            while any(view.data is entries for view in self._views):
                yield
            yield from entries.free()


def _same(value: V) -> V:
    return value


class _Converting(UserDict[K, Any]):
    """Entries whose values are converted when they are read, unless that was done before.

    Any thread may read while one writes.
    """

    def __init__(self, data: Any, convert: Callable[[Any], Any]) -> None:
        self.data = data
        self.convert = convert
        self._converted: list[dict[K, Any]] = [{} for _ in range(_PARTS)]
        """What `data` has of converted values, by hash: a large dict would pause as it grows."""

    def _part(self, key: K) -> dict[K, Any]:
        return self._converted[hash(key) % _PARTS]

    def get(self, key: K, default: Any = None) -> Any:
        """Return the converted value of a key, or the default."""
        # In this order: the writer may convert the value, or the last one, in between.
        old = self.data.get(key, _DELETED)
        convert = self.convert
        value = self._part(key).get(key, _UNCHANGED)
        if value is _UNCHANGED:
            value = old if old is _DELETED else convert(old)
        return default if value is _DELETED else value

    def __getitem__(self, key: K) -> Any:
        value = self.get(key, _DELETED)
        if value is _DELETED:
            raise KeyError(key)
        return value

    def __setitem__(self, key: K, value: Any) -> None:
        part = self._part(key)
        part[key] = value
        self.data[key] = value
        untracked(part)
        untracked(self.data)

    def __delitem__(self, key: K) -> None:
        self._part(key)[key] = _DELETED
        del self.data[key]

    def __reversed__(self) -> Iterator[K]:
        return reversed(self.data)

    def free(self) -> Iterator[None]:
        """Free the memory, one value with each step; do not read any more."""
        for part in self._converted:
            while part:
                part.popitem()
                yield


@_borrowing(dict, "copy", "__or__", "__ror__", "__reversed__", "__repr__")
class DictView(Mapping[K, V]):
    """A dict as it was. The writer keeps an old value here before it changes it."""

    def __init__(self, data: dict[K, V]) -> None:
        self.data = data
        self._length = len(data)
        self._old: dict[K, V] = {}
        self._keys: list[K] | None = None

    def keep(self, key: K, removes: bool) -> None:
        """Keep an entry that is about to change, and the order of keys before one is removed."""
        if removes and self._keys is None:
            self._keys = list(self.data)
        if key not in self._old:
            self._old[key] = self.data.get(key, _DELETED)

    def __getitem__(self, key: K) -> V:
        value: V = self.data.get(key, _DELETED)  # first: it may change right after
        value = self._old.get(key, value)
        if value is _DELETED:
            raise KeyError(key)
        return value

    def __iter__(self) -> Iterator[K]:
        place, size, keys = 0, _KEYS_AT_ONCE, iter(self.data)
        while True:
            # To list a million keys at once would stop every thread meanwhile.
            try:
                part = list(islice(keys, size))
            except RuntimeError:  # the writer has added one
                # Skipping keys takes as long as listing them: do it rarely.
                size, keys = max(place, _KEYS_AT_ONCE), islice(self.data, place, None)
                continue
            if self._keys is not None:
                part = self._keys[place : place + _KEYS_AT_ONCE]
            if not part:
                return
            place, size = place + len(part), _KEYS_AT_ONCE
            yield from (key for key in part if self._old.get(key) is not _DELETED)

    def __len__(self) -> int:
        return self._length


@_borrowing(
    set, "copy", "union", "intersection", "difference", "symmetric_difference", "issubset",
    "issuperset",
)  # fmt: skip
class StateSet(AbstractMutableSet[K]):
    """A set of immutable values, in insertion order."""

    __slots__ = ("_items",)

    def __init__(self, items: Mapping[K, None]) -> None:
        self._items: Any = items

    @classmethod
    def _from_iterable(cls, items: Iterable[Any]) -> Any:
        return set(items)

    def __contains__(self, item: object) -> bool:
        return item in self._items

    def __iter__(self) -> Iterator[K]:
        items: Iterable[K] = self._items
        return iter(items)

    def __len__(self) -> int:
        return len(self._items)

    def add(self, item: K) -> None:
        """Add an item."""
        if item not in self._items:
            self._items[item] = None

    def discard(self, item: K) -> None:
        """Remove an item if it is there."""
        self._items.pop(item, None)

    def update(self, *others: Iterable[K]) -> None:
        """Add items."""
        for item in chain(*others):
            self.add(item)

    def difference_update(self, *others: Iterable[K]) -> None:
        """Remove items."""
        for item in chain(*others):
            self.discard(item)

    def intersection_update(self, *others: Iterable[K]) -> None:
        """Remove what is not in all others."""
        self &= set(self).intersection(*others)

    def symmetric_difference_update(self, other: Iterable[K]) -> None:
        """Remove what both have, and add what only the other one has."""
        self ^= StateSet(dict.fromkeys(other))

    def __repr__(self) -> str:
        return f"{{{repr(list(self))[1:-1]}}}" if self else "set()"

    # For the machine; the dict commits by itself

    def load(self, items: Iterable[K]) -> None:
        """Add items that were checked before."""
        self._items.fill(dict.fromkeys(items))

    def pin(self) -> StateSet[K]:
        """Return the committed items as they are now."""
        return StateSet(self._items.pin())

    def unpin(self, view: Any) -> None:
        """Stop keeping what a view shows."""
        self._items.unpin(view._items)


@_borrowing(list, "copy", "__add__", "__mul__", "__rmul__", "__lt__", "__le__", "__gt__", "__ge__")
class StateList(MutableSequence[V]):
    """A list of immutable values.

    A command that changes it works on a copy: for very many items, a dict is better.
    """

    __slots__ = ("_check", "_data", "_draft", "_touched")

    def __init__(self, check: Check, touched: list[Any]) -> None:
        self._check = check
        self._touched = touched
        self._data: list[V] = []
        self._draft: list[V] | None = None

    def _drafted(self) -> list[V]:
        if self._draft is None:
            self._touched.append(self)
            self._draft = list(self._data)
        return self._draft

    def _shown(self) -> list[V]:
        return self._data if self._draft is None else self._draft

    def __getitem__(self, place: Any) -> Any:
        return self._shown()[place]

    def __len__(self) -> int:
        return len(self._shown())

    def __iter__(self) -> Iterator[V]:
        return iter(self._shown())

    def __setitem__(self, place: Any, value: Any) -> None:
        if isinstance(place, slice):
            value = list(value)
            for item in value:
                self._check(item)
        else:
            self._check(value)
        self._drafted()[place] = value

    def __delitem__(self, place: Any) -> None:
        del self._drafted()[place]

    def insert(self, index: int, value: V) -> None:
        """Insert an item before an index."""
        self._check(value)
        self._drafted().insert(index, value)

    def sort(self, *, key: Callable[[V], Any] | None = None, reverse: bool = False) -> None:
        """Sort the items in place."""
        self._drafted().sort(key=key, reverse=reverse)

    def __eq__(self, other: object) -> bool:
        return self._shown() == (other._shown() if isinstance(other, StateList) else other)

    __hash__ = None  # type: ignore[assignment]  # as a list

    def __radd__(self, other: list[V]) -> list[V]:
        return other + self._shown()

    def __repr__(self) -> str:
        return repr(self._shown())

    # For the machine

    def save(self) -> Any:
        """Return the changes so far, for `restore`."""
        return None if self._draft is None else list(self._draft)

    def restore(self, saved: Any) -> None:
        """Return to the changes of `save`; None forgets all."""
        self._draft = saved

    def commit(self) -> None:
        """Carry out the changes."""
        if self._draft is not None:
            self._data, self._draft = self._draft, None

    def load(self, items: Iterable[V]) -> None:
        """Add items that were checked before."""
        self._data.extend(items)

    def pin(self) -> ListView[V]:
        """Return the committed items as they are now."""
        view = ListView[V](self._check, [])
        view._data = self._data
        return view

    def unpin(self, view: Any) -> None:
        """Do nothing: a commit replaces the items, and leaves those of views alone."""


class ListView(StateList[V]):
    """A list as it was."""

    def _drafted(self) -> list[V]:
        raise TypeError("a query changed the state: expected a command for that")


def copied(value: Any) -> Any:
    """Return a value without containers of the state, which go on changing."""
    copy = _COPIES.get(type(value))
    return value if copy is None else copy(value)


_COPIES: Mapping[type, Callable[[Any], Any]] = {
    StateDict: dict,
    DictView: dict,
    StateSet: set,
    StateList: list,
    ListView: list,
    dict: lambda items: {key: copied(value) for key, value in items.items()},
    list: lambda items: [*map(copied, items)],
    tuple: lambda items: tuple(map(copied, items)),
}
