"""Saves what a command changes in place, in values such as lists and pydantic models.

The identity map decodes a mutable value once per call, and returns the same object for each later
read. When the outermost command ends, the map is flushed: each tracked value is encoded again, and
stored if its row differs.

A value is *flat* if its parts cannot change in place, as in a list of numbers. The map remembers
the parts of a flat value, and comparing them usually shows without encoding whether the value has
changed. The parts are immutable, so queries share them through a cache. Each query builds its own
value from the cached parts, instead of decoding a row.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, KeysView, Mapping
from contextlib import contextmanager
from sys import getrefcount
from typing import Any, TypeVar

from dengine_sm._base.reporting.log_once import warn_once
from dengine_sm.application._containers import aliases
from dengine_sm.application._containers.change_detection import Watch
from dengine_sm.application._containers.containers import (
    COPIES,
    Changes,
    Container,
    StateDict,
    StateList,
)
from dengine_sm.application._containers.indexes import Order
from dengine_sm.application._containers.labels import WRONG_VALUE
from dengine_sm.application._containers.layout import PLAIN, Column
from dengine_sm.application._containers.tracked import Save, Slot, Tracked
from dengine_sm.application._containers.undo import UndoLog
from dengine_sm.application._refused_code import RefusedCode, refuse, running_name
from dengine_sm.storage._overlay import Overlay

K = TypeVar("K")
V = TypeVar("V")

_SWEPT = 64
"""The number of values that a query loads between two evictions of those it no longer uses."""
_MANY_HELD = 100
"""A table's index lookups are counted only while the command holds more of its rows than this."""
_MANY_COMPARISONS = 200_000
"""A command gets a warning about quadratic time if it holds more than `_MANY_HELD` rows of a table,
and its index lookups have checked such rows more than this many times in all.
"""
_QUADRATIC = (
    "%s takes quadratic time: it holds many rows of a table, and each index lookup checks them for "
    "changes in place. Hold the keys instead of the rows, or loop over values() without a list"
)


class _Call:
    """The undo record of a nested call, which is a command or query that another one has called.

    `reached` has what the identity map held at each slot before the call touched the slot.
    `objects` can undo the call's changes to those values, and `arguments` can undo the call's
    changes to its own arguments.
    """

    __slots__ = ("arguments", "objects", "reached")

    def __init__(self) -> None:
        self.reached: dict[Slot, Tracked | None] = {}
        self.objects = UndoLog()
        self.arguments = UndoLog()


