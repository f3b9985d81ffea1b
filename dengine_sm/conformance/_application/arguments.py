"""Arguments for the commands and queries of a `Machine`: from annotations, or from the user."""

from __future__ import annotations

import functools
import operator
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from random import Random
from types import CodeType, UnionType
from typing import Any, TypeAlias, Union, get_args, get_origin, get_type_hints
from uuid import UUID

from hypothesis import reject
from hypothesis import strategies as st

from dengine_sm.application import Machine, Operation
from dengine_sm.application._types import pydantic_support
from dengine_sm.application._types.abstract import CONCRETE
from dengine_sm.application._types.frozen_dates import plain_class
from dengine_sm.application._types.hints import is_alias, unqualified
from dengine_sm.application._types.records import has_fields, values_of
from dengine_sm.application._types.structures import structure_for
from dengine_sm.application._types.values import (
    JSON,
    Model,
    Record,
    Scalar,
    Structure,
    type_of,
    unaliased,
)
from dengine_sm.conformance._harness.findings import shown

Strategies: TypeAlias = Mapping[Any, st.SearchStrategy[Any]]
"""The user's Hypothesis strategies, by type, `"method.argument"` or `"method"`; see
`MachineTests.strategies`.
"""
Arguments: TypeAlias = dict[str, Any]
Choose: TypeAlias = Callable[[str, Collection[Any], Any], Any]
"""A function that picks the value of an argument or field. It gets the name, the classes that the
annotation allows, and the present value, and returns that value or a replacement.
"""
_Resize: TypeAlias = Callable[[list[Any], Callable[[Choose, Any], Any]], list[Any]]
"""A function that picks the items of a container. It gets the present items, and a function that
applies a `Choose` to one item and returns the variant.
"""

LARGEST_INTEGER = 12
"""The largest integer that is drawn by default."""

# Each type has few values, so that different commands use the same items.
_VALUES: Strategies = {
    str: st.sampled_from(["a", "b", "c", "d", ""]),
    bytes: st.sampled_from([b"a", b"b", b""]),
    int: st.integers(-2, LARGEST_INTEGER),
    float: st.sampled_from([0.0, 0.1, -1.5, 1e300]),
    Decimal: st.sampled_from([Decimal(text) for text in ("0", "0.10", "-1.5", "12")]),
    UUID: st.sampled_from([UUID(int=1), UUID(int=2)]),
    timedelta: st.sampled_from([timedelta(milliseconds=n) for n in (0, 1, 10, 1000, 100_000)]),
    datetime: st.datetimes(datetime(2023, 11, 1), datetime(2024, 1, 1), timezones=st.just(UTC)),
    date: st.dates(date(2023, 11, 12), date(2023, 11, 18)),
    time: st.sampled_from([time(0), time(12, 30), time.max]),
}
_ADDRESSES = st.sampled_from(["a@example.org", "b@example.org"])
_URLS = st.sampled_from(["https://example.org/", "https://example.org/a"])
_MOST_ITEMS = 5
_MOST_LEVELS = 4
"""Classes and aliases that contain themselves are nested at most this deep."""


def check_strategies(owner: str, machine: type[Machine], given: Strategies) -> None:
    """Raise `TypeError` if the user's strategies, `given`, do not fit `machine`.

    Each value must be a Hypothesis strategy. A method must be given by its name, and it and any
    named argument must exist. An argument may not have a strategy if its whole method has one.
    `owner` is the name of the test class, for the message.
    """
    problems = []
    for key, strategy in given.items():
        if not isinstance(strategy, st.SearchStrategy):
            problems.append(f"{key!r}: expected a hypothesis strategy, observed {strategy!r:.80}")

        if isinstance(key, str):
            name, dot, argument = key.partition(".")
            if name not in machine.operations:
                problems.append(f"{key!r}: {machine.__name__} has no command or query {name!r}")
            elif dot and argument not in machine.operations[name].arguments:
                problems.append(f"{key!r}: {name} has no argument {argument!r}")
            elif dot and name in given:
                problems.append(f"{key!r}: the strategy {name!r} gives all arguments")
        elif isinstance(key, Operation):
            problems.append(f"{key!r}: expected its name, {key.name!r}")

    if problems:
        raise TypeError(f"{owner}.strategies: {'; '.join(problems)}")


