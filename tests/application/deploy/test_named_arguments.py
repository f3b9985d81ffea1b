"""The arguments of a caller with other code reach the parameters of their names."""

import asyncio
from contextlib import aclosing, closing

import pytest
from support.applications import node_of, program
from support.migrations import plan

from dengine_sm import IdempotencyKeyReused, Rejected, connect, connect_async
from dengine_sm._base.codec import encode
from dengine_sm.application._model.operations import result_of
from dengine_sm.client import Client
from dengine_sm.server import NodeServer

pytestmark = pytest.mark.one_python

METHODS = """
    @command
    def order(self, {parameters}) -> str:
        self.orders += 1
        return shown(locals())

    @query
    def quote(self, {parameters}) -> str:
        return shown(locals())
"""
HEAD = """
from dataclasses import dataclass
from typing import NotRequired, TypedDict
from dengine_sm import Part

@dataclass
class Line:
    count: int

class Note(TypedDict):
    text: NotRequired[str]

def shown(arguments):
    return " ".join(f"{name}={arguments[name]}" for name in sorted(arguments) if name != "self")
"""
OLD = "item: str, discount: int = 0"
WITH_TIP = "item: str, tip: int = 0, discount: int = 0"
WITHOUT_TIP = "discount=5 item=chair tip=None"


def source_of(parameters, head="class Shop(Machine):\n    orders: int = 0"):
    return head + METHODS.format(parameters=parameters)


def release(parameters):
    return program(HEAD, source_of(parameters)).Shop


def versions(old, new):
    head = "class Second(Shop, version=2):"
    code = program(HEAD, source_of(old), source_of(new, head))
    return code.Shop, code.Second


def ways_to_order(node, caller, *args):
    """Return a coroutine for each way in which a node gets a command or query."""

    async def sent():
        return result_of(caller.order, await node.propose(caller.order.to_bytes(args, {})))

    async def watched():
        async with aclosing(node.watch(caller.quote, *args)) as results:
            return await anext(results)

    return [
        sent(),
        watched(),
        node.execute(caller.order, *args),
        node.once("key").execute(caller.order, *args),
        node.query(caller.quote, *args),
    ]


@pytest.mark.newest_python
@pytest.mark.parametrize(
    ("parameters", "expected"),
    [
        (WITH_TIP, "discount=5 item=chair tip=0"),
        ("discount: int, item: str", "discount=5 item=chair"),
        ("discount: int | None = None, item: str = '', tip: int | None = None", WITHOUT_TIP),
        ("tip: Line | None = None, discount: int | str = 9, item: str = ''", WITHOUT_TIP),
    ],
)
async def test_each_way_to_a_node_binds_by_name(tmp_path, parameters, expected):
    old, new = release(OLD), release(parameters)

    async with node_of(new, tmp_path) as node:
        observed = await asyncio.gather(*ways_to_order(node, old, "chair", 5))

    assert {expected} == {*observed}


@pytest.mark.parametrize(
    ("parameters", "problem"),
    [
        ("item: str, euros: int = 0", "the caller passes 'discount', but the node's code has"),
        ("item: str", "the caller passes 'discount', but the node's code has"),
        ("tip: int, item: str, discount: int", "the caller does not pass 'tip', but"),
    ],
)
async def test_a_name_that_only_one_side_has_is_refused(tmp_path, parameters, problem):
    old, new = release(OLD), release(parameters)

    async with node_of(new, tmp_path) as node:
        for call in ways_to_order(node, old, "chair", 5):
            with pytest.raises(TypeError, match=problem):
                await call


async def test_the_calls_to_a_server_bind_by_name(tmp_path):
    old, new, renamed = map(release, (OLD, WITH_TIP, "item: str, euros: int = 0"))

    async with (
        node_of(new, tmp_path) as node,
        NodeServer(node, listen="127.0.0.1:0") as server,
        Client(server.address) as client,
        connect_async(old, server.address) as shop,
    ):
        observed = []
        for caller, watch in (client, client.watch_query), (shop, shop.watch):
            observed.append(await caller.execute(old.order, "chair", 5))
            observed.append(await caller.query(old.quote, "chair", 5))
            async with aclosing(watch(old.quote, "chair", 5)) as results:
                observed.append(await anext(results))
            with pytest.raises(TypeError, match="the caller passes 'euros'"):
                await caller.execute(renamed.order, "chair", 5)

    assert {*observed} == {"discount=5 item=chair tip=0"}