class IdentityMap:
    """Tracks the mutable values that a call has read from the state, and saves those it changes.

    That is how `self.orders[1].paid = True` gets stored. Each nested call gets a savepoint, so that
    its changes can be undone if it fails.
    """

    def __init__(self) -> None:
        self._held: dict[Slot, Tracked] = {}
        self._calls: list[_Call] = []
        self._indexed: dict[bytes, dict[Any, tuple[Watch, int] | None]] = {}
        """For each table with indexes, the rows that the command has read and may still change.

        Such changes have to be saved before an index lookup. A row maps to None from each read
        until the next lookup. After that, it maps to a `Watch` that notices changes, and to the
        value of `_lookups` when the watching began.
        """
        self._lookups = self._comparisons = 0
        self._has_stored = False
        self.orders: dict[bytes, Mapping[str, Order]] = {}
        """For each table, the `Order` of its keys and of each index, by the key of its header row.

        They tell which fields of a row have to be watched for changes.
        """
        self.recent: list[Slot] | None = None
        """The slots of the values that the running query has loaded lately; None in a command.

        When the list is full, the values that the query no longer uses are dropped to save memory.
        """
        self.read_from: dict[int, Slot] = {}
        """The slot of each value that the command has read from a table, by the value's `id`."""
        self.checks: list[Callable[[], None]] = []
        """The checks of unique indexes, which run when the outermost call ends."""
        self.queries = 0
        """How many of the running calls are queries."""

    def _note(self, slot: Slot) -> Tracked | None:
        tracked = self._held.get(slot)
        if not self._calls:
            return tracked

        call = self._calls[-1]
        if slot not in call.reached:
            call.reached[slot] = tracked
            if tracked is not None:
                call.objects.record([tracked.value])
        return tracked

    def load(self, slot: Slot, row: bytes, column: Column, save: Save) -> Any:
        """Return the decoded value of the row at `slot`, and track the value for changes.

        While the value is tracked, each call for that slot returns the same object. If the value is
        changed, `save(place, tracked)` will write it back.
        """
        tracked = self._note(slot) if self._calls else self._held.get(slot)
        if tracked is not None:
            return tracked.value

        recent = self.recent
        cache = column.contents_cache
        # Only queries use the cache (`recent` is None in a command). A command mostly replaces the
        # rows that it reads, so their cached parts would not be needed again.
        if recent is None or cache is None or not cache.is_repeated(row):
            tracked = Tracked(column.unpack(row), row, column, save)
        elif contents := cache.get((column, row)):
            tracked = Tracked(column.contents.rebuild(contents), row, column, save, contents)  # type: ignore[misc, union-attr]  # a column with this cache has both
        else:
            tracked = Tracked(column.unpack(row), row, column, save)
            cache.put((column, row), tracked.contents)

        self._held[slot] = tracked
        if recent is not None and tracked.contents is not None:
            if len(recent) == _SWEPT:
                self._sweep(recent)
            recent.append(slot)

        return tracked.value

    def _sweep(self, recent: list[Slot]) -> None:
        """Stop tracking the unchanged values at the slots `recent` that the query no longer holds.

        A query that scans many rows thus needs little memory.
        """
        held = self._held
        references = _FEWEST_REFERENCES
        for slot in recent:
            tracked = held.get(slot)
            if tracked and getrefcount(tracked.value) == references and not tracked.has_changed():
                del held[slot]
        recent.clear()

    def put(self, slot: Slot, tracked: Tracked) -> None:
        """Track a value that the command has stored, since it may still change it in place."""
        self._note(slot)
        self._held[slot] = tracked
        self._has_stored = True

    def is_row(self, field: bytes, value: object) -> bool:
        """Tell whether the command has read `value` from a table, which still has it there."""
        slot = self.read_from.get(id(value))
        if slot is None or slot[0] != field:
            return False
        tracked = self._held.get(slot)
        return tracked is not None and tracked.value is value

    def take(self, slot: Slot) -> Tracked | None:
        """Stop tracking the value at `slot`; return its `Tracked`, or None if there was none."""
        self._note(slot)
        return self._held.pop(slot, None)

    def take_all(self, field: bytes) -> dict[Slot, Tracked]:
        """Stop tracking the values of a field, and return them."""
        taken = {slot: tracked for slot, tracked in self._held.items() if slot[0] == field}
        for slot in taken:
            self.take(slot)
        return taken

    def detached(self, field: bytes, held: dict[Slot, Tracked]) -> IdentityMap:
        """Return a separate identity map for the old container of a field that was assigned to.

        The command may still use the old container, but those changes must not reach the state.
        `held` has the container's tracked values, as `take_all` has returned them.
        """
        separate = IdentityMap()
        separate._held = held
        separate.orders = self.orders
        if field in self._indexed:
            separate._indexed[field] = dict.fromkeys(self._indexed[field])
        return separate

    def note_indexed(self, field: bytes, place: Any) -> None:
        """Note that a command has got a row of an indexed table, and so may change that row.

        The next index lookup then checks the row for changes first.
        """
        if self.recent is None:
            self._indexed.setdefault(field, {})[place] = None

    def save_indexed(self, field: bytes) -> bool:
        """Save the rows of a table that the command has mutated; return whether there were any.

        This runs before each index lookup, so that the index is up to date. It does nothing while a
        query runs. A row has to be checked each time, for as long as the command holds a reference
        to the row. Finding out whether the command still holds one is costly, so that is done only
        after 1, 2, 4, 8 and so on lookups.
        """
        if self.queries or not (places := self._indexed.get(field)):
            return False

        now = self._lookups = self._lookups + 1
        due = [
            place
            for place, watched in places.items()
            if watched is None or (now - watched[1]).bit_count() == 1 or watched[0].has_changed()
        ]
        has_saved = False
        for place in due:
            has_saved |= self._save_and_watch(field, place)

        if len(places) > _MANY_HELD:
            self._comparisons += len(places)
            if self._comparisons > _MANY_COMPARISONS:
                warn_once("dengine_sm.application", _QUADRATIC, running_name())

        return has_saved

    def has_unsaved(self, field: bytes) -> bool:
        """Tell whether a table's values may have in-place changes that its indexes lack.

        While a query runs, the answer is always False.
        """
        if self.queries or not (places := self._indexed.get(field)):
            return False
        return any(watched is None or watched[0].has_changed() for watched in places.values())

    def _save_and_watch(self, field: bytes, place: Any) -> bool:
        """Store a table's value if it was changed in place, and return whether it was.

        If the command still holds a reference to the value, it is watched for further changes.
        """
        places = self._indexed[field]
        tracked = self._held.get((field, place))
        # Drop the old `Watch` first. `is_held` would take its references for the command's own.
        since = (places[place] or (None, self._lookups))[1]
        places[place] = None
        if tracked is None:
            del places[place]
            return False

        try:
            if has_changed := tracked.has_changed():
                row = tracked.column.pack(tracked.value)
                tracked.save(place, tracked)
                tracked = tracked.saved_as(row)
                self.put((field, place), tracked)
        except (TypeError, ValueError):  # the value may be valid by the end of the command
            refuse(RefusedCode.INVALID_ROW)
            return False

        # An index that is inherited from an earlier version has no types. Its paths have only the
        # stored names of the fields, and not the class's names, so the whole value is watched.
        paths: set[tuple[str, ...]] = set()
        for order in self.orders[field].values():
            for path in order.paths:
                paths.add(path if order.types else ())

        watch = Watch(tracked.value, paths)
        if watch.is_held(_FEWEST_REFERENCES):
            places[place] = watch, since
        else:
            del places[place]

        return has_changed

    def flush(self, *, for_query: bool = False) -> None:
        """Save the tracked values that have changed, check the unique indexes, and empty the map.

        `for_query` says that a query uses the map next, so that unused values may be dropped.
        """
        held, self._held = self._held, {}
        self._indexed = {}
        self.read_from = {}
        self.recent = [] if for_query else None
        self._comparisons = 0
        try:
            for (_, place), tracked in held.items():
                try:
                    if tracked.has_changed():
                        tracked.save(place, tracked)
                        self._has_stored = True
                except WRONG_VALUE as exc:
                    tracked.save.__self__._name_place(exc, place)  # type: ignore[attr-defined]  # a method
                    raise

            if self._has_stored:
                aliases.check(held.items())

            for check in self.checks:
                check()
        finally:
            self.checks = []
            self._has_stored = False

    def prepare_query(self) -> None:
        """Save the mutated rows of all indexed tables, before a command calls a query.

        The query's index lookups have to see those changes, and a query cannot save them itself.
        """
        for field in [*self._indexed]:
            self.save_indexed(field)

    def begin(self, arguments: Iterable[Any]) -> None:
        """Make a savepoint for a call from within another command or query."""
        call = _Call()
        self._calls.append(call)
        # An argument can be a part of the state only if some value is tracked.
        if self._held:
            call.arguments.record(arguments)

    def has_changed(self) -> bool:
        """Tell whether the innermost nested call has changed a part of the state in place."""
        call = self._calls[-1]
        loaded = [self._held.get(slot) for slot, before in call.reached.items() if before is None]
        if call.objects.changed_beyond_caches() or any(
            tracked and tracked.has_changed() for tracked in loaded
        ):
            return True
        changed = call.arguments.changed_beyond_caches()
        return bool(changed and changed & self._objects())

    def _objects(self) -> KeysView[int]:
        undo_log = UndoLog()
        undo_log.record(tracked.value for tracked in self._held.values())
        return undo_log.keys()

    def release(self) -> None:
        """End a nested call that has succeeded, and pass its undo records to the call around it."""
        call = self._calls.pop()
        if self._calls:
            outer = self._calls[-1]
            for slot, tracked in call.reached.items():
                outer.reached.setdefault(slot, tracked)
            for key, snapshot in call.objects.items():
                outer.objects.setdefault(key, call.arguments.get(key, snapshot))

    def rollback(self, *, is_outermost: bool) -> None:
        """End a call that has failed, and undo its in-place changes.

        After the outermost call, the tracked values are only forgotten, so that none is saved.
        """
        if is_outermost:
            self._held = {}
            self._calls = []
            self._indexed = {}
            self.read_from = {}
            self.checks = []
            self.recent = None
            return

        call = self._calls.pop()
        for slot, tracked in call.reached.items():
            self._held.pop(slot, None)
            if tracked is not None:
                self._held[slot] = tracked
                if slot[0] in self._indexed:
                    self.note_indexed(*slot)

        arguments = call.arguments.changed()
        call.objects.restore(call.objects.changed())
        # The arguments are restored last, because they were recorded first, and so have the oldest
        # contents.
        call.arguments.restore(call.arguments.changed())
        # Arguments that are no part of the state, such as a list of errors, keep their changes.
        if arguments:
            arguments.restore(arguments.keys() - self._objects())


