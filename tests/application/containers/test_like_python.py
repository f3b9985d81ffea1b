"""Every method and operator of Python's collections, on fields, views and selections."""

from __future__ import annotations

import copy
import operator
import re
from collections import abc
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from random import Random
from types import new_class

import pytest
from support.effort import EFFORT

from dengine_sm import Machine, Table, table
from dengine_sm.application import Selection
from dengine_sm.application._containers.selection_views import SelectedItems

KEYS = range(-2, 7)
OURSELVES = object()


@dataclass(order=True)
class Cell:
    n: int


@dataclass(frozen=True, order=True)
class Frozen:
    n: int


def field(annotation, contents, **members):
    body = {"__annotations__": {"held": annotation}, "__module__": __name__, **members}
    machine = new_class("Holder", (Machine,), {}, lambda names: names.update(body))()

    def fill(plain):
        machine.held = copy.deepcopy(plain)
        machine.__scope__.commit()
        return machine.held

    return lambda random: (fill(plain := contents(random)), plain)


def some_keys(random):
    return random.sample(KEYS, random.randrange(6))


def rows_of(value, random, order=list):
    return {key: value(random.randrange(4)) for key in order(some_keys(random))}


def view_of(make, name, model=None):
    def view(random):
        ours, plain = (getattr(one, name)() for one in make(random))
        return ours, model(plain) if model else plain

    return view


def selection_of(make, model):
    def select(random):
        ours, plain = make(random)
        reverse = random.random() < 0.5
        rows = sorted(plain.items(), key=lambda row: (row[1], row[0]), reverse=reverse)
        selected = ours.index("n").range(1, reverse=reverse)
        return selected, model(row for row in rows if row[1].n >= 1)

    return select


def subjects():
    """Yield a name, the class of the values, and what makes ours and Python's counterpart."""
    yield "set", int, field(set[int], lambda random: {*some_keys(random)})
    for value in Frozen, Cell:
        items = partial(lambda value, random: [*rows_of(value, random).values()], value)
        yield "list", value, field(list[value], items)
        mappings = {
            "dict": field(dict[int, value], partial(rows_of, value)),
            "table": field(
                Table[int, value], partial(rows_of, value, order=sorted), held=table(indexes=["n"])
            ),
        }
        mappings["selection"] = selection_of(mappings["table"], dict)
        yield "selection as a list", value, selection_of(mappings["table"], list)
        for kind, make in mappings.items():
            yield kind, value, make
            for name in "keys", "values", "items":
                yield f"{kind}.{name}", value, view_of(make, name)
                if kind == "selection":
                    yield f"{kind}.{name} as a list", value, view_of(make, name, list)


INTERFACES = (abc.MutableMapping, abc.MutableSequence, abc.MutableSet)
NO_OPERATIONS = {*dir(object), *dir(abc.Sized), "__class_getitem__", "__contains__"} - {
    *("__eq__", "__ne__", "__lt__", "__le__", "__gt__", "__ge__", "__repr__"),
    *("__len__", "__contains__"),
}
BUILT_IN = {"__len__": len, "__iter__": iter, "__reversed__": reversed, "__repr__": repr}


def operations_of(plain):
    """Return each operation by its name, as a function of the collection and the arguments."""
    interfaces = [one for top in INTERFACES for one in top.__mro__ if isinstance(plain, one)]
    names = {name for one in (type(plain), *interfaces) for name in dir(one)} - NO_OPERATIONS
    found = {"bool": bool, "copy.copy": copy.copy, "in": operator.contains}
    for name in sorted(name for name in names if re.fullmatch(r"__\w+__|[a-z_]*", name)):
        if name in BUILT_IN or (hasattr(operator, name) and name.startswith("__")):
            found[name] = BUILT_IN.get(name) or getattr(operator, name)
        elif name.startswith("__r"):
            found[name] = partial(reflected, getattr(operator, name.replace("r", "", 1)))
        elif not name.startswith("_") or name.startswith("__"):
            found[name] = partial(called, name)
    return found


def reflected(function, ours, other):
    return function(other, ours)


def called(name, ours, *arguments):
    member = getattr(ours, name)
    return member(*arguments) if callable(member) else dict(member)


def arguments_for(random, value, plain):
    """Yield no argument, each kind of argument, and some combinations."""

    def pool():
        rows, near = rows_of(value, random), [*plain][: random.choice([2, 9])]
        part = slice(*(random.choice([None, *KEYS]) for _ in range(random.choice([2, 3]))))
        key, one = random.choice(KEYS), value(random.randrange(4))
        simple = [key, random.choice(KEYS), one, (key, one), part, "a", OURSELVES, *near[:1]]
        same = [dict(plain)] if isinstance(plain, dict) else []
        return [*simple, near, *same, rows, [*rows], {*rows}, [*rows.values()], [*rows.items()]]

    yield ()
    yield from ((rare,) for rare in ([], {}, set(), slice(None, None, 0), [*plain][::-1]))
    with suppress(TypeError):  # a `Cell` has no hash
        yield ({*plain},)
    for _ in range(2 * EFFORT):
        yield from ((one,) for one in pool())
        key, _, one, _, part, *_, values, _ = pool()
        yield from [(key, one), (part, values), (one, key), (one, key, random.choice(KEYS))]
        yield from ((random.choice(pool()), random.choice(pool())) for _ in range(3))