def parts_of(
    call: Operation[Any, Any, Any], given: Strategies
) -> list[st.SearchStrategy[Arguments]]:
    """Return the strategies for the arguments of a command or query.

    Each strategy draws a dict of keyword arguments, and the merged dicts make one call.
    """
    if call.name in given:
        return [given[call.name].map(functools.partial(_keywords, call.name))]

    values = {**_VALUES, **given}
    if str not in given and (words := sorted({*_words_in(call.function.__code__)})):
        values[str] |= st.sampled_from(words)

    parts = []
    maker = _Maker(call.names, values)
    for name, hint in _hints(call).items():
        strategy = given.get(f"{call.name}.{name}")
        if strategy is None:
            strategy = maker.of(hint)
        parts.append(st.fixed_dictionaries({name: strategy}))

    return parts


def unchanged(_name: str, _classes: Collection[Any], value: Any) -> Any:
    """Return `value` as it is. This is the `Choose` function that replaces nothing."""
    return value


def _same_items(items: list[Any], _vary: object) -> list[Any]:
    return items


class Replacer:
    """Replaces values in the arguments of one method, also within records and containers.

    A value that one of the user's strategies has drawn is never replaced.
    """

    def __init__(self, call: Operation[Any, Any, Any], given: Strategies) -> None:
        self._names = call.names
        self._given = [*map(plain_class, given)]
        self._hints = {
            name: hint
            for name, hint in _hints(call).items()
            if not {call.name, f"{call.name}.{name}"} & {*given}
        }
        self._read: dict[int, tuple[list[Any], list[Any]]] = {}

    def replaced(
        self, values: Arguments, choose: Choose, hints: Any = None, resize: _Resize = _same_items
    ) -> Arguments:
        """Return a copy of `values` in which `choose` has replaced values, also nested ones.

        `values` holds the method's arguments or, if `hints` is given, fields with those types.
        """
        hints = hints or self._hints
        return {
            name: self._value(name, choose, hints.get(name), values[name], resize)
            for name in values
        }

    def has_items(self, arguments: Arguments) -> bool:
        """Tell whether the arguments have a container that `lengthened` may add to."""
        collected: list[object] = []

        def collect(items: list[Any], _vary: object) -> list[Any]:
            collected.extend(items)
            return items

        self.replaced(arguments, unchanged, resize=collect)
        return bool(collected)

    def with_one_item(self, samples: Iterable[Arguments]) -> list[Arguments]:
        """Return the samples that have items, with only the first item of each container."""
        filled = filter(self.has_items, samples)
        return [
            self.replaced(sample, unchanged, resize=lambda items, _: items[:1]) for sample in filled
        ]

    def lengthened(
        self, arguments: Arguments, choose: Choose, rng: Random, *, may_repeat: bool
    ) -> Arguments:
        """Add an item to most containers in the arguments: an existing item, varied by `choose`."""

        def lengthen(items: list[Any], vary: Callable[[Choose, Any], Any]) -> list[Any]:
            if 0 < len(items) < _MOST_ITEMS and rng.random() < 0.8:
                item = vary(choose, rng.choice(items))
                if may_repeat or item not in items:
                    return [*items, item]
            return items

        return self.replaced(arguments, unchanged, resize=lengthen)

    def _value(
        self, name: str, choose: Choose, hint: Any, value: Any, resize: _Resize = _same_items
    ) -> Any:
        if id(hint) not in self._read:  # a hint may be unhashable
            members = [*_classes_in(hint, self._names)]
            self._read[id(hint)] = members, [*filter(None, map(self._composite, members))]
        members, composites = self._read[id(hint)]

        if hint is None or any(given_type in members for given_type in self._given):
            return value
        # If the user has given a strategy for any type, records and containers are not replaced
        # as a whole. `choose` may offer a record from the machine's state, with field values that
        # the user's strategy would not draw.
        may_replace_whole = not composites or all(isinstance(key, str) for key in self._given)
        if may_replace_whole and (chosen := choose(name, members, value)) is not value:
            return chosen

        cls = type(value)
        vary = functools.partial(self._value, name.removesuffix("s"))
        replace_part = functools.partial(vary, choose, resize=resize)
        match [parts for origin, parts in composites if origin is cls]:
            case [Structure() as type_]:
                old = value if cls is dict else fields_of(value)
                new = self.replaced(old, choose, type_.annotations, resize)
                with suppress(Exception):  # the class's validators may refuse the new fields
                    # Constructing the record runs the converters of its fields again. So the record
                    # is replaced only if that leaves the old field values unchanged.
                    if new != old and repr(type_.construct(old)) == repr(value):
                        return type_.construct(new)
            case [(key_hint, item_hint)] if cls is dict:
                pairs = [
                    (replace_part(key_hint, key), replace_part(item_hint, item))
                    for key, item in value.items()
                ]
                return dict(
                    resize(pairs, lambda chooser, pair: (vary(chooser, key_hint, pair[0]), pair[1]))
                )
            case [hints] if cls is tuple and ... not in hints:
                return tuple(map(replace_part, hints, value))
            case [(item_hint, *_)] if cls in (list, tuple, set, frozenset):
                kept = [replace_part(item_hint, item) for item in in_order(value)]
                return cls(resize(kept, lambda chooser, item: vary(chooser, item_hint, item)))
        return value

    def _composite(self, hint: Any) -> tuple[Any, Any] | None:
        """Describe an annotation whose values have parts; return None for any other annotation.

        For a record, the result is its class and its `Structure`. For a container, it is its class
        and the annotations of its items.
        """
        cls = get_origin(hint) or hint
        if not isinstance(cls, type) or cls is UnionType:
            return None
        if structure_for(cls):
            return dict if dict in cls.__mro__ else cls, type_of(hint, self._names)
        return (CONCRETE.get(cls, cls), get_args(hint)) if get_args(hint) else None


