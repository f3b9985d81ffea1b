"""Edits of the types of stored fields: which work, and which are refused by name."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
from support.applications import node_of, program, rows_of

from dengine_sm.application import SchemaError
from dengine_sm.application._containers.layout import ITEMS

pytestmark = pytest.mark.one_python

TYPES = """
from attrs.validators import gt

@attrs.frozen
class Charge:
    cents: int
    note: str = ""

@dataclasses.dataclass(frozen=True)
class Refund:
    cents: int

class State(IntEnum):
    OPEN = auto()
    PAID = auto()

class Colour(StrEnum):
    RED = auto()

class Mode(Flag):
    READ = auto()
    WRITE = auto()
"""
STORE = """
class Store(Machine):
    single: tuple[T, ...] = ()
    values: dict[int, T]
    keys: dict[T, int]
    members: set[T]
    items: list[T]

    @command
    def put(self, value: T) -> None:
        self.single += (value,)
        self.values[len(self.values)] = value
        self.keys[value] = len(self.keys)
        self.members.add(value)
        self.items.append(value)

    @query
    def show(self) -> list[str]:
        assert all(one in self.keys and one in self.members for one in self.items)
        every = self.single, self.values.values(), self.keys, self.members, self.items
        return [repr([*one]) for one in every]
"""
FIELD = '    note: str = ""\n'
LAST = "    PAID = auto()\n"


def store(annotation: str, *edits: tuple[str, str]) -> Any:
    """Return a program that holds values of a type in every kind of field."""
    types = TYPES
    for old, new in edits:
        assert old in types
        types = types.replace(old, new)
    return program(types, f"T = {annotation}", STORE)


def evaluated(module: Any, values: str) -> list[Any]:
    return list(eval(f"[{values}]", vars(module)))


async def put(module: Any, data_dir: Path, values: str = "") -> list[str]:
    """Start a node, add values, and return what its fields hold."""
    async with node_of(module.Store, data_dir) as node:
        for value in evaluated(module, values):
            await node.execute(module.Store.put, value)
        shown: list[str] = await node.query(module.Store.show)
    return shown


def files_of(data_dir: Path) -> dict[Path, bytes]:
    paths = [*(data_dir / "log").rglob("*"), *(data_dir / "snapshots").rglob("*")]
    return {path: path.read_bytes().rstrip(b"\0") for path in paths if path.is_file()}


COMPATIBLE: dict[str, Any] = {
    "a record field": (
        "Charge",
        "",
        (FIELD, FIELD + "    tax: int = 7\n"),
        "Charge(1)",
        "Charge(1, '', 8)",
    ),
    "a factory": (
        "Charge",
        "",
        (FIELD, FIELD + "    tags: tuple[str, ...] = attrs.Factory(tuple)\n"),
        "Charge(1)",
        "Charge(1, '', ('a',))",
    ),
    "a nested record": (
        "tuple[Refund | None, int]",
        "",
        ("Refund:\n    cents: int\n", "Refund:\n    cents: int\n    of: Charge = Charge(0)\n"),
        "(Refund(1), 2), (None, 2)",
        "(Refund(1, Charge(3)), 2)",
    ),
    "the order of fields": (
        "Charge",
        "",
        ("    cents: int\n" + FIELD, "    note: str\n    cents: int\n"),
        "Charge(cents=1, note='a')",
        "",
    ),
    "the name of a record": (
        "Charge",
        "Bill",
        (
            "class Charge:\n    cents: int\n" + FIELD,
            "class Bill:\n    cents: int\n" + FIELD + "Charge = Bill\n",
        ),
        "Charge(1)",
        "",
    ),
    "a union member": (
        "Charge | Refund",
        "str | Charge | Refund",
        None,
        "Charge(1), Refund(1)",
        "'a'",
    ),
    "the order of a union": (
        "Charge | Refund",
        "Refund | Charge",
        None,
        "Charge(1), Refund(1)",
        "Refund(2)",
    ),
    "a record to a union": ("Refund", "Charge | Refund", None, "Refund(1)", "Charge(1), Refund(2)"),
    "a scalar to a union": (
        "str",
        "Decimal | str | State",
        None,
        "'1', 'OPEN'",
        "Decimal(5), State.OPEN",
    ),
    "an enum to a union": ("State", "State | Mode", None, "State.OPEN", "Mode.READ"),
    "None": ("int", "int | None", None, "1", "None"),
    "beside None": (
        "Charge | None",
        "None | Refund | Charge",
        None,
        "Charge(1), None",
        "Refund(1)",
    ),
    "an enum member": (
        "State",
        "",
        ("    OPEN", "    NEW = auto()\n    OPEN"),
        "State.OPEN, State.PAID",
        "State.NEW",
    ),
    "the order of an enum": (
        "State",
        "",
        ("    OPEN = auto()\n" + LAST, LAST + "    OPEN = auto()\n"),
        "State.OPEN",
        "State.PAID",
    ),
    "the value of a member": ("Colour", "", ("RED = auto()", "RED = '#f00'"), "Colour.RED", ""),
    "a flag member": (
        "Mode",
        "",
        ("    READ", "    RUN = auto()\n    READ"),
        "Mode(0), Mode.READ, Mode.READ | Mode.WRITE",
        "Mode.RUN",
    ),
    "int to Decimal": ("int | None", "Decimal | None", None, "None", "Decimal('2.50')"),
    "a Literal to text": ("Literal['a', 'b']", "str", None, "'a'", "'c'"),
    "a tuple of any length": ("tuple[int, int]", "tuple[int, ...]", None, "(1, 2)", "(3,)"),
    "a field renamed": (
        "Charge",
        "",
        (FIELD, "    memo: Annotated[str, StoredAs('note')] = ''\n"),
        "Charge(1, 'a')",
        "Charge(2, 'b')",
    ),
    "a Literal member": (
        "Literal['a', 1]",
        "Literal[1, State.PAID, 'b', 'a']",
        None,
        "'a', 1",
        "'b', State.PAID",
    ),
}
"""The type before and after, an edit of `TYPES`, and values from before and after."""


@pytest.mark.parametrize("name", COMPATIBLE)
async def test_a_compatible_edit_keeps_the_meaning_of_values(tmp_path: Path, name: str) -> None:
    before, after, edit, old_values, new_values = COMPATIBLE[name]
    edited = store(after or before, *[edit] if edit else [])
    await put(store(before), tmp_path, old_values)

    observed = await put(edited, tmp_path, new_values)

    assert [repr(evaluated(edited, f"{old_values}, {new_values}"))] * 5 == observed
    assert observed == await put(edited, tmp_path)


INCOMPATIBLE: dict[str, Any] = {
    "a scalar": ("float", "int", None, "items: is stored as float, not int"),
    "None removed": ("int | None", "int", None, "items: is stored as None | int, not int"),
    "another optional": ("int | None", "str | None", None, "items: is stored as int, not str"),
    "a union without it": (
        "int",
        "str | bytes",
        None,
        "items: the stored union member int is missing",
    ),
    "a union member removed": (
        "Charge | Refund",
        "Charge | None",
        None,
        "items: the stored union member Refund is missing",
    ),
    "a tuple's length": (
        "tuple[int, str]",
        "tuple[int, ...]",
        None,
        "items: is stored as tuple[int, str], not tuple[int, ...]",
    ),
    "a tuple's item": (
        "tuple[int, int]",
        "tuple[int, str]",
        None,
        "items[1]: is stored as int, not str",
    ),
    "a Literal member": (
        "Literal['a', 'b']",
        "Literal['a']",
        None,
        "items: the stored member 'b' is missing",
    ),
    "an enum member": (
        "State",
        "",
        ("PAID", "SETTLED"),
        "items: the stored member PAID is missing",
    ),
    "a flag member": (
        "Mode",
        "",
        ("    WRITE = auto()\n", ""),
        "items: the stored member WRITE is missing",
    ),
    "an enum to a flag": (
        "State",
        "",
        ("IntEnum", "Flag"),
        "items: is stored as enum State, not flag State",
    ),
    "a field renamed": ("Charge", "", ("note", "memo"), "items: the stored field note is missing"),
    "a field's type": (
        "Charge",
        "",
        ("cents: int", "cents: str"),
        "items.cents: is stored as int, not str",
    ),
    "a field of a key dropped": (
        "Charge",
        "",
        (FIELD, "    __dropped__ = 'note'\n"),
        "keys.note: is a part of stored keys",
    ),
    "no default": (
        "Charge",
        "",
        (FIELD, "    tax: int\n" + FIELD),
        "items.tax: is new, and stored values lack it",
    ),
    "a failing default": (
        "Charge",
        "",
        (FIELD, FIELD + "    tax: int = attrs.Factory(lambda: 1 // 0)\n"),
        "items.tax: is new, and stored values lack it",
    ),
    "what keys compare": (
        "Charge",
        "",
        ('str = ""', "str = attrs.field(default='', eq=False)"),
        "keys.note: changes which stored keys are equal",
    ),
    "how keys compare": (
        "Charge",
        "",
        ('str = ""', "str = attrs.field(default='', eq=str.lower)"),
        "keys.note: changes which stored keys are equal",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", INCOMPATIBLE)
async def test_another_edit_is_refused_by_name_and_changes_nothing(
    tmp_path: Path, name: str
) -> None:
    before, after, edit, message = INCOMPATIBLE[name]
    await put(store(before), tmp_path)
    files = files_of(tmp_path)

    with pytest.raises(SchemaError, match=re.escape(message)):
        await put(store(after or before, *[edit] if edit else []), tmp_path)

    assert files == files_of(tmp_path)
    assert await put(store(before), tmp_path) == ["[]"] * 5


async def test_a_later_edit_of_a_default_changes_no_stored_record(tmp_path: Path) -> None:
    first, second = (store("Charge", (FIELD, f"{FIELD}    tax: int = {n}\n")) for n in (7, 19))
    await put(store("Charge"), tmp_path, "Charge(1)")
    await put(first, tmp_path, "Charge(2)")

    observed = await put(second, tmp_path, "Charge(1)")

    expected = [second.Charge(1, "", 7), second.Charge(2, "", 7), second.Charge(1, "", 19)]
    assert [repr(expected)] * 5 == observed


async def test_a_key_equals_the_one_that_was_stored_before_a_field_came(tmp_path: Path) -> None:
    edited = store("Charge", (FIELD, FIELD + "    tax: Decimal = Decimal(7)\n"))
    await put(store("Charge"), tmp_path, "Charge(1)")

    _, _, keys, members, _ = await put(edited, tmp_path, "Charge(1, '', Decimal('7.0'))")

    assert repr([edited.Charge(1)]) == keys == members


def shop(*fields: str, bases: str = "") -> Any:
    return program(
        f"class Shop(Machine{bases}):\n    " + "\n    ".join(fields),
        """
        class Shop(Shop, version=2):
            @command
            def do(self, code: str) -> str:
                return repr(eval(code))
        """,
    ).Shop


async def do(machine: Any, data_dir: Path, code: str) -> str:
    async with node_of(machine, data_dir) as node:
        result: str = await node.execute(machine.do, code)
    return result


async def test_a_new_field_keeps_the_default_that_it_began_with(tmp_path: Path) -> None:
    await do(shop("a: list[int]"), tmp_path, "self.a.append(1)")
    await do(shop("limit: int = 5", "b: set[int]", "a: list[int]"), tmp_path, "self.b.add(2)")

    edited = shop("b: set[int]", "a: list[int]", "limit: int = 6")

    assert await do(edited, tmp_path, "self.a, self.b, self.limit") == "([1], {2}, 5)"


@pytest.mark.parametrize(
    ("field", "message"),
    [
        ("b: list[int]", "a: is stored, but not declared; to delete its data, add dropped=['a']"),
        ("a: set[int]", "a: is stored as a list, not a set"),
        ("a: int = 0", "a: is stored as a list, not a single value"),
    ],
)
async def test_a_field_is_not_lost_by_an_edit(tmp_path: Path, field: str, message: str) -> None:
    await do(shop("a: list[int]"), tmp_path, "self.a.append(1)")

    with pytest.raises(SchemaError, match=re.escape(message)):
        await do(shop(field), tmp_path, "0")

    assert await do(shop("a: list[int]"), tmp_path, "self.a") == "[1]"


async def test_a_dropped_field_leaves_no_rows_and_its_name_is_free(tmp_path: Path) -> None:
    full = shop("a: list[int]", "b: dict[int, int]", "c: int = 1", "kept: int = 2")
    await do(full, tmp_path, "self.a.extend(range(9)), self.b.update({1: 2, 3: 4})")

    async with node_of(shop("kept: int = 0", bases=", dropped=['a', 'b', 'c']"), tmp_path) as node:
        await node.tick()
        assert [key for key in rows_of(node) if key[:1] in (b"\x02", ITEMS)] == [b"\x02kept"]

    again = shop("a: set[str]", "b: dict[int, int]", "c: str = ''", "kept: int = 0")
    assert await do(again, tmp_path, "self.a, self.b, self.c, self.kept") == "(set(), {}, '', 2)"


RECORDS = {
    "attrs converter": """
        @attrs.frozen
        class T:
            name: str = attrs.field(converter=lambda text: text + "!")
        """,
    "post-init": """
        @dataclasses.dataclass(frozen=True)
        class T:
            name: str
            def __post_init__(self):
                object.__setattr__(self, "name", self.name + "!")
                object.__setattr__(self, "derived", 1)
            def __repr__(self):
                return f"{self.name} {self.derived}"
        """,
    "pydantic": """
        from typing import Annotated
        import pydantic
        @pydantic.dataclasses.dataclass(frozen=True)
        class T:
            name: Annotated[str, pydantic.AfterValidator(lambda text: text + "!")]
            seat_count: int = pydantic.Field(default=1, alias="seatCount")
        """,
}


@pytest.mark.parametrize("name", RECORDS)
async def test_decoding_runs_no_converter_again(tmp_path: Path, name: str) -> None:
    if name == "pydantic":
        pytest.importorskip("pydantic")
    module = program(RECORDS[name], STORE)
    value = module.T("a", seatCount=4) if name == "pydantic" else module.T("a")

    async with node_of(module.Store, tmp_path) as node:
        await node.execute(module.Store.put, value)
        await node.take_snapshot()
        session = await node.open_session()
        await session.execute(module.Store.put, value)

    assert repr([value, value]) == (await put(module, tmp_path))[-1]


async def test_a_new_validator_refuses_calls_and_no_stored_value(tmp_path: Path) -> None:
    old = store("Charge")
    strict = store("Charge", ("int\n" + FIELD, "int = attrs.field(validator=gt(0))\n" + FIELD))
    expected = await put(old, tmp_path, "Charge(-1)")

    async with node_of(strict.Store, tmp_path) as node:
        with pytest.raises(TypeError, match="'cents' must be > 0"):
            await node.propose(old.Store.put.to_bytes((old.Charge(-2),), {}))

        assert expected == await node.query(strict.Store.show)
