"""Every way to call a machine accepts, refuses and raises alike."""

import asyncio
import json
import pickle
import sys
from collections import Counter, defaultdict
from contextlib import AsyncExitStack
from copy import deepcopy
from dataclasses import dataclass
from decimal import Decimal
from itertools import count

import attrs
import httpx
import pydantic
import pytest
from support.applications import builder
from support.cli import cli_async

from dengine_sm import (
    ClientError,
    CommandFailed,
    Machine,
    Rejected,
    command,
    connect,
    connect_async,
    query,
)
from dengine_sm._base.codec import decode_prefix, encode
from dengine_sm.application.failures import answer_of, error_of
from dengine_sm.application.text import json_of
from dengine_sm.client import BlockingClient, Client
from dengine_sm.server import NodeServer

pytestmark = pytest.mark.one_python


@dataclass
class Order:
    seats: int

    def __post_init__(self):
        if self.seats < 1:
            raise ValueError("expected a seat")


@dataclass
class Report:
    stock: dict[str, int]


class Tagged(pydantic.BaseModel):
    tags: list[str]

    @pydantic.field_validator("tags", mode="before")
    @classmethod
    def split(cls, text):
        return text.split(",")  # fails on its own result


class Secret(pydantic.BaseModel):
    word: str

    @pydantic.field_validator("word")
    @classmethod
    def hide(cls, word):
        if not word.isalpha():
            raise ValueError("expected letters")
        return "*" * len(word)


class ClosedError(Exception):
    pass


@dataclass
class Visit:
    day: str
    tagged: Tagged | None = None

    def __post_init__(self):
        if self.day == "Sunday":
            raise ClosedError
        try:
            {"Monday": 1}[self.day]
        except KeyError as exc:
            raise ValueError("expected a day") from exc


@attrs.define(on_setattr=attrs.setters.NO_OP)
class Seat:
    row: int | str = attrs.field(validator=attrs.validators.instance_of(int))


def visit_on(day, tagged=None):
    visit = Visit("Monday", tagged)
    visit.day = day
    return visit


class Short(Rejected):
    stock: dict[str, int]


def missing_in(module):
    return type("Missing", (Rejected,), {"__module__": module, "__annotations__": {"id": int}})


MISSING = missing_in("accounts"), missing_in("orders")


def divide(by):
    return 1 // by


class Shop(Machine):
    stock: dict[str, int]
    last: Order | None

    def __init__(self):
        super().__init__()
        self.stock["chair"] = 1


def _echo(self, number: int = 7, machine: int = 0) -> int:
    return number + machine


def _take(self, order: Order) -> Order:
    order.seats += 1
    return order


def _report(self) -> Report:
    return Report(self.stock)


def _names(self) -> list[str]:
    return self.stock.keys()


def _refuse(self) -> None:
    raise Short(stock=self.stock)


def _miss(self, which: int) -> None:
    raise MISSING[which](id=which)


def _misreject(self) -> None:
    raise Short(stock="none")


def _break(self, by: int) -> int:
    return divide(by)


def _exhaust(self) -> int:
    return next(iter(()))


def _lie(self) -> int:
    return "one"


def _tag(self, tagged: Tagged) -> list[str]:
    return tagged.tags


def _hide(self, secret: Secret) -> str:
    return secret.word


def _visit(self, visits: list[Visit]) -> int:
    return len(visits)


def _count(self, counts: dict[str, int]) -> dict[str, Report]:
    return defaultdict(list, all=Report(Counter(self.stock) + Counter(counts)))


def _total(self) -> Decimal:
    return sum([])


def _lack(self) -> None:
    raise Short(stock=Counter("aa"))


def _sit(self, seats: list[Seat]) -> None: ...


METHODS = (
    _sit,
    _visit,
    _count,
    _total,
    _lack,
    _hide,
    _exhaust,
    _names,
    _echo,
    _take,
    _report,
    _refuse,
    _miss,
    _misreject,
    _break,
    _lie,
    _tag,
)
Doors = type(Shop)(
    "Doors",
    (Shop,),
    {
        kind + one.__name__: mark(one)
        for one in METHODS
        for kind, mark in [("command", command), ("query", query)]
    },
    version=2,
)
INVALID = Order(1)
INVALID.seats = 0
LETTERED = Seat(1)
LETTERED.row = "A"