def fields_of(value: Any) -> dict[str, Any]:
    """Return the fields of a record, a pydantic model or a named tuple; none for other values."""
    if has_fields(type(value)):
        return values_of(value)
    if pydantic_support.is_model(type(value)):
        return {**vars(value)}
    return {name: getattr(value, name) for name in getattr(value, "_fields", ())}


def shown_call(name: str, arguments: Arguments) -> str:
    """Format a call as `name(key=value, ...)`, for the list of steps that a failure shows."""
    return shown(f"{name}({', '.join(f'{key}={value!r}' for key, value in arguments.items())})")


def longest_text(value: Any) -> int:
    """Return the length of the longest string within a value; 0 if it has none."""
    if isinstance(value, str):
        return len(value)

    parts: Iterable[Any] = fields_of(value).values()
    if isinstance(value, dict):
        parts = (*value, *value.values())
    elif isinstance(value, list | tuple | set | frozenset):
        parts = value
    return max(map(longest_text, parts), default=0)


def in_order(items: Iterable[Any]) -> Iterable[Any]:
    """Sort a set, which has another order in each process; return other items as they are."""
    return sorted(items, key=repr) if isinstance(items, set | frozenset) else items


def _keywords(name: str, drawn: object) -> Arguments:
    if not isinstance(drawn, dict):
        raise TypeError(f"strategies[{name!r}]: expected dicts of arguments, observed {drawn!r}")
    return drawn


def _hints(call: Operation[Any, Any, Any]) -> dict[str, Any]:
    hints = get_type_hints(call.function, None, dict(call.names))
    return {name: hints[name] for name in call.arguments}


def _classes_in(annotation: Any, names: Mapping[str, Any]) -> Iterator[Any]:
    yield annotation
    if (resolved := unaliased(annotation, names)) is not annotation:
        yield from _classes_in(resolved, names)
    elif supertype := getattr(annotation, "__supertype__", None):
        yield from _classes_in(supertype, names)
    elif get_origin(annotation) in (Union, UnionType):
        for member in get_args(annotation):
            yield from _classes_in(member, names)


def _words_in(constant: Any) -> Iterator[str]:
    """Yield the one-word string literals in a code object, or in one of its constants.

    They make good arguments, because a method may compare its arguments with them.
    """
    if isinstance(constant, str) and constant.isidentifier():
        yield constant
    elif isinstance(constant, CodeType):
        yield from _words_in(constant.co_consts)
    elif isinstance(constant, tuple | frozenset):
        for item in constant:
            yield from _words_in(item)