_UNUSED = Tracked([], b"", PLAIN, lambda *_: None)
_FEWEST_REFERENCES = getrefcount(_UNUSED.value)
"""The reference count of a value that only the identity map holds."""


@contextmanager
def atomically(rows: Overlay, identity_map: IdentityMap | None) -> Iterator[None]:
    """Roll back the changes of a block if it raises."""
    savepoint = rows.savepoint()
    if identity_map is not None:
        identity_map.begin(())

    try:
        yield
        rows.settle()
    except BaseException:
        rows.rollback(savepoint)
        if identity_map is not None:
            identity_map.rollback(is_outermost=False)
        raise

    rows.release(savepoint)
    if identity_map is not None:
        identity_map.release()


class _Tracking(Container):
    """A container whose values are loaded through an identity map."""

    __slots__ = ()
    identity_map: IdentityMap

    def _move(self, rows: Overlay, identity_map: Any) -> None:
        self._rows = rows
        self.identity_map = identity_map  # type: ignore[misc]  # subclasses have the slot

    def clear(self) -> None:
        """Remove everything, in constant time."""
        super().clear()
        self.identity_map.take_all(self._key)


class TrackingDict(_Tracking, StateDict[K, V]):
    """A dict of mutable values."""

    __slots__ = ("identity_map",)

    def _save(self, item: bytes, tracked: Tracked) -> None:
        old = self._present(self._rows.get(item))
        row = self._values.replacing(self._values.pack(tracked.value), old[8:])
        self._rows.update({item: old[:8] + row})

    def _name_place(self, error: Exception, item: bytes) -> None:
        key = self._item_in(self._present(self._rows.get(item)))[0]
        self._label.add_row(error, self._keys.unpack(key))

    def _value(self, item: bytes, row: bytes) -> V:
        value: V = self.identity_map.load((self._key, item), row[8:], self._values, self._save)
        return value

    def __setitem__(self, key: K, value: V) -> None:
        super().__setitem__(key, value)
        item, row = self._item(key)
        packed = self._present(row)[8:]
        tracked = Tracked(value, packed, self._values, self._save, is_assigned=True)
        self.identity_map.put((self._key, item), tracked)

    def __delitem__(self, key: K) -> None:
        item = self._item(key)[0]
        super().__delitem__(key)
        self.identity_map.take((self._key, item))