CALLS = {
    "a default": ("echo", {}, 7),
    "an argument": ("echo", {"number": 3}, 3),
    "an argument that is changed": ("take", {"order": Order(1)}, Order(2)),
    "a field in a record": ("report", {}, Report({"chair": 1})),
    "a name that the doors use": ("echo", {"machine": 1}, 8),
    "a view": ("names", {}, ["chair"]),
    "subclasses of dict": (
        "count",
        {"counts": Counter("a")},
        {"all": Report({"chair": 1, "a": 1})},
    ),
    "an empty sum": ("total", {}, Decimal(0)),
    "a Counter in a rejection": ("lack", {}, Short(stock={"a": 2})),
    "a refusal with a cause": ("visit", {"visits": [visit_on("Doomsday")]}, TypeError),
    "a TypeError of attrs": ("sit", {"seats": [LETTERED]}, TypeError),
    "a wrong type": ("echo", {"number": "x"}, TypeError),
    "a missing argument": ("take", {}, TypeError),
    "an unknown argument": ("echo", {"other": 1}, TypeError),
    "an invalid record": ("take", {"order": INVALID}, TypeError),
    "a rejection with a field": ("refuse", {}, Short(stock={"chair": 1})),
    "the first of one name": ("miss", {"which": 0}, MISSING[0](id=0)),
    "the second of one name": ("miss", {"which": 1}, MISSING[1](id=1)),
    "a wrong rejection": ("misreject", {}, CommandFailed),
    "a bug": ("break", {"by": 0}, CommandFailed),
    "a wrong result": ("lie", {}, CommandFailed),
}


async def first(results):
    try:
        return await anext(results)
    finally:
        await results.aclose()


@pytest.fixture
async def doors(tmp_path):
    """Return the address of a server, and by name the doors for commands and for queries."""
    async with AsyncExitStack() as stack:
        enter, keys = stack.enter_async_context, map(str, count())
        node = await enter(builder(Doors, tmp_path / "node").build())
        address = (await enter(NodeServer(node, listen="127.0.0.1:0"))).address
        client, session = await enter(Client(address)), await node.open_session()
        primary = await enter(connect_async(Doors, tmp_path / "primary"))
        await primary.serve()
        remote = await enter(connect_async(Doors, address))
        blocking = connect(Doors, address)
        stack.push_async_callback(asyncio.to_thread, blocking.close)

        def in_thread(function):
            return lambda *args, **kwargs: asyncio.to_thread(function, *args, **kwargs)

        def by_blocking_client(call, **kwargs):
            with BlockingClient(address) as one:
                return (one.query if call.is_read_only else one.execute)(call, **kwargs)

        def keyed(door):
            return lambda call, **kwargs: door.once(next(keys)).execute(call, **kwargs)

        def watched(watch):
            return lambda call, **kwargs: first(watch(call, **kwargs))

        async def bare(call, **kwargs):
            return getattr(Doors(), call.name)(**kwargs)

        each = {"node": node, "client": client, "primary": primary, "remote": remote}
        both = {"bare": bare, "blocking client": in_thread(by_blocking_client)}
        commands = {name: one.execute for name, one in (each | {"session": session}).items()}
        commands |= {f"{name} with a key": keyed(one) for name, one in each.items()}
        queries = {name: one.query for name, one in each.items()}
        watches = {"node": node.watch, "client": client.watch_query, "primary": primary.watch}
        queries |= {f"watch of {name}": watched(one) for name, one in watches.items()}
        commands["blocking"], queries["blocking"] = map(
            in_thread, (blocking.execute, blocking.query)
        )
        yield address, {"command": commands | both, "query": queries | both}


async def outcome_of(door, call, arguments):
    try:
        return await door(call, **arguments)
    except Exception as exc:
        return exc


async def by_http(address, kind, name, arguments, headers=None):
    path = {"command": "commands", "query": "queries"}[kind]
    async with httpx.AsyncClient(trust_env=False, verify=False) as web:
        answer = await web.post(
            f"http://{address}/machine/{path}/{name}", json=json_of(arguments), headers=headers
        )
    return answer.status_code, answer.json()


async def by_shell(address, name, arguments):
    words = [f"{key}={json.dumps(value)}" for key, value in json_of(arguments).items()]
    return await cli_async("call", "--target", address, name, *words, code=None)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["command", "query"])
async def test_all_doors_agree(doors, kind):
    for case in CALLS:  # no call changes the state
        print(case)
        await require_agreement(doors, kind, case)


