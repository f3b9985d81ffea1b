"""The functions that are generated for a record class agree with its general codec."""

import dataclasses
import random
from contextlib import suppress
from datetime import date
from enum import IntEnum
from itertools import chain
from typing import Annotated

import attrs
import pydantic
import pytest

from dengine_sm._base.codec import encode
from dengine_sm.application import StoredAs
from dengine_sm.application._types import generated
from dengine_sm.application._types.record_origins import arguments_in
from dengine_sm.application._types.values import type_of


class Text(str):
    __slots__ = ()


class Level(IntEnum):
    LOW = 1


NAMES = ["given", "v0", "k0", "f1", "n0", "names", "general", "type", "new", "größe", "data", "own"]
ODD = ["class", "a b", "'\"", "{0}", "#", "x\n", "0", "\\", "); 1 / 0; ("]
GOOD = {
    int: [0, -7, 1 << 70, True],
    float: [0.5, 2, False],
    bool: [True, False],
    bytes: [b"", b"\xff"],
    str: ["", "a", "é"],
    date: [date(2030, 1, 31)],
    str | None: [None, "b"],
    list[int]: [[], [1, 2]],
    tuple[int, str]: [(1, "é")],
}
BAD = [None, 1, 1.5, "x", "\ud800", b"x", Text("x"), Level.LOW, [], [1], (1,), ["-"], {}]
KINDS = ["dataclass", "frozen", "slots", "attrs", "cached hash", "model", "root"]


def class_of(kind, rng):
    """Return a class, and the annotation of each field."""
    names = rng.sample(NAMES + ODD * (kind == "model"), rng.randrange(5))
    hints = {name: rng.choice([*GOOD]) for name in (["root"] if kind == "root" else names)}
    if kind == "root":
        return pydantic.RootModel[hints["root"]], hints
    marked = {
        name: Annotated[hint, StoredAs(f"v{5 - at}")] if rng.random() < 0.4 else hint
        for at, (name, hint) in enumerate(hints.items())
    }
    required = rng.randrange(5)
    defaults = {name: (lambda one=GOOD[hints[name]][0]: one) for name in names[required:]}
    if kind == "model":
        fields = {n: (marked[n], pydantic.Field(default_factory=defaults.get(n))) for n in names}
        return pydantic.create_model("Row", **fields), hints
    if kind in ("attrs", "cached hash"):
        fields = {name: attrs.field(factory=defaults.get(name)) for name in names}
        cls = type("Row", (), {"__annotations__": marked, **fields})
        return (attrs.define(cls) if kind == "attrs" else attrs.frozen(cls, cache_hash=True)), hints
    fields = [
        (n, marked[n], dataclasses.field(default_factory=defaults.get(n, dataclasses.MISSING)))
        for n in names
    ]
    options = {"frozen": kind == "frozen", "slots": kind == "slots"}
    return dataclasses.make_dataclass("Row", fields, **options), hints


def value_of(cls, hints, rng):
    """Return an instance, which may have a wrong value, or a missing or an unknown field."""
    values = {n: rng.choice(BAD if rng.random() < 0.1 else GOOD[one]) for n, one in hints.items()}
    if values and rng.random() < 0.1:
        del values[rng.choice([*values])]
    value = object.__new__(cls if rng.random() < 0.95 else type("Other", (), {}))
    if rng.random() < 0.1 and hasattr(value, "__dict__"):
        values["unknown"] = 1
    if isinstance(value, pydantic.BaseModel):
        values["__pydantic_fields_set__"] = {name for name in hints if rng.random() < 0.8}
        if not cls.__pydantic_root_model__ or rng.random() < 0.1:
            values["__pydantic_private__"] = {"_secret": 1} if rng.random() < 0.05 else None
    for name in rng.sample([*values], len(values)):
        object.__setattr__(value, name, values[name])
    return value


def damaged(data, rng):
    """Yield data as it is, and with one change of each kind."""
    yield from (data, dict(reversed(data.items())), rng.choice(BAD))
    for key in [*data, "unknown", "-", "+"]:
        yield {name: one for name, one in data.items() if name != key}
        yield data | {key: rng.choice(BAD)}


def outcome(function, given):
    try:
        return function(given)
    except TypeError as exc:
        return str(exc)


def decoded(decode, data):
    """Return all that a decoded argument has, and the fields that are reported as missing."""
    args = arguments_in(lambda values: [decode(values[0])], [data])
    [value], missing = args, [one[2] for one in getattr(args, "incomplete", {}).values()]
    slots = [name for cls in type(value).__mro__ for name in vars(cls).get("__slots__", ())]
    state = {name: getattr(value, name, "absent") for name in slots if name != "__weakref__"}
    is_set = state.pop("__pydantic_fields_set__", set())
    return (
        type(value),
        repr([state, getattr(value, "__dict__", None)]),
        type(is_set),
        is_set,
        missing,
    )


