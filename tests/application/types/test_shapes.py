"""Shapes are parsed into nodes and serialized again without a change to their stored bytes."""

import dataclasses
import enum
from decimal import Decimal
from random import Random
from typing import Literal, NamedTuple, NotRequired

import attrs
import pydantic
import pytest
from typing_extensions import TypedDict

from dengine_sm._base.codec import decode_prefix, encode
from dengine_sm.application._model.schema_reader import MASK, json_in
from dengine_sm.application._types.shapes import parse_shape, serialize_shape
from dengine_sm.application._types.values import JSON, Merge, call_codec, type_of

INT = {"kind": "int", "name": "int"}


def random_type(seed, edit=None):
    """Return a type, often a recursive one; `edit` seeds changes to a few of its choices."""
    edits, names = Random(edit), {}

    def pick(place, choices):
        is_edited = edit is not None and edits.random() < 0.12
        return (edits if is_edited else Random(f"{seed} {place}")).choice(choices)

    def record(place, depth):
        name = f"R{len(names)}"
        names[name] = None
        keys = pick(f"{place} keys", ["", "a", "ab", "ba", "abc"])
        hints = {key: hint(place + key, depth + 1) for key in keys}
        hints |= {"z": f"{name} | None"} if pick(f"{place} z", [False, True]) else {}
        kind = pick(f"{place} kind", ["dataclass", "dataclass", "model", "model", "tuple", "dict"])
        if kind == "tuple":
            cls = NamedTuple(name, [*hints.items()])
        elif kind == "dict":
            cls = TypedDict(name, hints | {"n": pick(f"{place} n", [int, NotRequired[int]])})
        elif kind == "model":
            fields = {key: (one, None) for key, one in hints.items()}
            cls = pydantic.create_model(name, __config__={"defer_build": True}, **fields)
        else:
            fields = [(key, one, None) for key, one in hints.items()]
            cls = dataclasses.make_dataclass(name, fields, namespace={"__module__": __name__})
        cls.__dropped__ = tuple({"b", "c"} - {*keys})
        names[name] = cls
        return cls

    def hint(place, depth):
        nested = ["list", "dict", "pair", "tuple", "optional", "optional", "record", "record"]
        match pick(place, ["scalar", "enum", *(nested if depth < 4 else [])]):
            case "scalar":
                choices = [bool, int, float, Decimal, str, JSON, Literal[1], Literal[1, 2]]
                return pick(f"{place} scalar", choices)
            case "enum":
                return enum.Enum("E", pick(f"{place} members", ["A", "A B", "B A C"]))
            case "record":
                return record(place, depth) | None
            case kind:
                part = hint(f"{place}.", depth + 1)
        wrapped = {"list": list[part], "dict": dict[str, part], "pair": tuple[part, part]}
        return (wrapped | {"tuple": tuple[part, ...], "optional": part | bytes | None})[kind]

    return type_of(record("", 0), names)


@pytest.mark.slow
@pytest.mark.parametrize("is_pending", [False, True])
def test_parsing_and_serializing_keep_a_stored_shape(is_pending):
    kinds = set()
    for seed in range(60):
        own = decode_prefix(encode(random_type(seed).shape()))
        merged = random_type(seed, edit=seed).merged(own, "field", Merge(is_pending=is_pending))
        kinds.update([own["kind"]], (one.kind for one in parse_shape(merged).reachable()))

        assert encode(own) == encode(serialize_shape(parse_shape(own))), seed
        assert merged == serialize_shape(parse_shape(merged)), seed

    assert {"recursive", "union", "enum", "named tuple", "typed dict", "tuple of 2"} <= kinds


def test_the_stored_form_of_a_recursive_type_has_its_keys_in_order():
    @dataclasses.dataclass
    class Tree:
        children: "list[Tree]"
        empty: NamedTuple("Empty", [])

    reference = {"kind": "reference", "name": "Tree", "number": 0}
    rest = {"fields": {}, "compared": {}, "fills": {}, "order": []}
    fields = {
        "children": {"kind": "list of any", "name": "list", "parts": [reference]},
        "empty": {"kind": "named tuple", "name": "Empty", **rest},
    }
    tree = {"kind": "record", "name": "Tree", "fields": fields}
    tree |= {"compared": {"children": False, "empty": False}, "fills": {}}
    expected = {"kind": "recursive", "name": "Tree", "root": reference, "definitions": [tree]}

    assert encode(expected) == encode(type_of(Tree, {"Tree": Tree}).shape())
    root = parse_shape(expected)
    assert root.fields["children"].parts[0] is root
    with pytest.raises(attrs.exceptions.FrozenInstanceError):
        root.name = "Bush"


def test_a_new_field_that_leads_back_to_its_record_is_pending_there_too():
    old = dataclasses.make_dataclass("Node", [("a", int)])
    new = dataclasses.make_dataclass("Node", [("a", int), ("next", "Node | None", None)])
    new.__module__ = __name__

    merged = type_of(new, {"Node": new}).merged(type_of(old, {}).shape(), "", Merge(True))

    inner = parse_shape(merged).fields["next"].members["Node"]
    assert (inner.pending, inner.fills) == (["next"], {"next": None})


def test_children_pair_each_part_of_the_data_with_its_shape():
    def children(hint, value):
        type_ = type_of(hint, {})
        found = parse_shape(type_.shape()).children(call_codec(type_).encode(value))
        return [(name, str(shape), data) for name, shape, data in found]

    point = NamedTuple("Point", [("y", int), ("x", str)])  # noqa: UP014 - used once

    assert children(int, 1) == children(int | None, None) == []
    assert children(int | str, "a") == [("str", "str", "a")]
    assert children(list[int], [1, 2]) == [(None, "int", 1), (None, "int", 2)]
    assert children(dict[str, int], {"a": 1}) == [(None, "str", "a"), (None, "int", 1)]
    assert children(point, point(1, "a")) == [("x", "str", "a"), ("y", "int", 1)]


@pytest.mark.parametrize(
    ("stored", "data", "expected", "text"),
    [
        ({"kind": "money", "name": "Money", "currency": "NOK"}, "5", MASK, "Money"),
        ({"kind": "deque of any", "name": "deque", "parts": [INT], "n": 3}, [1], [1], "deque[int]"),
    ],
)
def test_a_kind_of_a_later_release_is_kept_shown_and_refused(stored, data, expected, text):
    type_of(int, {}).merged(stored, "field", merge := Merge())

    assert encode(stored) == encode(serialize_shape(parse_shape(stored)))
    assert expected == json_in(parse_shape(stored), data)
    assert [f"field: is stored as {text}, not int"] == merge.problems