async def require_agreement(doors, kind, case):
    (address, doors), (name, arguments, expected) = doors, CALLS[case]
    call, before = Doors.operations[f"{kind}_{name}"], deepcopy(arguments)

    observed = {door: await outcome_of(one, call, arguments) for door, one in doors[kind].items()}
    status, body = await by_http(address, kind, call.name, arguments)
    shell = await by_shell(address, call.name, arguments)

    assert arguments == before
    assert ("in divide" in shell.stderr) == (case == "a bug")
    if isinstance(expected, type):
        assert {door: one for door, one in observed.items() if not isinstance(one, expected)} == {}
        error = (400, "InvalidArguments") if expected is TypeError else (500, "CommandFailed")
        assert (status, body["error"]) == error
        assert (shell.exit_code, "CommandFailed" in shell.stderr) == (5, expected is CommandFailed)
    elif isinstance(expected, Rejected):
        seen = {
            door: (type(one), json.dumps(vars(one), sort_keys=True))
            for door, one in observed.items()
        }
        assert seen == dict.fromkeys(
            seen, (type(expected), json.dumps(vars(expected), sort_keys=True))
        )
        assert (status, body["fields"] | {"message": ""}) == (409, vars(expected))
        assert f"{type(expected).__name__}: {expected}" in shell.stderr
    else:
        assert observed == dict.fromkeys(observed, expected)
        assert {*map(type, observed.values())} == {type(expected)}
        assert (status, body["result"]) == (200, json_of(expected))
        assert json.loads(shell.stdout) == json_of(expected)


async def test_a_failure_has_the_traceback_of_the_method(doors):
    for kind, each in doors[1].items():
        for name, door in each.items():
            failure = await outcome_of(door, Doors.operations[f"{kind}_break"], {"by": 0})

            lines = failure.traceback.splitlines()
            assert lines[1].endswith("in _break"), name
            assert "    return 1 // by" in lines
            assert lines[-1].startswith(failure.error) and failure.file == __file__


async def test_programs_catch_what_they_caught(doors):
    commands, queries = doors[1].values()

    for door in queries["node"], queries["bare"]:
        assert isinstance(await outcome_of(door, Doors.query_break, {"by": 0}), ZeroDivisionError)
    for name in "client", "client with a key", "primary", "remote":
        error = await outcome_of(commands[name], Doors.command_take, {"order": INVALID})
        assert isinstance(error, ClientError) and error.code == "INVALID_ARGUMENT"


async def outcomes_of_json(address, kind, name, arguments):
    """Return the results over HTTP, with and without a key, and from the command line."""
    keys = [None, {"Idempotency-Key": "once"}] if kind == "command" else [None]
    answers = [await by_http(address, kind, f"{kind}_{name}", arguments, one) for one in keys]
    shell = await by_shell(address, f"{kind}_{name}", arguments)
    return [*(body.get("result", body) for _, body in answers), json.loads(shell.stdout)]


@pytest.mark.parametrize("kind", ["command", "query"])
async def test_text_is_validated_once(doors, kind):
    arguments = {"secret": {"word": "abc"}}

    by_web, *with_key, by_call = await outcomes_of_json(doors[0], kind, "hide", arguments)

    assert by_web == by_call == "***"
    assert all("run again" in one["message"] for one in with_key)


@pytest.mark.parametrize("kind", ["command", "query"])
async def test_a_validator_that_crashes_on_its_own_result_refuses_the_call(doors, kind):
    call, arguments = Doors.operations[f"{kind}_tag"], {"tagged": Tagged(tags="a,b")}

    observed = [await outcome_of(one, call, arguments) for one in doors[1][kind].values()]
    by_web, *with_key, by_call = await outcomes_of_json(
        doors[0], kind, "tag", {"tagged": {"tags": "a,b"}}
    )

    crash = "a validator of Tagged raised AttributeError"
    assert all(isinstance(error, TypeError) and crash in str(error) for error in observed)
    assert all(crash in answer["message"] for answer in with_key)
    assert by_web == by_call == ["a", "b"]  # JSON is validated only once


@pytest.mark.parametrize("kind", ["command", "query"])
async def test_a_crash_hides_no_refusal_of_another_record(doors, kind):
    tagged = Tagged(tags="a,b")
    for name, arguments in [
        ("visit", {"visits": [visit_on("Monday", tagged), visit_on("Noday")]}),
        ("visit", {"visits": [visit_on("Noday", tagged)]}),
        ("hide", {"secret": Secret(word="abc")}),  # it refuses its own result
    ]:
        for door, one in doors[1][kind].items():
            error = await outcome_of(one, Doors.operations[f"{kind}_{name}"], arguments)
            assert isinstance(error, TypeError) and "run again" in str(error), door


