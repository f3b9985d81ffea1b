"""`Sequence`, `Mapping` and the like are stored as `list`, `dict` and `set`."""

import dataclasses
import re
import typing
from collections import ChainMap, Counter, abc, deque
from decimal import Decimal
from types import MappingProxyType
from typing import Annotated

import pydantic
import pytest
from hypothesis import find
from support.applications import node_of, program, rows_of
from support.polling import until_async

from dengine_sm import Machine, Secret, after_commit, command, query, task
from dengine_sm.application._types.values import call_codec, type_of
from dengine_sm.application.text import from_json, json_of, json_schema
from dengine_sm.client import Client
from dengine_sm.conformance._application.arguments import parts_of
from dengine_sm.server import NodeServer

LISTS = [[1, 2], (1, 2), range(1, 3), deque([1, 2])]
CASES = [
    ("Sequence", list, LISTS, [{1}, {1: 1}, None]),
    ("MutableSequence", list, [[1, 2], deque([1, 2])], [(1, 2)]),
    ("Collection", list, [*LISTS, {2, 1}, {"a": 1, "b": 2}.values()], [1, iter([1])]),
    ("Iterable", list, [*LISTS, frozenset([1, 2])], [1, map(int, "12")]),
    ("Set", set, [{1, 2}, frozenset([1, 2]), {1: 0, 2: 0}.keys()], [[1]]),
    ("MutableSet", set, [{1, 2}], [frozenset([1])]),
    ("Mapping", dict, [{1: 2}, MappingProxyType({1: 2}), Counter([1, 1])], [[(1, 2)]]),
    ("MutableMapping", dict, [{1: 2}, ChainMap({1: 2})], [MappingProxyType({})]),
]


def copies_of(hint, value):
    type_ = type_of(hint, {})
    codec = call_codec(type_)
    return [codec.decode(codec.encode(value)), type_.copier(value)]


@pytest.mark.parametrize("module", [abc, typing])
@pytest.mark.parametrize(("name", "concrete", "good", "bad"), CASES, ids=[c[0] for c in CASES])
def test_it_takes_what_it_allows_and_has_the_built_in_shape(module, name, concrete, good, bad):
    origin = getattr(module, "AbstractSet" if (module, name) == (typing, "Set") else name)
    first, second = [(one, int) if concrete is dict else one for one in (int, str)]
    hint, plain = origin[first], concrete[first]

    for value in good:
        for found in copies_of(hint, value) + copies_of(hint | str | None, value):
            assert (type(found), found) == (concrete, good[0])
    for value in bad:
        with pytest.raises(TypeError, match=f"expected {name}, observed"):
            copies_of(hint, value)
    assert type_of(hint, {}).shape() == type_of(plain, {}).shape()
    both = type_of(hint | origin[second], {})
    assert both.shape() == type_of(plain | concrete[second], {}).shape()
    assert json_schema(type_of(hint, {}), {}) == json_schema(type_of(plain, {}), {})
    assert from_json(type_of(hint, {}), json_of(good[0])) == good[0]


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ("ab", "expected Iterable, observed 'ab'; for one item, put it into a list"),
        ((one for one in "ab"), "; it can be read only once, so put it into a list"),
    ],
)
def test_text_and_iterators_are_refused(value, text):
    with pytest.raises(TypeError, match=re.escape(text)):
        copies_of(abc.Iterable[str], value)


def test_a_union_prefers_the_member_of_the_very_class():
    hint = abc.Sequence[str] | tuple[str, str] | str

    found = [copies_of(hint, one)[0] for one in ("ab", ("a", "b"), ("a",))]

    assert found == ["ab", ("a", "b"), ["a"]]


def test_a_set_for_an_iterable_has_one_order_in_all_processes():
    words = {f"word {n}" for n in range(20)}

    assert copies_of(abc.Iterable[str], words)[0] == sorted(words)


