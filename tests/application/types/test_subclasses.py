"""An instance of a subclass of `int`, `float` or `str` becomes its plain value, wherever it is."""

import re
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal
from enum import Enum, IntEnum, IntFlag, StrEnum
from http import HTTPStatus
from typing import Any, Literal, NamedTuple, TypedDict

import pydantic
import pytest
from support.applications import node_of, replayed
from support.site import run, small_site, version_2

from dengine_sm import (
    CommandFailed,
    Machine,
    Table,
    after_commit,
    command,
    connect,
    query,
    sandbox,
    table,
    task,
)
from dengine_sm.application import UniqueViolation, run_tasks
from dengine_sm.client import BlockingClient


class Level(IntEnum):
    LOW = 1


class Colour(StrEnum):
    RED = "red"


class Size(str, Enum):  # noqa: UP042 - its `str` differs from its value
    SMALL = "s"


class Access(IntFlag):
    READ = 4
    WRITE = 2


class Mean(float):
    def __repr__(self):
        return f"Mean({float(self)})"


class Count(int):
    def __repr__(self):
        return f"Count({int(self)})"


class Safe(str):
    __slots__ = ()

    def __repr__(self):
        return f"Safe({str(self)!r})"


@dataclass
class Reply:
    status: int
    text: str = ""


@dataclass(frozen=True)
class Point:
    x: float


class Pair(NamedTuple):
    number: int
    text: str


class Keys(TypedDict):
    number: int


class Model(pydantic.BaseModel):
    number: int


OK = HTTPStatus.OK
CONVERSIONS = [
    (int, OK, 200),
    (int, Access.READ | Access.WRITE, 6),
    (float, Mean(1.5), 1.5),
    (float, OK, 200),
    (str, Size.SMALL, "s"),
    (str, Safe("é"), "é"),
    (int, True, True),
    (int | None, OK, 200),
    (int | str, Colour.RED, "red"),
    (Level | int, Level.LOW, Level.LOW),
    (Level | int, Count(1), 1),
    (Literal["red"], Colour.RED, "red"),
    (tuple[int, str], (OK, Colour.RED), (200, "red")),
    (frozenset[int], frozenset([OK]), frozenset([200])),
    (Point, Point(Mean(1.5)), Point(1.5)),
    (Pair, Pair(OK, Safe("a")), Pair(200, "a")),
    (Reply, Reply(OK, Colour.RED), Reply(200, "red")),
    (Keys, {"number": OK}, {"number": 200}),
    (Model, Model.model_construct(number=OK), Model(number=200)),
    (dict[str, list[float]], {Colour.RED: [Mean(2)]}, {"red": [2.0]}),
    (Any, {Colour.RED: [OK, Mean(1.5), True]}, {"red": [200, 1.5, True]}),
    (list[int] | list[Level], [Level.LOW], [Level.LOW]),
    (list[int] | list[Level], [Level.LOW, OK], [1, 200]),
    (tuple[int] | tuple[Level, ...], (Level.LOW,), (Level.LOW,)),
]


def holder(hint, value):
    class Holder(Machine):
        single: hint | None
        items: list[hint]

        @command
        def store(self) -> None:
            self.single = value

        @command
        def append(self) -> None:
            self.items.append(value)

        @command
        def receive(self, argument: hint) -> str:
            return repr(argument)

        @query
        def constant(self) -> hint:
            return value

    return Holder


@pytest.mark.parametrize(("hint", "value", "expected"), CONVERSIONS)
def test_fields_arguments_and_results_get_the_plain_value(hint, value, expected):
    machine = holder(hint, value)()

    machine.store()
    machine.append()

    observed = [machine.single, machine.items[0], machine.constant()]
    assert [*map(repr, observed), machine.receive(value)] == [repr(expected)] * 4


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (int, Mean(2)),
        (bool, Level.LOW),
        (str, OK),
        (Level, Count(1)),
        (Level | None, Access(1)),
        (Literal["blue"], Colour.RED),
        (Literal[True], Level.LOW),
        (Decimal, Mean(1.5)),
        (str, Safe("\ud800")),
        (Any, Mean("nan")),
    ],
)
def test_a_plain_value_that_does_not_fit_is_refused(hint, value):
    machine = holder(hint, value)()

    with pytest.raises(CommandFailed, match=r"expected .*, observed"):
        machine.store()
    with pytest.raises(TypeError, match=r"expected .*, observed"):
        machine.receive(value)


@pytest.mark.parametrize(
    ("hint", "value"), [(int, OK), (int | str, OK), (Literal[200], OK), (Any, [OK])]
)
def test_a_replay_fails_as_its_call_did(hint, value):
    with pytest.raises(CommandFailed, match="HTTPStatus"):
        replayed(holder(hint, value)().store)


seen_by_task = []


@task
def report(status: int, point: Point) -> None:
    seen_by_task.append(repr((status, point)))


