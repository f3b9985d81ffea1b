"""A `Machine` made of parts, subclasses without a version, and attributes that are no fields."""

from __future__ import annotations

import sys
from abc import abstractmethod
from datetime import timedelta
from importlib import import_module
from typing import Annotated, Protocol

import pytest
from support.applications import Inventory, builder, node_of, program, python
from support.cli import cli

from dengine_sm import (
    ConfigError,
    Machine,
    ManualClock,
    Part,
    Rejected,
    StoredAs,
    Table,
    command,
    connect,
    query,
    table,
)
from dengine_sm._connect.target import resolve
from dengine_sm.application._model.schema_agreement import offer_of
from dengine_sm.client import BlockingClient

MINUTE = timedelta(minutes=1)


class Taken(Rejected):
    name: str


class Users(Part):
    users: Table[str, int] = table()
    left: Annotated[list[str], StoredAs("gone")]

    @command
    def add(self, name: str) -> int:
        if name in self.users:
            raise Taken(name=name)
        self.users[name] = 0
        self.call_later(MINUTE, Users.expire, name)
        return len(self.users)

    @command
    def expire(self, name: str) -> None:
        self.users.pop(name, None)
        self.left.append("user")

    @query
    def names(self) -> list[str]:
        return [*self.users]


class Articles(Users):
    titles: list[str]

    def __init__(self) -> None:
        super().__init__()
        self.titles.append("welcome")

    @command
    def publish(self, title: str, author: str) -> None:
        self.titles.append(title)
        self.add(author)

    @command
    def expire(self, name: str) -> None:
        super().expire(name)
        self.left.append("articles")


class Comments(Users):
    comments: int = 0

    @command
    def expire(self, name: str) -> None:
        super().expire(name)
        self.left.append("comments")


class Site(Articles, Comments, Machine):
    @query
    def all(self) -> tuple[list[str], list[str], list[str]]:
        return self.names(), [*self.titles], [*self.left]


class Whole(Machine, data_name="Site"):
    comments: int = 0
    titles: list[str]
    gone: list[str]
    users: Table[str, int] = table()

    @command
    def add(self, name: str) -> None:
        self.users[name] = 0
        self.call_later(MINUTE, Whole.expire, name)

    @command
    def expire(self, name: str) -> None:
        raise AssertionError


class Foreign(Part):
    @command
    def add(self, name: str) -> int:
        return 0


class Counts(Comments):
    comments: str = ""

    convert_comments = staticmethod("{} comments".format)

    @query
    def count(self) -> str:
        return self.comments


class NewSite(Counts, Site, version=2):
    pass


def test_parts_call_each_other_in_one_transaction():
    site = Site()
    site.publish("first", "ann")

    with pytest.raises(Taken):
        site.publish("second", "ann")

    assert site.all() == (["ann"], ["welcome", "first"], [])


@pytest.mark.parametrize(
    ("cls", "expected"),
    [
        (Users, ["user"]),
        (Comments, ["user", "comments"]),
        (Site, ["user", "comments", "articles"]),
        (NewSite, ["user", "comments", "articles"]),
    ],
)
def test_overrides_follow_the_method_resolution_order(cls, expected):
    alone = cls()
    alone.add("ann")

    alone.expire("ann")

    assert alone.left == expected


async def test_splitting_a_machine_keeps_its_schema_and_its_timers(tmp_path):
    clock = ManualClock()
    async with builder(Whole, tmp_path).clock(clock).build() as node:
        await node.execute(Whole.add, "ann")

    async with builder(Site, tmp_path).clock(clock).build() as node:
        assert await node.execute(Users.add, "bob") == 2
        clock.advance(61)
        await node.tick()

        assert await node.query(Site.all) == ([], [], ["user", "comments", "articles"] * 2)
    assert offer_of(Whole) == offer_of(Site)


