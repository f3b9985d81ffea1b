"""Counts the types of the keys and dicts in a value, to notice that a load has changed them.

JSON does that: it turns keys into text, and a `defaultdict` into a plain `dict`.

The values at one *place*, such as all values of a dict, are handled together, so that the
interpreter's built-in functions do the work for each key.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator
from itertools import chain, compress, islice
from typing import Any

import attrs

from dengine_sm._adapters.simple.attributes import Kind, fields_of, is_plain_counter, kind_of

SAMPLE = 50_000
"""How many values at one place are looked into while commands wait. All their keys are counted."""
_MOST_PLACES = 256
_ALIKE = str, bytes, int, tuple
"""A key of a subclass of these types, such as a `StrEnum`, equals a key of the type itself."""


@attrs.frozen
class Counts:
    """What one place holds."""

    keys: Counter[str]
    """The number of keys of each type. The members of a set count as keys."""
    defaultdicts: int = 0
    plain_dicts: int = 0


KeyTypes = dict[str, Counts]
"""The counts at each place of one attribute."""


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
            keyed = [*map(_keys_of, mappings), *holders[Kind.SET]]
            counts[place] = Counts(
                keys=_count(chain.from_iterable(keyed)),
                defaultdicts=sum(map(_has_default, mappings)),
                plain_dicts=sum(map(_is_plain_dict, mappings)),
            )
            if counts[place].keys["tuple"]:
                keys = islice(chain.from_iterable(keyed), most)
                tuples = (key for key in keys if isinstance(key, tuple))
                counts[f"{place}()"] = Counts(_count(chain.from_iterable(tuples)))

        if mappings or holders[Kind.SEQUENCE]:
            items = chain(map(dict.values, mappings), holders[Kind.SEQUENCE])
            places.append((f"{place}[]", chain.from_iterable(items)))
        places += ((f"{place}.{name}", column) for name, column in _columns(holders[Kind.OBJECT]))

    return counts


def changed_type(saved: KeyTypes, loaded: KeyTypes) -> str:
    """Describe a type of keys or dicts that has given way to another one; empty if none has.

    Keys and dicts that are only missing, such as tombstones, are no change of type.
    """
    for place, before in saved.items():
        if (after := loaded.get(place)) is None:
            continue

        fewer = before.keys - after.keys
        more = after.keys - before.keys
        if fewer and more:
            return f"a key of the type {min(fewer)} has become {more.most_common(1)[0][0]}"

        if after.defaultdicts < before.defaultdicts and after.plain_dicts > before.plain_dicts:
            return "a defaultdict has become a plain dict"
    return ""


def _keys_of(mapping: dict[object, object]) -> Iterable[object]:
    """Return the keys of a mapping, apart from those that a `Counter` counts as zero."""
    if is_plain_counter(mapping):
        return [*compress(dict.keys(mapping), dict.values(mapping))]
    return dict.keys(mapping)


def _has_default(mapping: object) -> bool:
    return isinstance(mapping, defaultdict) and mapping.default_factory is not None


def _is_plain_dict(mapping: object) -> bool:
    """Tell whether a mapping is a `dict`, or a `defaultdict` without a factory."""
    return type(mapping) in (dict, defaultdict) and not _has_default(mapping)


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
