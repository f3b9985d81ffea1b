"""Arguments for the commands and queries of a `Machine`: from annotations, or from the user."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from types import CodeType, UnionType
from typing import Any, Literal, TypeAlias, Union, get_args, get_origin, get_type_hints
from uuid import UUID

import attrs
from hypothesis import reject
from hypothesis import strategies as st

from dengine_sm.application import Machine, Operation
from dengine_sm.application.records import fields_of

Strategies: TypeAlias = Mapping[Any, st.SearchStrategy[Any]]
"""By type, `"method.argument"` or `"method"`; see `MachineTests.strategies`."""
Arguments: TypeAlias = dict[str, Any]

# Few values, so that commands meet each other's items.
_VALUES: Strategies = {
    str: st.sampled_from(["a", "b", "c", "d", ""]),
    bytes: st.sampled_from([b"a", b"b", b""]),
    int: st.integers(-2, 12),
    float: st.sampled_from([0.0, 0.1, -1.5, 1e300]),
    Decimal: st.sampled_from([Decimal(text) for text in ("0", "0.10", "-1.5", "12")]),
    UUID: st.sampled_from([UUID(int=1), UUID(int=2)]),
    timedelta: st.sampled_from([timedelta(milliseconds=n) for n in (0, 1, 10, 1000, 100_000)]),
    datetime: st.datetimes(datetime(2023, 11, 1), datetime(2024, 1, 1), timezones=st.just(UTC)),
}


def check_strategies(owner: str, machine: type[Machine], given: Strategies) -> None:
    """Raise TypeError for names that the class lacks, and for values that are no strategies."""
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
    """Return independent strategies, whose keyword arguments together make a call."""
    if call.name in given:
        return [given[call.name].map(functools.partial(_keywords, call.name))]
    values = {**_VALUES, **given}
    if str not in given and (words := sorted({*_words_in(call.function.__code__)})):
        values[str] |= st.sampled_from(words)
    parts = []
    for name, hint in _hints(call).items():
        strategy = given.get(f"{call.name}.{name}")
        if strategy is None:
            strategy = _strategy_of(hint, call.names, values)
        parts.append(st.fixed_dictionaries({name: strategy}))
    return parts


def reusable_classes(call: Operation[Any, Any, Any], given: Strategies) -> dict[str, set[Any]]:
    """Return the classes of each argument that has no strategy from the user."""
    return {
        name: classes
        for name, hint in _hints(call).items()
        if not (classes := {*_classes_in(hint)}) & {*given}
        and not {call.name, f"{call.name}.{name}"} & {*given}
    }


def _keywords(name: str, drawn: object) -> Arguments:
    if not isinstance(drawn, dict):
        raise TypeError(f"strategies[{name!r}]: expected dicts of arguments, observed {drawn!r}")
    return drawn


def _hints(call: Operation[Any, Any, Any]) -> dict[str, Any]:
    hints = get_type_hints(call.function, None, dict(call.names))
    return {name: hints[name] for name in call.arguments}


def _classes_in(annotation: Any) -> Iterator[Any]:
    yield annotation
    if supertype := getattr(annotation, "__supertype__", None):
        yield from _classes_in(supertype)
    elif get_origin(annotation) in (Union, UnionType):
        for member in get_args(annotation):
            yield from _classes_in(member)


def _words_in(constant: Any) -> Iterator[str]:
    """Yield the one-word literals of some code: it may compare its arguments with them."""
    if isinstance(constant, str) and constant.isidentifier():
        yield constant
    elif isinstance(constant, CodeType):
        yield from _words_in(constant.co_consts)
    elif isinstance(constant, tuple | frozenset):
        for item in constant:
            yield from _words_in(item)


def _strategy_of(
    annotation: Any, names: Mapping[str, Any], values: Strategies
) -> st.SearchStrategy[Any]:
    """Return few values of an annotation that `type_of` accepts."""
    if annotation in values:
        return values[annotation]
    if supertype := getattr(annotation, "__supertype__", None):
        return _strategy_of(supertype, names, values)
    origin = get_origin(annotation)
    if origin is None and (attrs.has(annotation) or dataclasses.is_dataclass(annotation)):
        fields = {
            argument: _strategy_of(hint, names, values)
            for _, argument, hint in fields_of(annotation, names)
            if argument
        }
        return st.fixed_dictionaries(fields).map(functools.partial(_record, annotation))
    if origin is None or origin is Literal:
        return st.from_type(annotation)
    parts = [_strategy_of(part, names, values) for part in get_args(annotation) if part is not ...]
    if origin in (Union, UnionType):
        return st.one_of(parts)
    if origin is dict:
        return st.dictionaries(*parts, max_size=3)
    if origin is tuple and ... not in get_args(annotation):
        return st.tuples(*parts)
    return st.lists(parts[0], max_size=3).map(origin)


def _record(cls: Any, fields: dict[str, Any]) -> Any:
    try:
        return cls(**fields)
    except (TypeError, ValueError):  # of its validators
        reject()