async def test_a_call_without_names_binds_by_position(tmp_path):
    old, new = release(OLD), release("item: str, rebate: int = 0")

    async with node_of(new, tmp_path) as node:
        answer = await node.propose(encode(old.order.fields(("chair", 5), {})))

    assert result_of(old.order, answer) == "item=chair rebate=5"


@pytest.mark.parametrize("names", ["item", ["item", 1], ["item", "item"], ["item"]])
async def test_malformed_names_are_refused(tmp_path, names):
    shop = release(OLD)
    call = encode(shop.order.fields(("chair", 5), {})) + encode({"parameters": names})

    async with node_of(shop, tmp_path) as node:
        with pytest.raises(TypeError, match=r"expected .*; nothing was proposed"):
            await node.propose(call)


@pytest.mark.slow
@pytest.mark.parametrize("local_queries", [True, False])
def test_the_calls_of_another_worker_bind_by_name(tmp_path, local_queries):
    old, new = release(OLD), release(WITH_TIP)

    async def order_async():
        async with connect_async(old, tmp_path, local_queries=local_queries) as shop:
            return [
                await shop.execute(old.order, "chair", 5),
                await shop.query(old.quote, "chair", 5),
            ]

    with connect(new, tmp_path) as primary, primary.serve():
        observed = [primary.execute(old.order, "chair", 5), primary.query(old.quote, "chair", 5)]
        with connect(old, tmp_path, local_queries=local_queries) as shop:
            observed.append(shop.execute(old.order, "chair", discount=5))
            observed += shop.execute_many(
                old.order, [("chair", 5), {"item": "chair", "discount": 5}]
            )
            asked = [shop.query(old.quote, "chair", 5)]
            with closing(shop.watch(old.quote, "chair", 5)) as results:
                asked.append(next(results))
        ordered, quoted = asyncio.run(order_async())

    assert {*observed, ordered} == {"discount=5 item=chair tip=0"}
    own_or_primary = "discount=5 item=chair" if local_queries else "discount=5 item=chair tip=0"
    assert {*asked, quoted} == {own_or_primary}


def test_the_calls_of_an_earlier_version_bind_by_name(tmp_path):
    first, second = versions(OLD, WITH_TIP)

    async def order_on_a_node():
        async with node_of(second, tmp_path) as node:
            return await asyncio.gather(*ways_to_order(node, first, "chair", 5))

    observed = asyncio.run(order_on_a_node())
    with connect(second, tmp_path) as shop, shop.serve():
        observed.append(shop.query(first.quote, "chair", 5))

    assert {*observed} == {"discount=5 item=chair tip=0"}


async def test_an_earlier_version_with_a_renamed_parameter_is_refused(tmp_path):
    first, second = versions(OLD, "item: str, euros: int = 0")

    async with node_of(second, tmp_path) as node:
        for call in ways_to_order(node, first, "chair", 5):
            with pytest.raises((TypeError, Rejected), match="the caller passes 'discount'"):
                await call


def test_the_calls_of_a_part_bind_by_name_to_an_override(tmp_path):
    part = source_of(OLD, "class Orders(Part):\n    orders: int = 0")
    code = program(HEAD, part, source_of(WITH_TIP, "class Shop(Orders, Machine):"))

    with connect(code.Shop, tmp_path) as shop, shop.serve():
        ordered = shop.execute(code.Orders.order, "chair", 5)
        quoted = shop.query(code.Orders.quote, "chair", 5)

    assert ordered == quoted == "discount=5 item=chair tip=0"