class _Maker:
    """Makes a Hypothesis strategy for any annotation that a `Machine` supports.

    Each strategy draws from few values, so that different commands use the same items.
    """

    def __init__(self, names: Mapping[str, Any], values: Strategies) -> None:
        self._names = names
        self._values = values
        self._made: dict[tuple[Any, int], st.SearchStrategy[Any]] = {}

    def of(self, hint: Any, level: int = 0, model: Any = None) -> st.SearchStrategy[Any]:
        """Return the strategy for an annotation.

        `model` is the pydantic model whose field has the annotation, if any. `level` counts how
        deep recursive types are nested so far.
        """
        hint = pydantic_support.dereferenced(unqualified(hint)[0], model)
        origin = get_origin(hint) or hint
        parts = get_args(hint)
        origin = CONCRETE.get(origin, origin) if isinstance(origin, type) else origin
        for known, strategy in self._values.items():  # a hint may be unhashable
            if plain_class(known) == plain_class(hint):
                return strategy

        if is_alias(hint) or (isinstance(origin, type) and structure_for(origin)):
            return self._named(hint, level)
        if supertype := getattr(hint, "__supertype__", None):
            return self.of(supertype, level, model)
        if hint is Any:
            return self._values.get(JSON, self._documents())
        if origin in (Union, UnionType):
            return st.one_of([self.of(part, level, model) for part in parts])
        if origin not in (dict, list, set, frozenset, tuple):
            return self._leaf(hint)

        parts = parts or ((str, Any) if origin is dict else (Any,))
        items = [self.of(part, level, model) for part in parts if part is not ...]
        if origin is tuple and ... not in parts:
            return st.tuples(*items)
        # A strategy is empty where a recursive type has reached `_MOST_LEVELS`.
        if any(strategy.is_empty for strategy in items):
            return st.builds(origin)
        if origin is dict:
            return st.dictionaries(*items, max_size=3)
        return st.lists(items[0], max_size=3).map(origin)

    def _leaf(self, hint: Any) -> st.SearchStrategy[Any]:
        type_ = type_of(hint, self._names)
        if not isinstance(type_, Scalar):
            return st.from_type(hint)
        if type_.cls is hint and pydantic_support.text_codec(hint):
            texts = _URLS if pydantic_support.is_url(hint) else self._values[str]
            return texts.map(functools.partial(_made, hint))
        # The annotation only validates values of a plain class, as `EmailStr` does.
        if hint is not None and type_.cls is not hint:
            return _ADDRESSES if type_.cls is str else self._values[type_.cls]
        return st.from_type(type_.cls)

    def _documents(self) -> st.SearchStrategy[Any]:
        keys = self._values[str]
        return st.recursive(
            st.none() | st.booleans() | self._values[int] | keys | _VALUES[float],
            lambda item: st.lists(item, max_size=3) | st.dictionaries(keys, item, max_size=3),
            max_leaves=6,
        )

    def _named(self, hint: Any, level: int) -> st.SearchStrategy[Any]:
        key = (id(get_origin(hint) or hint), repr(hint)), level
        if key not in self._made:
            type_ = type_of(hint, self._names)
            if any(type_ in part.reachable() for part in type_.parts):
                level += 1
            if is_alias(hint) and type_.is_recursive and not isinstance(type_, Structure):
                # The `Type` of a union is built anew wherever the union is used. So a recursive
                # alias may not be among its own parts, and the search above then misses the cycle.
                level = key[1] + 1

            if level > _MOST_LEVELS:
                self._made[key] = st.nothing()
            elif isinstance(type_, Structure) and not is_alias(hint):
                self._made[key] = self._structure(type_, level)
            else:
                self._made[key] = self.of(unaliased(hint, self._names), level)

        return self._made[key]

    def _structure(self, type_: Structure, level: int) -> st.SearchStrategy[Any]:
        model = type_.cls if isinstance(type_, Model) else None
        required: dict[str, st.SearchStrategy[Any]] = {}
        optional: dict[str, st.SearchStrategy[Any]] = {}
        for name in type_.arguments if isinstance(type_, Record) else type_.fields:
            hint = type_.annotations[name]
            strategy = self.of(hint, level, model)
            if model and hint in (int, float, str):
                strategy = _within_limits(strategy, hint, model.model_fields[name].metadata)
            is_optional = not isinstance(type_, Record) and not type_.is_required(name)
            (optional if is_optional else required)[name] = strategy

        drawn = st.fixed_dictionaries(required)
        if optional:
            drawn = st.fixed_dictionaries(required, optional=optional)
        return drawn.map(functools.partial(_made, type_.construct))


def _within_limits(
    strategy: st.SearchStrategy[Any], cls: type, constraints: Iterable[Any]
) -> st.SearchStrategy[Any]:
    """Extend a strategy with values that satisfy the constraints of a pydantic field.

    The kit's usual values may all violate the constraints.
    """
    for constraint in constraints:
        if cls is str and (length := getattr(constraint, "min_length", None)):
            strategy = strategy.map(operator.methodcaller("ljust", length, "a"))
        if cls is str and (pattern := getattr(constraint, "pattern", None)):
            with suppress(re.error):  # pydantic has its own dialect of regular expressions
                strategy |= st.from_regex(re.compile(pattern), fullmatch=True)
        for name, step in {"ge": 0, "gt": 1, "le": 0, "lt": -1}.items():
            if cls is not str and (limit := getattr(constraint, name, None)) is not None:
                strategy |= st.just(cls(limit) + step)
    return strategy


def _made(make: Callable[[Any], Any], parts: Any) -> Any:
    """Return `make(parts)`, or make Hypothesis discard the example if the class refuses it."""
    try:
        return make(parts)
    except (TypeError, ValueError):  # the class's validators refuse the drawn value
        reject()