@pytest.mark.parametrize("machine", [Site, NewSite])
async def test_a_node_and_its_sessions_take_the_methods_of_a_part(tmp_path, machine):
    async with node_of(machine, tmp_path) as node:
        session = await node.open_session()

        assert await node.execute(Users.add, "ann") == 1
        assert await session.execute(Users.add, "bob") == 2
        assert await node.once("key").execute(Users.add, "cy") == 3
        assert await node.once("key").execute(Site.add, "cy") == 3
        assert await node.query(Users.names) == ["ann", "bob", "cy"]
        for door in (node, session, node.once("other")):
            with pytest.raises(TypeError, match=r"Foreign"):
                await door.execute(Foreign.add, "dan")


def test_connections_and_clients_take_the_methods_of_a_part(tmp_path):
    with connect(Site, tmp_path).serve() as site:
        assert site.execute(Users.add, "ann") == 1
        with BlockingClient(f"unix:{resolve(tmp_path).socket}") as client:
            assert client.execute(Users.add, "bob") == 2
            for door in (site, client, site.once("a"), client.once("b")):
                with pytest.raises(Taken) as taken:
                    door.execute(Articles.publish, "again", "ann")
                assert taken.value.name == "ann"
                with pytest.raises(TypeError, match="Foreign"):
                    door.execute(Foreign.add, "cy")
            for door, watch in ((site, site.watch), (client, client.watch_query)):
                assert door.query(Users.names) == next(watch(Users.names)) == ["ann", "bob"]


def test_a_part_brings_a_converter_to_a_new_version(tmp_path):
    with connect(Site, tmp_path).serve() as site:
        site.execute(Users.add, "ann")

    plan = cli("plan", "--machine", f"{__file__}:NewSite", "--target", tmp_path, code=None)
    with connect(NewSite, tmp_path).serve() as site:
        site.execute(Users.add, "bob")

        assert (site.query(Counts.count), site.query(Users.names)) == ("0 comments", ["ann", "bob"])
    assert "converts the values with convert_comments" in plan.output


def test_a_part_drops_a_field_and_the_machine_changes_a_default(tmp_path):
    class Rest(Part, dropped=["users", "titles", "gone"]):
        comments: int = 0

    class Smaller(Rest, Machine, data_name="Site"):
        comments: int = 5

        @command
        def count(self) -> int:
            return self.comments

    with connect(Site, tmp_path).serve() as site:
        site.execute(Articles.expire, "ann")

    with connect(Smaller, tmp_path).serve() as site:
        assert (site.execute(Smaller.count), Smaller().count()) == (0, 5)


SCRIPT = """
import sys
from dengine_sm import command, connect
from support.applications import Inventory

class Repair(Inventory):
    @command
    def double(self, item: str) -> int:
        self.stock[item] *= 2
        return self.stock[item]

with connect(Repair, sys.argv[1]).serve() as shop:
    shop.execute(Inventory.add, "chair", 1)
    print(shop.execute(Repair.double, "chair"))
"""


@pytest.mark.slow
def test_a_script_adds_a_command_while_the_service_runs(tmp_path):
    (tmp_path / "repair.py").write_text(SCRIPT)
    with connect(Inventory, tmp_path / "data").serve() as service:
        service.execute(Inventory.add, "chair", 2)

        with python(str(tmp_path / "repair.py"), str(tmp_path / "data")) as script:
            assert script.stdout.read() == "6\n"

        assert service.query(Inventory.free, "chair") == 6


def test_a_subclass_keeps_the_node_when_its_base_connects_later(tmp_path):
    class More(Site):
        @command
        def count(self) -> int:
            return len(self.users)

    with connect(More, tmp_path).serve() as more:
        more.execute(Users.add, "ann")
        with connect(Site, tmp_path).serve() as site:
            site.execute(Users.add, "bob")

            assert more.execute(More.count) == 2