class TrackingList(_Tracking, StateList[V]):
    """A list of mutable values."""

    __slots__ = ("identity_map",)

    def _save(self, position: int, tracked: Tracked) -> None:
        header = self._header()
        column = self._values
        index = position - header[1]
        row = column.replacing(column.pack(tracked.value), self._row(header, index))
        super()._splice(index, index + 1, [row])

    def _name_place(self, error: Exception, position: int) -> None:
        self._label.add_row(error, position - self._header()[1])

    def __getitem__(self, place: Any) -> Any:
        if isinstance(place, slice):
            return [self[index] for index in range(len(self))[place]]
        header = self._header()
        index = self._index(place)
        slot = self._key, header[1] + index
        return self.identity_map.load(slot, self._row(header, index), self._values, self._save)

    def __iter__(self) -> Iterator[V]:
        index = 0
        removals = self._removals
        while index < (length := len(self)):
            yield self[index]
            index += 1
            if self._removals != removals:
                self._refuse_going_on(index, length)

    def _splice(self, start: int, stop: int, new: list[bytes], also: Changes | None = None) -> None:
        """Replace a range of items, and move the tracked values of the items that shift."""
        length, first, *_ = self._header()
        super()._splice(start, stop, new, also)

        shift = self._header()[1] - first
        growth = len(new) - (stop - start)
        for index in range(start, stop):
            self.identity_map.take((self._key, first + index))

        moved = range(start) if shift else range(stop, length if growth else stop)
        for index, tracked in [
            (index, self.identity_map.take((self._key, first + index))) for index in moved
        ]:
            if tracked is not None:
                self.identity_map.put((self._key, first + index + (shift or growth)), tracked)

    def __setitem__(self, place: Any, value: Any) -> None:
        if not isinstance(place, slice):
            position = self._index(place, "list assignment")
            place = slice(position, position + 1)
            value = [value]

        values = [*value]
        start, stop, step = place.indices(len(self))
        if step != 1:
            start = 0
            stop = len(self)
            given = values
            values = [*self]
            values[place] = given

        rows = self._packed(values, range(start, stop))
        self._splice(start, max(start, stop), rows)
        for position, (item, row) in enumerate(
            zip(values, rows, strict=True), self._header()[1] + start
        ):
            tracked = Tracked(item, row, self._values, self._save, is_assigned=True)
            self.identity_map.put((self._key, position), tracked)

    def __delitem__(self, place: Any) -> None:
        if isinstance(place, slice) and place.step not in (None, 1):
            values = [*self]
            del values[place]
            self[:] = values
        else:
            super().__delitem__(place)

    def append(self, value: V) -> None:
        """Add an item at the end."""
        self[len(self) :] = [value]

    def reverse(self) -> None:
        """Reverse the items in place."""
        self[:] = self[::-1]

    def __imul__(self, count: int) -> TrackingList[V]:
        self[:] = self[:] * count
        return self


COPIES[TrackingDict] = COPIES[StateDict]
COPIES[TrackingList] = COPIES[StateList]