class Final(Exception):  # noqa: N818
    def __init_subclass__(cls):
        raise AssertionError("its hooks must not run")


class Coded(Exception):  # noqa: N818
    def __init__(self, code, *, line):
        super().__init__(f"code {code}")
        self.line = line


@pytest.mark.parametrize(
    ("error", "attribute"),
    [
        (KeyError("k"), "args"),
        (Exception("plain"), "args"),
        (FileNotFoundError(2, "absent", "name"), "filename"),
        (UnicodeDecodeError("utf-8", b"x", 0, 1, "bad"), "reason"),
        (AttributeError("absent", name="size"), "name"),
        (SyntaxError("bad", ("file", 1, 2, "text")), "lineno"),
        (ExceptionGroup("some", [ValueError()]), "exceptions"),
        (Coded(3, line=5), "line"),
        (Final("f"), "args"),
    ],
)
def test_a_bare_machine_raises_what_its_method_raised(error, attribute):
    class Raising(Machine):
        @command
        def fail(self) -> None:
            raise error

    with pytest.raises(type(error)) as caught:
        Raising().fail()

    assert (str(caught.value), getattr(caught.value, attribute)) == (
        str(error),
        getattr(error, attribute),
    )
    assert isinstance(caught.value, CommandFailed) == (type(error) is not Final)
    assert caught.traceback[-1].name == "fail"


def test_failures_reach_other_processes():
    with pytest.raises(ZeroDivisionError) as caught:
        Doors().command_break(0)
    failure = pickle.loads(pickle.dumps(CommandFailed("E: e", "f.py", 3, "trace")))

    assert type(pickle.loads(pickle.dumps(caught.value))) is ZeroDivisionError
    assert (str(failure), failure.traceback) == ("f.py:3: E: e", "trace")


def test_calls_inside_a_machine_are_plain_calls():
    class Inner(Machine):
        @command
        def grow(self, order: Order) -> None:
            order.seats += 1

        @command
        def place(self, name: str = None) -> int:  # noqa: RUF013
            self.grow(order := Order(1))
            return order.seats

    assert Inner().place() == 2


def test_a_stored_answer_may_lack_its_second_item():
    answer = answer_of(Short(stock={}), None)
    earlier = encode(decode_prefix(answer))

    assert decode_prefix(answer) == ["Short", {"message": "", "stock": []}]
    assert type(error_of(earlier)) is Short
    assert error_of(encode([None, ["E: e", "f.py", 3]])).traceback == ""


def test_a_rejection_is_found_after_a_move_and_never_taken_for_a_namesake(tmp_path, monkeypatch):
    fields = encode(["Short", {"message": "", "stock": []}])
    (tmp_path / "not_imported.py").touch()
    monkeypatch.syspath_prepend(tmp_path)

    assert type(error_of(fields + encode(["deleted_module"]))) is Short
    assert type(error_of(fields + encode(["not_imported"]))) is Rejected
    assert "not_imported" not in sys.modules


async def test_an_exhausted_iterator_fails_only_its_call(doors):
    for kind, each in doors[1].items():
        call = Doors.operations[f"{kind}_exhaust"]
        for name in each.keys() - {"bare"}:
            assert type(await outcome_of(each[name], call, {})) is CommandFailed
        assert (await by_http(doors[0], kind, call.name, {}))[1]["message"] == "StopIteration: "
    with pytest.raises(StopIteration):
        Doors().query_exhaust()


def test_a_script_gets_its_own_class_of_a_module_that_the_server_imports():
    own = missing_in("__main__")
    answer = encode(["Missing", {"message": "", "id": 1}]) + encode("this")

    assert type(error_of(answer, {"Missing": own})) is own


def test_a_field_may_be_an_argument():
    class Numbers(Machine):
        items: list[int]

        @command
        def extend(self, more: list[int]) -> list[int]:
            self.items += more
            return self.items

    numbers = Numbers()
    numbers.extend([1])

    assert numbers.extend(numbers.items) == [1, 1]


async def test_an_exception_of_ones_own_refuses_the_call_at_every_door(doors):
    call, arguments = Doors.operations["command_visit"], {"visits": [visit_on("Sunday")]}

    observed = {
        door: await outcome_of(one, call, arguments) for door, one in doors[1]["command"].items()
    }

    assert all(isinstance(error, TypeError) for error in observed.values())
    assert all("raised ClosedError" in str(error) for error in observed.values())