@pytest.mark.slow
@pytest.mark.every_python
@pytest.mark.parametrize("overridden", ["@command\n    def who", "def name"])
def test_the_override_of_a_script_runs_beside_the_service(tmp_path, monkeypatch, overridden):
    (tmp_path / "greeter.py").write_text(
        "from dengine_sm import Machine, command\n"
        "class Greeter(Machine):\n"
        "    def name(self) -> str: return 'service'\n"
        "    @command\n"
        "    def who(self) -> str: return self.name()\n"
    )
    (tmp_path / "fix.py").write_text(
        "import greeter\nfrom dengine_sm import command\n"
        f"class Greeter(greeter.Greeter):\n    {overridden}(self) -> str: return 'script'\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    fix = import_module("fix").Greeter
    try:
        with connect(base := fix.__base__, tmp_path / "data").serve() as service:
            answers = [service.execute(base.who)]
            with connect(fix, tmp_path / "data").serve() as script:
                answers.append(script.execute(fix.who))
                with connect(base, tmp_path / "data").serve() as restarted:
                    restarted.execute(base.who)
                    answers.append(script.execute(fix.who))
            answers.append(service.execute(base.who))
    finally:
        del sys.modules["fix"], sys.modules["greeter"]

    assert answers == ["service", "script", "script", "service"]


def test_a_part_declares_what_it_needs_from_one_that_it_cannot_inherit():
    class HasComments(Protocol):
        comments: int

    class Votes(HasComments, Part):
        @abstractmethod
        def weight(self) -> int: ...

        @command
        def vote(self) -> int:
            self.comments += self.weight()
            return self.comments

    class Weights(Part):
        def weight(self) -> int:
            return 3

    class Forum(Weights, Votes, Comments, Machine):
        pass

    assert Forum().vote() == 3


def test_a_node_refuses_a_part(tmp_path):
    with pytest.raises(ConfigError, match="Users is a Part: expected Machine among its bases"):
        builder(Users, tmp_path).source()


def test_subclasses_without_a_version_combine_and_keep_the_converters():
    class Reads(NewSite):
        @query
        def one(self) -> int:
            return 1

    class Both(Reads, type("Other", (NewSite,), {})):
        pass

    assert (Both().one(), Both.data_name, Both.converters) == (1, "Site", NewSite.converters)
    assert Both.versions == {1: Site, 2: Both}


PRELUDE = """
import collections, dataclasses, functools, itertools, logging, typing, pydantic
from dengine_sm import Part, table

def total_of(site): return site.total

class Model(pydantic.BaseModel):
    n: int = 0
    tags: list[str] = []

@dataclasses.dataclass(frozen=True, slots=True)
class Money:
    cents: int
    def add(self, other): return Money(self.cents + other)
"""
GET = "\n    @query\n    def get(self) -> int: return 0"


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("class A(Part): x: int = 0\nclass B(Part): x: int = 0", "A and B both define 'x'"),
        (f"class A(Part):{GET}\nclass B(Part):{GET}", "A and B both define 'get'"),
        (f"class A(Part): get: int = 0\nclass B(Part):{GET}", "A and B both define 'get'"),
        ("class A(Part): LIMIT = 1\nclass B(Part): LIMIT = 2", "A and B both define 'LIMIT'"),
        (f"class A:{GET}\nclass B: ...", r"write class A\(Part\)"),
        ("class A(Machine): ...\nclass B(Machine): ...", "let them inherit from Part instead"),
        ("class B(Machine): ...\nclass A(B): x: int = 0", "version=2 or more. .* from Part"),
        ("class A(Part): x: int = 0\nclass B(Machine): ...", "version=2 or more"),
        ("class B(Machine): ...\nclass A(B, dropped=['x']): ...", "version=2 or more"),
        ("class B(Part): x: int = 0\nclass A(B): x = 1", "A.x: is a field of B"),
        ("class A(Part, version=2): ...", "a part has no version"),
        ("class A(Part): now: int = 0", "uses the name 'now' itself"),
    ],
)
def test_parts_that_do_not_combine_are_refused(source, message):
    with pytest.raises(TypeError, match=message):
        program(PRELUDE, source, "class Site(A, B, Machine): ...")