@dataclasses.dataclass(frozen=True)
class Route:
    stops: abc.Sequence[str]


class Lazy(pydantic.BaseModel):
    items: abc.Iterable[int]


@pytest.mark.parametrize("hint", [frozenset[Route], list[dict[abc.Sequence[str], int]]])
def test_a_key_cannot_be_abstract(hint):
    with pytest.raises(TypeError, match="Sequence is read back as a list: expected a tuple"):
        type_of(hint, {})


def test_a_model_cannot_have_an_iterable():
    with pytest.raises(TypeError, match=r"Lazy\.items: pydantic makes an iterator of an Iterable"):
        type_of(Lazy, {})


class Basket(pydantic.BaseModel):
    items: abc.Sequence[int]
    tags: abc.Set[str]


sent = []


@task
def send(stops: abc.Sequence[str], prices: abc.Mapping[str, Decimal]) -> None:
    sent.append((stops, prices))


class Trips(Machine):
    stops: abc.MutableSequence[str]
    prices: abc.MutableMapping[str, Decimal]
    routes: abc.MutableMapping[Annotated[str, Secret], Route]
    saved: dict[str, abc.Sequence[str]]

    @command
    def add(self, stops: abc.Sequence[str], prices: abc.Mapping[str, Decimal]) -> abc.Set[str]:
        self.stops.extend(stops)
        self.prices.update(prices)
        self.routes["all"], self.saved["all"] = Route(self.stops), self.stops
        after_commit(send, self.stops, self.prices)
        return self.prices.keys()

    @query
    def show(self, basket: Basket) -> tuple[abc.Iterable[Route], abc.Sequence[str], Basket]:
        return self.routes.values(), self.saved["all"], basket

    @query
    def totals(self) -> abc.Sequence[Decimal]:
        return (sum([]),)


async def test_arguments_results_tasks_and_rows_take_containers_of_the_state(tmp_path):
    sent.clear()
    prices = MappingProxyType({"a": Decimal(1)})
    async with (
        node_of(Trips, tmp_path) as node,
        NodeServer(node, listen="127.0.0.1:0") as server,
        Client(server.address) as client,
    ):
        for door, stops in (node, ("a",)), (client, deque("b")):
            assert await door.execute(Trips.add, stops, prices) == {"a"}
        for door in (node, client):
            shown = await door.query(Trips.show, Basket(items=(1,), tags={"t"}))
            assert shown == ([Route(["a", "b"])], ["a", "b"], Basket(items=[1], tags={"t"}))
            assert await door.query(Trips.totals) == [Decimal(0)]
        await until_async(lambda: len(sent) == 2)

    assert (["a", "b"], {"a": Decimal(1)}) in sent
    assert [one.container for one in Trips.fields.values()] == [list, dict, dict, dict]
    assert [*Trips.fields["routes"].secrets] == [" key"]


async def test_an_edit_of_the_annotations_changes_no_schema(tmp_path):
    source = """
        from collections.abc import Mapping, Sequence

        class Lists(Machine):
            rows: {0}[str, {1}[int]]

            @command
            def put(self, key: str, items: {1}[int]) -> {0}[str, {1}[int]]:
                self.rows[key] = items
                return self.rows
    """
    schemas = []
    for key, names in enumerate([("dict", "list"), ("Mapping", "Sequence")]):
        cls = program(source.format(*names)).Lists
        async with node_of(cls, tmp_path) as node:
            found = await node.execute(cls.put, str(key), [key])
            schemas.append(rows_of(node)[b"\x01schema"])

    assert found == {"0": [0], "1": [1]}
    assert schemas[0] == schemas[1]


@pytest.mark.slow
@pytest.mark.every_python
def test_the_kit_draws_arguments():
    stops, prices = (find(one, lambda a: all(a.values())) for one in parts_of(Trips.add, {}))

    assert Trips().add(**stops, **prices) == prices["prices"].keys()