class Log(Machine):
    replies: Table[int, Reply] = table(indexes=[("text", "status")], unique=["status"])
    totals: dict[Level | int | str, float]
    names: set[str]
    last: str = Colour.RED

    @command
    def note(self, status: int, point: Point) -> None:
        self.last = repr((status, point))

    @command
    def schedule(self) -> None:
        self.call_later(timedelta(hours=1), Log.note, OK, Point(Mean(1.5)))
        after_commit(report, OK, Point(Mean(1.5)))

    @query
    def noted(self) -> str:
        return self.last

    @query
    def constant(self) -> tuple[int, Point]:
        return OK, Point(Mean(1.5))


PLAIN = "(200, Point(x=1.5))"


def test_a_key_is_the_same_key_as_its_plain_value():
    log = Log()
    expected = {}

    for totals in log.totals, expected:
        for key in 1, Count(1), Colour.RED, "red", OK, Count(200), 200:
            totals[key] = totals.get(key, 0) + 1
    log.names.update([Colour.RED, "red", Safe("é"), "é"])

    assert log.totals == expected
    assert repr([*log.totals, *log.names]) == "[1, 'red', 200, 'red', 'é']"


def test_an_index_has_the_plain_value():
    log = Log()
    by_status = log.replies.index("status")

    log.replies[Count(1)] = Reply(HTTPStatus.NOT_FOUND, Colour.RED)
    log.replies[OK] = Reply(Count(301), Size.SMALL)
    log.replies[1].status = OK

    assert [*by_status.range(100, HTTPStatus.NOT_FOUND).keys()] == [1, 200]
    assert [*by_status.find(200).keys(), *by_status.find(OK).keys()] == [1, 1]
    assert [*log.replies.index("text", "status").find("s", Count(301)).keys()] == [200]
    with pytest.raises(UniqueViolation):
        log.replies.add(Reply(Count(200)))

    assert log.noted() == "red"
    del log.replies[1], log.replies[200]
    assert len(by_status.range()) == len(log.replies.index("text", "status").range()) == 0


def test_the_task_of_an_instance_gets_plain_values():
    log = Log()
    seen_by_task.clear()

    log.schedule()
    run_tasks(log)

    assert seen_by_task == [PLAIN]


def test_calls_timers_and_tasks_of_a_node_get_plain_values(tmp_path):
    connection = connect(Log, tmp_path)
    seen_by_task.clear()

    with sandbox(connection) as clock:
        connection.execute(Log.schedule)
        clock.advance(timedelta(hours=2))
        clock.wait_for_tasks()
        by_timer = connection.query(Log.noted)

        connection.execute(Log.note, Level.LOW, Point(2.0))
        by_caller = connection.query(Log.noted)
        result = repr(connection.query(Log.constant))

    assert [by_timer, *seen_by_task, result] == [PLAIN] * 3
    assert by_caller == "(1, Point(x=2.0))"


async def test_a_node_hands_on_no_argument_that_has_to_be_converted(tmp_path):
    async with node_of(Log, tmp_path) as node:
        await node.execute(Log.note, 200, Point(Mean(1.5)))

        assert await node.query(Log.noted) == PLAIN


@pytest.mark.slow
def test_a_client_sends_plain_values(tmp_path):
    with (
        connect(Log, tmp_path).serve(),
        BlockingClient(f"unix:{tmp_path}/.connect/node") as client,
    ):
        client.execute(Log.note, OK, Point(Mean(1.5)))

        assert client.query(Log.noted) == PLAIN
        with pytest.raises(TypeError, match=re.escape("status: expected int, observed Mean(2.0)")):
            client.execute(Log.note, Mean(2), Point(1.5))


STATUS = "__import__('http').HTTPStatus.OK"


@pytest.mark.slow
async def test_old_code_that_stores_a_subclass_keeps_the_newer_fields(tmp_path):
    old, new = small_site(), small_site(User="nick: str = ''")
    await run(old, tmp_path)
    await run(new, tmp_path, "self.users[1] = User('ann', nick='a')")

    await run(old, tmp_path, f"user = self.users.pop(1); user.age = {STATUS}; self.users[2] = user")

    assert await run(new, tmp_path, show="self.users[2].age, self.users[2].nick") == "(200, 'a')"


@pytest.mark.slow
async def test_an_inherited_index_is_looked_up_by_the_plain_value(tmp_path):
    indexed = "table()", "table(indexes=['age'])"
    await run(small_site(indexed), tmp_path, f"self.users[1] = User('ann', {STATUS})")
    await run(small_site(indexed, more=version_2()), tmp_path, "pass")
    alone = small_site(("(Machine)", "(Machine, version=2)"), (" = table()", ""))

    assert await run(alone, tmp_path, show=f"len(self.users.index('age').find({STATUS}))") == "1"
