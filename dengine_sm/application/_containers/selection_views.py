"""The views `keys()`, `values()` and `items()` of a `Selection`, and the base class of all four."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Iterator, Set
from copy import deepcopy
from itertools import islice
from typing import Any, ClassVar, Generic, TypeVar, overload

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
from dengine_sm.application._types.misfits import IS_REPLAYING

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
        return reader.read([reader.entries(spans, reverse)], self._form)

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
        entries = reader.entries(selection._spans, selection._reverse)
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


class _View(Rows, Generic[T]):
    """A view of the rows that were selected when it was made, without those deleted since.

    Each loop starts at the first row, until `next` or `close` makes the view an iterator.
    """

    __slots__ = (
        "_is_iterator",
        "_is_of_call",
        "_loop",
        "_reader",
        "_resumes",
        "_selection",
        "_waiting",
    )

    def __init__(self, selection: Any, reader: Reader) -> None:
        self._selection = selection
        self._reader = reader
        self._is_iterator = False
        self._resumes = self._form is not ITEMS and IS_REPLAYING.get()
        """Whether a second loop continues the first, as in a log of `machine NAME/1`. That ends if
        `len` is called before a row is read.
        """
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
        if self._resumes and self._loop is not None:
            self._is_iterator = True

        if not self._is_iterator:
            selection = self._selection
            reader = self._reader
            self._waiting = waiting = [reader.entries(selection._spans, selection._reverse)]
            self._loop = reader.read(waiting, self._form)

        loop: Iterator[T] = self._loop
        return loop

    def __len__(self) -> int:
        waiting = self._waiting
        if waiting or self._loop is None:
            self._resumes = False
        if waiting and not self._reader.may_lack_rows():
            count: int = self._selection._count_ahead(waiting)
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
        if not self._is_iterator:
            if self._loop is None:
                iter(self)
            self._is_iterator = True
        row: T = next(self._loop)
        return row

    def close(self) -> None:
        """Skip the remaining rows, as a generator does."""
        self._loop = iter(())
        self._is_iterator = True

    def _rest(self) -> Selected:
        """Return the rows that a copy of this view would yield; the view still yields them too.

        These are all rows, until `next` or `close` is called on the view. From then on it is used
        up like an iterator, so they are only the rows not yet taken.
        """
        if not self._is_iterator:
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

    def __contains__(self, item: object) -> bool:
        is_pair = isinstance(item, tuple) and len(item) == 2
        return is_pair and bool(self._selection._has_item(self._reader, *item))  # type: ignore[misc]  # a pair


COPIES[SelectedKeys] = COPIES[SelectedValues] = _Iterator._rest
COPIES[SelectedItems] = Rows._copy
