"""Counts the types of the keys in a value, to notice that a load has changed them, as JSON does.

The values at one *place*, such as all values of a dict, are handled together, so that the
interpreter's built-in functions do the work for each key.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Any

from dengine_sm._adapters.simple.attributes import Kind, fields_of, kind_of

SAMPLE = 50_000
"""How many values at one place are looked into while commands wait. All their keys are counted."""
_MOST_PLACES = 256
_ALIKE = str, bytes, int, tuple
"""A key of a subclass of these types, such as a `StrEnum`, equals a key of the type itself."""

KeyTypes = dict[str, Counter[str]]
"""For each place, the number of keys of each type. The members of a set count as keys."""


def key_types(value: object, machine: object, most: int | None) -> KeyTypes:
    """Count the keys in an attribute of `machine`; look into `most` values at each place."""
    counts: KeyTypes = {}
    seen = {id(machine)}
    places: deque[tuple[str, Iterable[object]]] = deque([("", [value])])
    for _ in range(_MOST_PLACES):
        if not places:
            break

        place, values = places.popleft()
        holders = _new_holders([*islice(values, most)], seen)
        mappings = holders[Kind.MAPPING]
        if mappings or holders[Kind.SET]:
            keyed = [*map(dict.keys, mappings), *holders[Kind.SET]]
            counts[place] = _count(chain.from_iterable(keyed))
            if counts[place]["tuple"]:
                keys = islice(chain.from_iterable(keyed), most)
                tuples = (key for key in keys if isinstance(key, tuple))
                counts[f"{place}()"] = _count(chain.from_iterable(tuples))

        if mappings or holders[Kind.SEQUENCE]:
            items = chain(map(dict.values, mappings), holders[Kind.SEQUENCE])
            places.append((f"{place}[]", chain.from_iterable(items)))
        places += ((f"{place}.{name}", column) for name, column in _columns(holders[Kind.OBJECT]))

    return counts


def changed_type(saved: KeyTypes, loaded: KeyTypes) -> str:
    """Describe a type of keys that has given way to another one; empty if none has.

    Keys that are only missing, such as tombstones, are no change of type.
    """
    for place in saved:
        if place in loaded:
            fewer = saved[place] - loaded[place]
            more = loaded[place] - saved[place]
            if fewer and more:
                return f"a key of the type {min(fewer)} has become {more.most_common(1)[0][0]}"
    return ""


def _new_holders(values: list[object], seen: set[int]) -> defaultdict[Kind, list[Any]]:
    """Return the containers and objects among `values` that are not in `seen`, and add them."""
    holders: defaultdict[Kind, list[Any]] = defaultdict(list)
    classes: set[type] = {*map(type, values)}
    if kinds := {cls: kind for cls in classes if (kind := kind_of(cls))}:
        for value in values:
            if type(value) in kinds and id(value) not in seen:
                seen.add(id(value))
                holders[kinds[type(value)]].append(value)
    return holders


def _columns(objects: list[object]) -> Iterator[tuple[str, list[object]]]:
    """Yield the name of each attribute of some objects, with all its values."""
    columns = defaultdict(list)
    for fields in map(fields_of, objects):
        for name, value in fields.items():
            columns[name].append(value)
    yield from sorted(columns.items())


def _count(keys: Iterable[object]) -> Counter[str]:
    counts: Counter[str] = Counter()
    for cls, count in Counter(map(type, keys)).items():
        counts[next((base for base in _ALIKE if issubclass(cls, base)), cls).__name__] += count
    return counts
