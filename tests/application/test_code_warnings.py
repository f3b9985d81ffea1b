"""Suspect code runs with one warning that has the user's line, and a strict machine refuses it."""

from __future__ import annotations

import ast
import inspect
import re
from itertools import pairwise

import pytest
from support.applications import node_of, program
from support.site import run, small_site

from dengine_sm import CommandFailed, Machine, Part, connect
from dengine_sm.application import SchemaError
from dengine_sm.application._code_warnings import WarningKind

SHOP = """
import copy, pydantic
from typing import Any, TypedDict

@dataclasses.dataclass
class User:
    name: str = ""
    tags: list[str] = dataclasses.field(default_factory=list)

@dataclasses.dataclass(frozen=True)
class Order:
    buyer: User | None = None

class Open(pydantic.BaseModel, extra="allow"):
    _cache: list[int] = []

class Keys(TypedDict, total=False):
    tags: list[str]

class Shop(Machine, strict={is_strict}):
    users: Table[int, User] = table(indexes=["name"])
    named: dict[str, User]
    orders: list[Order]
    owner: User | None
    grid: list[list[int]]
    pairs: dict[int, tuple[list[int], list[int]]]
    documents: dict[int, Any]
    models: dict[int, Open]
    keys: dict[int, Keys]
    numbers: list[int] = []

    def __init__(self):
        super().__init__()
        self.users[1], self.users[2] = User("ann"), User("bob")
        self.numbers.append(1)

    @query
    def sizes(self) -> tuple[int, int]:
        return len(self.users), len(self.numbers)

    @command
    def go(self):
        {code}
"""
STRICT = "class Site(Machine)", "class Site(Machine, strict=True)"


def shop(code, *, is_strict):
    return program(SHOP.format(code=code, is_strict=is_strict)).Shop


WARNINGS = {
    "self.users[3] = self.named['a'] = User()": "one User object in two places, in users and named",
    "self.owner = self.users[1]": "one User object in two places, in users and owner",
    "self.orders.append(Order(self.users[1]))": "one User object in two places",
    "self.users[1].tags = self.users[2].tags = ['a']": "one list object in two places, in users.",
    "self.users[3] = copy.copy(self.users[1])": "one list object",
    "self.grid += [[0]] * 2": "one list object in two places, in grid.",
    "self.pairs[1] = ([0],) * 2": "one list object",
    "self.documents[1] = [{}] * 2": "one dict object",
    "self.models[1] = Open(x=(x := [])); self.models[1].y = self.models[1].x": "one list object",
    "self.models[1] = Open(); self.grid.append(self.models[1]._cache)": "in models and grid",
    "self.keys[1] = {'tags': self.users[1].tags}": "one list object",
    "[self.numbers.append(1) for one in self.numbers]": "a loop over the list numbers has not",
    "one = self.users[1]; one.name = 7; self.users.index('name').find('').first(); one.name = ''": (
        "an index is read while a changed row has an invalid value"
    ),
}


@pytest.mark.parametrize("code", WARNINGS)
@pytest.mark.filterwarnings("error")
def test_a_warning_is_logged_once_with_the_users_line(code, caplog):
    cls = shop(code, is_strict=False)
    first = cls.go.function.__code__.co_firstlineno

    for _ in range(2):
        cls().go()

    (message,) = caplog.messages
    assert WARNINGS[code] in message
    assert message.startswith(f"program.py:{first if 'two places' in message else first + 2}: ")


@pytest.mark.parametrize("code", WARNINGS)
async def test_a_strict_machine_refuses_a_warning_and_changes_nothing(code, tmp_path, caplog):
    cls = shop(code, is_strict=True)

    async with node_of(cls, tmp_path) as node:
        with pytest.raises(CommandFailed, match=f"{re.escape(WARNINGS[code])}.*strict=True"):
            await node.execute(cls.go)

        assert await node.query(cls.sizes) == (2, 1)
    assert caplog.messages == ["the command go has crashed"]


@pytest.mark.parametrize(
    "code",
    [
        "self.named['a'] = self.users.pop(1)",
        "self.users[1], self.users[2] = self.users[2], self.users[1]",
        "self.owner = copy.deepcopy(self.users[1])",
        "self.owner = self.users[1]; self.owner = None",
        "self.users[1] = dataclasses.replace(self.users[1], name='eve')",
        "self.orders += [Order()] * 2",
        "self.grid += [[1], [2]]; self.grid.reverse(); self.grid.insert(0, self.grid.pop())",
        "self.models[1], self.models[2] = Open(), Open()",
        "self.documents[1] = self.documents[2] = 'text'",
    ],
)
def test_a_move_a_copy_and_an_immutable_value_are_no_warning(code):
    machine = shop(code, is_strict=True)()

    assert machine.go() is None


def test_a_subclass_inherits_strict_or_sets_it():
    lenient = shop("self.owner = self.users[1]", is_strict=False)

    class Strict(lenient): ...

    class Later(Strict, version=2): ...

    for cls in Strict, Later:
        assert cls.go.is_strict
        with pytest.raises(TypeError, match="two places"):
            cls().go()
    assert lenient().go() is None
    with pytest.raises(TypeError, match="expected True or False as strict"):
        type(Machine)("Wrong", (Machine,), {}, strict="yes")


def test_a_strict_machine_refuses_a_warning_of_its_first_state(tmp_path):
    class Grid(Machine):
        rows: list[list[int]]

        def __init__(self):
            super().__init__()
            self.rows += [[0]] * 2

    with pytest.raises(Exception, match="two places"), connect(Grid, tmp_path) as grid:
        grid.open()


def test_a_strict_machine_refuses_the_unstored_attribute_of_a_part():
    class Cached(Part):
        known = {}  # noqa: RUF012

    with pytest.raises(TypeError, match=r"declares no field 'known'.*strict=True"):
        type(Machine)("Site", (Cached, Machine), {}, strict=True)


def test_a_strict_machine_refuses_a_cron_expression_with_seconds():
    source = """
        from dengine_sm import cron
        class Clock(Machine):
            @cron("0 9 * * * *")
            @command
            def tick(self): ...
    """
    with pytest.raises(TypeError, match="has six fields"):
        program(source)


@pytest.mark.slow
@pytest.mark.every_python
async def test_a_strict_machine_refuses_a_deploy_with_a_warning(tmp_path):
    token = "token: uuid.UUID = dataclasses.field(default_factory=uuid.uuid4)"
    await run(small_site(), tmp_path, "self.users.add(User('ann'))")

    with pytest.raises(SchemaError, match="share one value of its factory"):
        await run(small_site(STRICT, User=token), tmp_path, "pass")

    await run(small_site(User=token), tmp_path, "pass")
    assert await run(small_site(STRICT, User=token), tmp_path, "pass", "len(self.users)") == "1"


def test_each_warning_has_a_description_for_the_manual():
    body = ast.parse(inspect.getsource(WarningKind)).body[0].body

    described = [
        member.targets[0].id
        for member, below in pairwise(body)
        if isinstance(member, ast.Assign) and isinstance(below, ast.Expr)
    ]

    assert described == [one.name for one in WarningKind]
