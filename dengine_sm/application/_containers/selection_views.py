"""The views `keys()`, `values()` and `items()` of a `Selection`, and the base class of all four."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Iterator, Set
from copy import deepcopy
from enum import Enum, auto
from itertools import islice
from typing import Any, ClassVar, Generic, TypeVar, overload

from dengine_sm.application._code_warnings import WarningKind, is_strict, warn
from dengine_sm.application._containers.containers import COPIES, StateList
from dengine_sm.application._containers.table_reader import (
    ITEMS,
    KEYS,
    PACKED,
    VALUES,
    Form,
    Reader,
)
from dengine_sm.application._types.coercion import Selected, SelectedPairs

K = TypeVar("K")
V = TypeVar("V")
T = TypeVar("T")

MOST_ROWS = 1 << 62
_SHOWN = 20


class Rows:
    """The base of a `Selection` and its views: the selected rows as keys, values or items."""

    __slots__ = ()
    _form: ClassVar[Form]

    def _source(self, *, pins: bool = False) -> tuple[Any, Reader]:
        """Return the underlying selection, and a reader of its table.

        Pass `pins=True` if the table may change while the reader is in use.
        """
        raise NotImplementedError

    def _from(self, offset: int, *, is_backwards: bool = False) -> Iterator[Any]:
        """Return an iterator of the rows that skips the first `offset` of them.

        With `is_backwards`, the iterator starts from the last row.
        """
        selection, reader = self._source(pins=True)
        spans = selection._spans
        reverse = bool(selection._reverse) != is_backwards
        if offset:
            spans = selection._skip(reader, spans, offset, reverse)[1]
        return reader.read([selection._entries(reader, spans, reverse)], self._form)

    def _count(self) -> int:
        selection, reader = self._source()
        count: int = selection._skip(reader, selection._spans, MOST_ROWS, False)[0]
        return count

    def _slice(self, part: slice) -> list[Any]:
        counts_back = any(
            operator.index(number or 0) < 0 for number in (part.start, part.stop, part.step)
        )
        places = range(self._count() if counts_back else MOST_ROWS)[part]
        if not places:
            return []
        first, last = sorted((places[0], places[-1]))
        rows = [*islice(self._from(first), 0, last - first + 1, min(abs(places.step), MOST_ROWS))]
        return rows if places.step > 0 else rows[::-1]

    def _copy(self) -> Selected:
        return (SelectedPairs if self._form is ITEMS else Selected)(self._from(0))

    def __bool__(self) -> bool:
        selection, reader = self._source()
        entries = selection._entries(reader, selection._spans, selection._reverse)
        return any(reader.read([entries], PACKED))

    def __reversed__(self) -> Iterator[Any]:
        return self._from(0, is_backwards=True)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, list | StateList | Rows):
            return NotImplemented
        return self._copy() == (other._copy() if isinstance(other, Rows) else other)

    def __deepcopy__(self, memo: dict[int, Any]) -> Selected:
        return deepcopy(self._copy(), memo)

    def __reduce__(self) -> Any:
        return list, ([*self._copy()],)

    def __repr__(self) -> str:
        rows = [*map(repr, islice(self._from(0), _SHOWN + 1))]
        if len(rows) > _SHOWN:
            rows[_SHOWN:] = ["..."]
        return f"{type(self).__name__}([{', '.join(rows)}])"


class _Use(Enum):
    """How a view such as `selection.keys()` has been used so far.

    This decides whether the next loop over the view starts at the first row, as over a list, or
    continues where the last loop stopped, as over an iterator.
    """

    NOT_YET = auto()
    LOOP = auto()
    COLLECTION = auto()
    ITERATOR = auto()


_NOT_YET, _LOOP, _COLLECTION, _ITERATOR = _Use


class _View(Rows, Generic[T]):
    """A view of the rows that were selected when it was made, without those deleted since.

    By default, a second loop over a view continues where the first one stopped. Programs for
    earlier releases rely on that: they call `islice(view, 100)` until it yields nothing. Each loop
    starts at the first row only in a view of items, in a strict machine, or after `list` or
    `sorted` has asked for the view's length.
    """

    __slots__ = ("_is_of_call", "_loop", "_reader", "_selection", "_use", "_waiting")
    _first_use: ClassVar[_Use] = _NOT_YET

    def __init__(self, selection: Any, reader: Reader) -> None:
        self._selection = selection
        self._reader = reader
        self._use = self._first_use
        self._is_of_call: bool = reader._table._rows.has_savepoint
        self._loop: Any = None
        """The generator of the latest loop over this view."""
        self._waiting: list[Any] | None = None
        """The index entries that the latest `iter(view)` will read, wrapped in a list so that `len`
        can count them first. The iterator empties the list when it reads its first row.
        """

    def _source(self, *, pins: bool = False) -> tuple[Any, Reader]:
        # A view can outlive the command that made it, for example in a field of a `Rejected`. Its
        # reader may then refer to rows that were rolled back, so a new reader is opened.
        if self._has_outlived_call():
            return self._selection, self._selection._open(pins)
        return self._selection, self._reader

    def _has_outlived_call(self) -> bool:
        return self._is_of_call and self._reader.may_be_torn()

    def __iter__(self) -> Iterator[T]:
        use = self._use
        if use is _LOOP and is_strict():
            self._use = use = _COLLECTION

        if use is _NOT_YET or use is _COLLECTION:
            selection = self._selection
            reader = self._reader
            entries = selection._entries(reader, selection._spans, selection._reverse)
            self._waiting = waiting = [entries]
            self._loop = reader.read(waiting, self._form)
            if use is _NOT_YET:
                self._use = _LOOP
        elif use is _LOOP:
            warn(WarningKind.SECOND_LOOP, self._form)
            self._use = _ITERATOR

        loop: Iterator[T] = self._loop
        return loop

    def __len__(self) -> int:
        waiting = self._waiting
        if self._use is _NOT_YET or (waiting and self._use is _LOOP):
            self._use = _COLLECTION
        if waiting and not self._reader.may_lack_rows():
            count: int = self._selection._count_ahead(self._reader, waiting)
            return count
        return self._count()

    @overload
    def __getitem__(self, place: int) -> T: ...
    @overload
    def __getitem__(self, place: slice) -> list[T]: ...
    def __getitem__(self, place: Any) -> Any:
        if isinstance(place, slice):
            return self._slice(place)
        index = operator.index(place)
        for row in self._from(max(index, ~index), is_backwards=index < 0):
            return row
        raise IndexError("selection index out of range")

    def __contains__(self, value: object) -> bool:
        return value in self._from(0)

    def index(self, value: Any, start: int = 0, stop: int = MOST_ROWS) -> int:
        """Return the first position of a value, or raise ValueError."""
        return self._copy().index(value, start, stop)

    def count(self, value: Any) -> int:
        """Return how often a value occurs."""
        return operator.countOf(self._from(0), value)


class _Iterator(_View[T]):
    """A view of a selection that also supports `next`, as an iterator does."""

    __slots__ = ()

    def __next__(self) -> T:
        if self._use is not _ITERATOR:
            if self._loop is None:
                iter(self)
            self._use = _ITERATOR
        row: T = next(self._loop)
        return row

    def close(self) -> None:
        """Skip the remaining rows, as a generator does."""
        self._loop = iter(())
        self._use = _ITERATOR

    def _rest(self) -> Selected:
        """Return a list of the rows that are left, without using up the view.

        If the view has been used as an iterator, as with `next`, these are the rows not yet taken.
        Otherwise they are all rows, even if a loop has gone through them.
        """
        if self._use is not _ITERATOR:
            return self._copy()
        if self._has_outlived_call():
            raise TypeError("expected a list of the remaining rows, since the call has ended")
        rest = Selected(self._loop)
        self._loop = iter([*rest])
        return rest

    def __deepcopy__(self, memo: dict[int, Any]) -> Selected:
        return deepcopy(self._rest(), memo)


def _set_operator(function: Callable[[Any, Any], Any], *, is_reflected: bool = False) -> Any:
    def run(self: Any, other: Any) -> Any:
        sides = self._plain(), other._plain() if isinstance(other, _SetLike) else other
        return function(*sides[:: -1 if is_reflected else 1])

    return run


class _SetLike(_View[T]):
    """A view with the operators of a dict's keys and items."""

    __slots__ = ()

    def _plain(self) -> Set[Any]:
        rows = self._from(0)
        return dict(rows).items() if self._form is ITEMS else dict.fromkeys(rows).keys()

    __and__, __or__, __sub__, __xor__ = map(
        _set_operator, (operator.and_, operator.or_, operator.sub, operator.xor)
    )
    __lt__, __le__, __gt__, __ge__ = map(
        _set_operator, (operator.lt, operator.le, operator.gt, operator.ge)
    )
    __rand__ = __and__
    __ror__ = __or__
    __rxor__ = __xor__
    __rsub__ = _set_operator(operator.sub, is_reflected=True)

    def isdisjoint(self, other: Iterable[Any]) -> bool:
        """Tell whether the view has no item in common with another collection."""
        return not any(item in self for item in other)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, Set | _SetLike):
            return self._plain() == (other._plain() if isinstance(other, _SetLike) else other)
        return super().__eq__(other)


class SelectedKeys(_Iterator[K], _SetLike[K]):
    """The keys of a selection."""

    __slots__ = ()
    _form = KEYS

    def __contains__(self, key: object) -> bool:
        return bool(self._selection._lookup(self._reader, key))


class SelectedValues(_Iterator[V]):
    """The values of a selection."""

    __slots__ = ()
    _form = VALUES


class SelectedItems(_SetLike[tuple[K, V]]):
    """The keys and values of a selection."""

    __slots__ = ()
    _form = ITEMS
    _first_use = _COLLECTION

    def __contains__(self, item: object) -> bool:
        is_pair = isinstance(item, tuple) and len(item) == 2
        return is_pair and bool(self._selection._has_item(self._reader, *item))  # type: ignore[misc]  # a pair


COPIES[SelectedKeys] = COPIES[SelectedValues] = _Iterator._rest
COPIES[SelectedItems] = Rows._copy