@pytest.mark.parametrize("kind", KINDS)
def test_generated_functions_give_the_results_and_errors_of_the_general_ones(kind, monkeypatch):
    rng, encoded, refused = random.Random(kind), 0, 0
    for _ in range(15):
        cls, hints = class_of(kind, rng)
        type_ = type_of(cls, {})
        fast = type_.codec(type_.shape())
        with monkeypatch.context() as patch:
            for name in ("record_encoder", "record_decoder", "model_encoder", "model_decoder"):
                patch.setattr(
                    generated, name, lambda _cls, *rest, **__: next(filter(callable, rest))
                )
            general = type_.codec(type_.shape())
        assert fast.encode.__code__ is not general.encode.__code__
        for _ in range(12):
            value = value_of(cls, hints, rng)
            data = outcome(general.encode, value)
            assert encode(outcome(fast.encode, value)) == encode(data)
            if type(data) is str:
                refused += 1
                assert type(outcome(type_.copier, value)) is str
                continue
            encoded += 1
            assert decoded(type_.copier, value) == decoded(general.decode, data)
            for one in damaged(data, rng):
                expected = outcome(lambda given, codec=general: decoded(codec.decode, given), one)
                assert (
                    outcome(lambda given, codec=fast: decoded(codec.decode, given), one) == expected
                )
    assert min(encoded, refused) > 15


@pytest.mark.parametrize("kind", KINDS)
def test_the_contents_of_a_flat_record_show_every_change_in_its_data(kind):
    rng, changes = random.Random(kind), 0
    for _ in range(15):
        cls, hints = class_of(kind, rng)
        type_ = type_of(cls, {})
        codec = type_.codec(type_.shape())
        for _ in range(30 if type_.contents else 0):
            if type(data := outcome(codec.encode, value := value_of(cls, hints, rng))) is str:
                continue  # a value without a row is never tracked
            data, before = encode(data), type_.contents.take(value)
            if before is None:
                continue  # such a value is encoded
            assert type_.contents.are_same(value, before)
            name = rng.choice([*hints, "unknown"])
            with suppress(AttributeError):
                match rng.randrange(4):
                    case 0:
                        object.__setattr__(value, name, rng.choice([*BAD, True, 1.0]))
                    case 1:
                        object.__delattr__(value, name)
                    case 2:
                        value.__pydantic_fields_set__.symmetric_difference_update([name])
                    case 3 if isinstance(value, pydantic.BaseModel):
                        object.__setattr__(value, "__pydantic_private__", {"_other": 1})
            if encode(outcome(codec.encode, value)) != data:
                changes += 1
                assert not type_.contents.are_same(value, before)
    assert changes > 5


class Line(pydantic.BaseModel):
    text: str = ""
    tags: list[int] = []


def mutable_ids(value):
    if isinstance(value, Line):
        return {*map(id, (value, vars(value), value.model_fields_set)), id(value.tags)}
    parts = value if isinstance(value, list | tuple) else ()
    return ({id(value)} if type(value) is list else set()).union(*map(mutable_ids, parts))


@pytest.mark.parametrize("item", [*GOOD, Line, Line | None, Line | int])
def test_a_copier_gives_what_encoding_and_decoding_give_and_shares_nothing(item):
    items = [*BAD, *chain(*GOOD.values()), (), Line(), Line(tags=[1]), Line.model_construct(text=1)]
    values = [shaped for one in items for shaped in (one, [one, one], (one,), (1, one), [(1, one)])]
    for hint in (item, list[item], tuple[item, ...], tuple[int, item], list[tuple[int, item]]):
        type_ = type_of(hint, {})
        codec = type_.codec(type_.shape())
        for value in values:
            try:
                expected = codec.decode(codec.encode(value))
            except TypeError:
                with pytest.raises(TypeError):
                    type_.copier(value)
                continue
            observed = type_.copier(value)
            assert repr(observed) == repr(expected)
            assert encode(codec.encode(observed)) == encode(codec.encode(expected))
            assert mutable_ids(observed).isdisjoint(mutable_ids(value))


def test_a_tuple_of_fixed_length_refuses_another_class_length_or_item():
    type_ = type_of(tuple[int, str], {})
    codec = type_.codec(type_.shape())
    assert codec.encode((True, "é")) == [True, "é"]
    assert codec.decode([1, "a"]) == (1, "a")
    assert outcome(codec.encode, [1, "a"]) == "expected tuple, observed [1, 'a']"
    assert outcome(codec.decode, (1, "a")) == "expected list, observed (1, 'a')"
    assert outcome(codec.encode, (1,)) == "expected 2 items, observed (1,)"
    assert outcome(codec.decode, [1, "a", 2]) == "expected 2 items, observed [1, 'a', 2]"
    assert outcome(codec.decode, ["a", "a"]) == "expected int, observed 'a'"
    assert "UTF-8" in outcome(codec.encode, (1, "\ud800"))