def outcome(operation, collection, arguments):
    given = [collection if one is OURSELVES else copy.deepcopy(one) for one in arguments]
    try:
        result = operation(collection, *given)
    except Exception as exc:
        return exc
    if result is collection and operation is not copy.copy:
        return "itself"
    return (
        [*result] if isinstance(result, abc.Iterator | abc.MappingView | SelectedItems) else result
    )


def contents(kind, collection):
    if kind in ("dict", "table"):
        return [*collection.items()] if kind == "dict" else sorted(collection.items())
    return sorted(collection) if kind == "set" else [*collection] if kind == "list" else None


SAYS_WHAT_TO_WRITE = re.compile(r"^held\S*: .*expected|^held\[.*\]: .*expected|: write ")
DIFFERENCES = {
    "`repr`": r"(set|table|selection.*|dict\..*|table\..*) __repr__ differs",
    "Order of a set": r"set (__iter__|pop) differs",
    "Order of a table": r"table popitem differs",
    "Some wrong arguments": (
        r"(set __[ir]?(and|or|sub|xor)__|.*\.\w+ copy.copy|.*\.items \w+) accepts"
        r"|selection\S* (in|__contains__|get) accepts|list __setitem__ raises"
        r"|(dict pop|table pop|selection.* in|selection.* __contains__|.*\.items \w+) unhashable"
    ),
    "Iterating a selection": (
        r"selection ((__iter__|__reversed__|in|__contains__) differs|__getitem__ accepts)"
    ),
    "`selection[key]`": r"selection as a list (__getitem__ \w+|in differs|__contains__ differs)",
    "Other methods of a selection or its views": (
        r"selection.* (__(del|set)item__|__[ir]?(add|mul)__|append|clear|copy|extend|insert|mapping"
        r"|pop|remove|reverse|sort) raises|selection (__[ir]?or__|fromkeys|popitem|setdefault"
        r"|update) raises|selection as a list (count|index) \w+"
        r"|selection.* as a list __[gl][et]__ \w+"
    ),
}
"""For the differences that the docstrings list: the subjects, operations and how they differ."""


def as_documented(kind, name, operation):
    """Return what to run on Python's collection, where ours takes more kinds of argument."""
    if (kind, name) == ("list", "pop"):
        return pop_item_or_slice
    if kind.startswith("selection") and name in ("__eq__", "__ne__"):
        return lambda plain, other: operation(comparable(kind.split()[0], plain, other), other)
    return operation


def pop_item_or_slice(plain, place=-1):
    popped = plain[place]
    del plain[place]
    return popped


def comparable(kind, plain, other):
    """Return the rows of a selection or its view as the same kind of collection as another."""
    rows = [*(plain.items() if isinstance(plain, dict) else plain)]
    match kind, other:
        case _, list():
            return rows
        case "selection", dict():
            return dict(rows)
        case "selection.keys", set():
            return {*rows}
        case "selection.items", set():
            return dict(rows).items()
    return plain


def how_they_differ(kind, expected, observed):
    if not isinstance(observed, Exception):
        return "accepts" if isinstance(expected, Exception) else "differs" * (observed != expected)
    if isinstance(observed, type(expected)) or SAYS_WHAT_TO_WRITE.search(str(observed)):
        return ""
    if "unhashable" in str(observed):
        return "unhashable"
    return "" if "selection" in kind and isinstance(expected, Exception) else "raises"


def differences(kind, value, make):
    """Yield each operation that differs from Python's, with an example."""
    random = Random(f"{kind} {value.__name__}")
    for name, operation in operations_of(make(random)[1]).items():
        ours, plain = make(random)
        for arguments in arguments_for(random, value, plain):
            if "selection." in kind:  # a view remembers its loops
                ours = type(ours)(*ours._source())
            before = contents(kind, plain), repr(plain)
            expected = outcome(as_documented(kind, name, operation), plain, arguments)
            observed = outcome(operation, ours, arguments)
            how = how_they_differ(kind, expected, observed)
            if not (how or isinstance(observed, Exception)):
                how = "changes" * (contents(kind, ours) != contents(kind, plain))
            if how:
                yield f"{kind} {name} {how}", f"{before[1]} {arguments}: {expected!r}, {observed!r}"
            if before != (contents(kind, ours), repr(plain)):
                ours, plain = make(random)


@pytest.mark.parametrize(
    ("kind", "value", "make"),
    [pytest.param(*one, id=f"{one[0]} of {one[1].__name__}") for one in subjects()],
)
def test_each_operation_gives_pythons_answer_or_is_documented(kind, value, make):
    rows = re.findall(r"^ *- (.+?): ", f"{Machine.__doc__}{Selection.__doc__}", re.MULTILINE)
    known = "|".join(DIFFERENCES[row] for row in rows if row in DIFFERENCES)

    found = dict(differences(kind, value, make))

    assert {what: one for what, one in found.items() if not re.fullmatch(known, what)} == {}


@pytest.mark.parametrize("annotation", [dict[int, int], Table[int, int]])
def test_the_items_of_a_field_take_a_list_for_a_pair(annotation):
    held, _ = field(annotation, lambda _: {1: 2})(None)

    assert [one in held.items() for one in ([1, 2], [1, 3], [1])] == [True, False, False]