@pytest.mark.parametrize("member", ["x = 1", "def x(self): ..."])
def test_a_later_version_cannot_hide_a_field(member):
    with pytest.raises(TypeError, match=r"New\.x: is a field of Old"):
        program("class Old(Machine): x: int = 0", f"class New(Old, version=2):\n    {member}")


def site_with(attribute, statements, shown="self.x"):
    """Return a machine whose mixin has an attribute; its command reaches some statements."""
    mixin = f"class Mixin:\n    {attribute}\n    def step(self, k):\n        {statements}"
    machine = f"""
    from dengine_sm import query

    class Site(Mixin, Machine):
        total: int = 0

        @command
        def go(self) -> int:
            self.total += 1
            return self.step("a")

        @query
        def show(self) -> str:
            return str({shown})
    """
    return program(PRELUDE, mixin, machine).Site


@pytest.mark.parametrize(
    "attribute",
    [
        "x: dict[str, str] = {}",
        "x: Table[int, int] = table()",
        "x = collections.Counter()",
        "x = collections.deque()",
        "x = ([], [])",
        "x = Model()",
        "x = set()",
        "x = itertools.count()",
        "x = type('Registry', (), {})()",
    ],
)
def test_a_mutable_attribute_is_refused(attribute):
    with pytest.raises(TypeError, match=r"declares no field 'x'.*class Mixin\(Part\)"):
        site_with(attribute, "return 7")


def test_a_name_in_capitals_is_a_constant_or_a_cache():
    class Squares(Machine):
        RATES = {"book": 7}  # noqa: RUF012
        _KNOWN = {}  # noqa: RUF012

        @command
        def square(self, number: int) -> int:
            return self._KNOWN.setdefault(number, number**2)

    assert (Squares().square(3), Squares._KNOWN, Squares.fields) == (9, {3: 9}, {})


@pytest.mark.parametrize(
    "attribute",
    [
        "x: int = 7",
        "x = (1, frozenset('a'))",
        "x = Money(3)",
        "x = Model",
        "x = dict[str, int] | None",
        "x = logging.getLogger('parts')",
        "x: typing.ClassVar[list[int]] = []",
        "x = functools.cached_property(lambda self: 7)",
        "x = functools.cached_property(lambda self: {})",
    ],
)
def test_constants_and_class_variables_are_accepted(attribute, caplog):
    assert (site_with(attribute, "self.x; return 7")().go(), caplog.text) == (7, "")


@pytest.mark.parametrize("attribute", ["x: int = 0", "x = 0", "x: typing.ClassVar[int] = 0"])
def test_assigning_an_attribute_of_a_mixin_fails_the_command(attribute):
    site = site_with(attribute, "self.x += 1")()

    with pytest.raises(AttributeError, match=r"declares no field 'x'.* class Mixin\(Part\)"):
        site.go()
    assert site.total == 0


@pytest.mark.parametrize("read", ["self.total", "getattr(self, 'total')", "total_of(self)"])
@pytest.mark.parametrize(("cache", "use"), [("cached_property", "self.x"), ("cache", "self.x()")])
def test_a_cached_value_of_the_state_is_never_stale(cache, use, read):
    site = site_with(f"x = functools.{cache}(lambda self: {read})", f"return {use}")()

    assert [site.go(), site.go()] == [1, 2]


def test_a_field_cannot_be_deleted():
    users = Users()
    users.add("ann")

    with pytest.raises(AttributeError, match=r"Users\.users is a field: clear or assign it"):
        del users.users


def test_a_class_variable_needs_no_type(caplog):
    site = program(PRELUDE, "class Site(Machine): x: typing.ClassVar = [7]").Site

    assert (site().x, site.fields, caplog.text) == ([7], {}, "")


def test_assigning_an_unknown_attribute_says_what_to_write():
    with pytest.raises(AttributeError, match="'_cache', so it would not be stored: annotate it"):
        site_with("pass", "self._cache = k")().go()