async def test_an_older_record_keeps_its_parameter_and_its_newer_field(tmp_path):
    first = """
        from dataclasses import dataclass

        @dataclass
        class User:
            name: str
            %s

        class Site(Machine):
            users: dict[int, User]

            @command
            def put(self, key: int, user: User) -> None: ...
    """
    second = """
        class Second(Site, version=2):
            @command
            def put(self, user: User, key: int) -> str:
                self.users[key] = user
                return repr(self.users[key])
    """
    old = program(first.replace("-> None", "-> str") % "")
    new = program(first % "nick: str = ''", second)

    async with node_of(new.Second, tmp_path) as node:
        await node.execute(new.Second.put, new.User("a", "nick"), 1)
        stored = await node.once("key").execute(old.Site.put, 1, old.User("b"))

    assert stored == "User(name='b', nick='nick')"


async def test_a_retry_is_recognized_by_the_names_of_its_arguments(tmp_path):
    old = release("payer: str, payee: str, line: Line, note: Note, fee: int = 0")
    new = release(
        "note: Note, payee: str, payer: str, tip: int = 0, fee: int = 0, line: Line = None"
    )
    old_line, new_line = (shop.order.function.__globals__["Line"](1) for shop in (old, new))
    call = {"payer": "a", "payee": "b", "note": {"text": "t"}}
    async with node_of(old, tmp_path) as node:
        first = await node.once("key").execute(old.order, **call, line=old_line)

    async with node_of(new, tmp_path) as node:
        assert await node.once("key").execute(old.order, **call, line=old_line) == first
        assert await node.once("key").execute(new.order, **call, line=new_line) == first
        for other in {"tip": 1}, {"fee": 1}, {"payer": "b", "payee": "a"}:
            with pytest.raises(IdempotencyKeyReused):
                await node.once("key").execute(new.order, **call | other, line=new_line)


@pytest.mark.parametrize("parameters", ["fee: int, tip: int", "fee: int = 0", "other: int = 0"])
async def test_the_same_values_for_other_parameters_are_no_retry(tmp_path, parameters):
    old, new = release("tip: int = 0, fee: int = 0"), release(parameters)
    async with node_of(old, tmp_path) as node:
        await node.once("key").execute(old.order, 5, 0)

    async with node_of(new, tmp_path) as node:
        with pytest.raises(IdempotencyKeyReused):
            await node.once("key").execute(new.order, *(5, 0)[: len(new.order.arguments)])


@pytest.mark.parametrize(
    ("parameters", "problems"),
    [
        (WITH_TIP, []),
        (
            "item: str, tip: int, discount: int = 0",
            [
                "order: a timer will call it with other arguments: "
                "missing a required argument: 'tip'"
            ],
        ),
    ],
)
def test_plan_knows_whether_a_later_version_takes_the_call_of_a_timer(
    tmp_path, parameters, problems
):
    remind = """
    @command
    def remind(self) -> None:
        self.call_later(timedelta(9), Shop.order, "chair", 5)
    """
    first = source_of(OLD) + remind
    old = program(HEAD, first)
    new = program(HEAD, first, source_of(parameters, "class Shop(Shop, version=2):"))
    with connect(old.Shop, tmp_path) as shop, shop.serve():
        shop.execute(old.Shop.remind)

    assert plan(new, tmp_path, code=len(problems))["problems"] == problems


@pytest.mark.parametrize("first_caller", ["old", "new"])
async def test_old_code_finds_the_result_of_code_with_an_inserted_parameter(tmp_path, first_caller):
    old, new = release(OLD), release(WITH_TIP)
    caller = old if first_caller == "old" else new
    async with node_of(new, tmp_path) as node:
        await node.propose(caller.order.to_bytes(("chair",), {"discount": 5}, "key"))
        await node.once("with a tip").execute(new.order, "chair", 1, 5)

    async with node_of(old, tmp_path) as node:
        observed = await node.once("key").execute(old.order, "chair", 5)
        for key, discount in ("key", 0), ("key", 6), ("with a tip", 5), ("with a tip", 1):
            with pytest.raises(IdempotencyKeyReused):
                await node.once(key).execute(old.order, "chair", discount)

    assert observed == "discount=5 item=chair tip=0"
