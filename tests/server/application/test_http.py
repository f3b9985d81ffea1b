"""An application over HTTP: calls, OpenAPI, dump and the browser on the status page."""

from __future__ import annotations

import asyncio
import html
import http.client
import json
import re
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import attrs
import pytest
from support.applications import application_of, config_of, program
from support.browser import open_tab, page_in_browser
from support.cli import cli_async
from support.polling import until_async
from support.shell import Shell

from dengine_sm import NodeBuilder
from dengine_sm._base.codec import encode
from dengine_sm._tools.purge import purge
from dengine_sm.application._inspect import browse
from dengine_sm.application._inspect import dump as dumping
from dengine_sm.application._model.task_records import TASK_REPORT
from dengine_sm.config import ServerSection
from dengine_sm.errors import ProposalOutcomeUnknown
from dengine_sm.kv._users import User, change_users, hash_password, hash_token
from dengine_sm.server import NodeServer
from dengine_sm.server._access import Access
from dengine_sm.storage._overlay import Overlay

SOURCE = '''
from dengine_sm import Table, after_commit, task

ran = []

@attrs.frozen
class Order:
    email: str
    price: Decimal = Decimal(0)

class SoldOut(Rejected):
    left: int

@task
def mail(to: str) -> None:
    ran.append(to)
    raise OSError(f"no route to {to}")

class Shop(Machine):
    """Sells seats."""

    left: int = 2
    orders: Table[int, Order]
    prices: dict[int, str]
    tags: set[int]
    lines: list[int]

    @command
    def place(self, order: Order, mails: bool = False) -> int:
        """Book a seat.

        Each order has one.
        """
        if not self.left:
            raise SoldOut("too late", left=0)
        self.left -= 1
        self.orders[len(self.orders) + 1] = order
        if mails:
            after_commit(mail, order.email)
        return len(self.orders)

    @command
    def fill(self, count: int) -> None:
        for at in range(count):
            self.orders[at], self.prices[at] = Order(str(at)), str(at)
            self.tags.add(at)
            self.lines.append(at)

    @command
    def mail_all(self, count: int) -> None:
        for at in range(count):
            after_commit(mail, str(at))

    @command
    def drop(self, start: int, stop: int) -> None:
        for at in range(start, stop):
            del self.prices[at]

    @command
    def divide(self, by: int) -> int:
        return 1 // by

    @query
    def emails(self, numbers: list[int], times: int = 1) -> list[str]:
        return [self.orders[one].email * times for one in numbers]
'''
ROOT = "r" * 32
SCRIPT = "<script>document.title='run'</script><img src=x onerror=alert(1)>"
ANN = {"order": {"email": "ann"}}


@attrs.define
class Served:
    node: Any
    address: str
    module: Any
    token: str

    async def raw(self, path: str, body: Any = None, **headers: str) -> tuple[int, bytes]:
        """Post a body, or get a path; underscores in names of headers stand for dashes."""
        sent = {"content_type": "application/json", "authorization": f"Bearer {self.token}"}
        sent = {name.replace("_", "-"): text for name, text in (sent | headers).items() if text}
        data = body if body is None or type(body) is bytes else json.dumps(body).encode()

        def ask() -> tuple[int, bytes]:
            with closing(http.client.HTTPConnection(self.address, timeout=60)) as connection:
                connection.request("GET" if body is None else "POST", path, data, sent)
                response = connection.getresponse()
                return response.status, response.read()

        return await asyncio.to_thread(ask)

    async def ask(self, path: str, body: Any = None, **headers: str) -> tuple[int, Any]:
        status, answer = await self.raw(f"/machine/{path}", body, **headers)
        return status, json.loads(answer)

    async def error(self, path: str, body: Any = None, **headers: str) -> tuple[int, str]:
        status, answer = await self.ask(path, body, **headers)
        return status, answer.get("error")

    async def add_user(self, name: str, *roles: str, has_password: bool = False) -> str:
        user = User(
            name, roles, hash_password("secret") if has_password else "", (hash_token(name),)
        )
        await change_users(
            self.node.propose, lambda all: all.with_named_roles(roles).with_user(user)
        )
        return f"Bearer {name}"

    async def cli(self, *words: Any) -> Any:
        variables = {"DENGINE_SM_TARGET": self.address, "DENGINE_SM_TOKEN": self.token}
        return await cli_async(*words, code=None, env=variables)

    async def fail_a_task(self, email: str) -> None:
        await self.ask("commands/place", {"order": {"email": email}, "mails": True})

        async def failing():
            return (await self.ask("tasks"))[1]["failing"]

        await until_async(failing)


@asynccontextmanager
async def serving(
    directory: Path, *, run_tasks: bool = True, source: str = SOURCE, **settings: Any
) -> AsyncIterator[Served]:
    module, section = program(source), ServerSection(root_token=ROOT, **settings)
    config = attrs.evolve(config_of(directory / "node"), server=section)
    config = attrs.evolve(config, node=attrs.evolve(config.node, run_tasks=run_tasks))
    limits = {"max_request_bytes": 1 << 20, "max_answer_bytes": 1 << 16}
    async with (
        NodeBuilder(config).state_machine(module.Shop).build() as node,
        NodeServer(node, access=Access(section, node), **limits) as server,
    ):
        yield Served(node, server.address, module, ROOT)


@pytest.fixture
async def shop(tmp_path: Path) -> AsyncIterator[Served]:
    async with serving(tmp_path) as served:
        yield served


# Calls


async def test_runs_commands_and_queries(shop: Served) -> None:
    placed = await shop.ask("commands/place", {"order": {"email": "änn", "price": 0.10}})

    assert placed == (200, {"result": 1})
    assert await shop.ask("queries/emails", {"numbers": [1]}) == (200, {"result": ["änn"]})
    assert await shop.ask("queries/emails?times=2&numbers=[1]") == (200, {"result": ["ännänn"]})


async def test_a_rejection_has_its_name_and_fields(shop: Served) -> None:
    answers = [await shop.ask("commands/place", ANN) for _ in range(3)]

    body = {"error": "SoldOut", "message": "too late (left=0)", "fields": {"left": 0}}
    assert answers[2] == (409, body)


async def test_a_purged_key_has_an_unknown_outcome(shop: Served) -> None:
    await shop.ask("commands/place", ANN, idempotency_key="k")
    await purge(shop.node)

    status, body = await shop.ask("commands/place", ANN, idempotency_key="k")

    assert (status, body["fields"]) == (422, {"outcome_known": False})


async def test_a_key_runs_a_command_once(shop: Served) -> None:
    first = await shop.ask("commands/place", ANN, idempotency_key="k")
    again = await shop.ask("commands/place", ANN, idempotency_key='"k"')
    other = await shop.error("commands/divide", {"by": 1}, idempotency_key="k")
    long = await shop.error("commands/place", ANN, idempotency_key="k" * 256)

    assert first == again == (200, {"result": 1})
    assert await shop.node.once("k").execute(shop.module.Shop.place, shop.module.Order("ann")) == 1
    assert (other, long) == ((422, "IdempotencyKeyReused"), (400, "InvalidArguments"))


async def test_refuses_bad_arguments_before_anything_is_committed(shop: Served) -> None:
    before = shop.node.last_applied
    bodies = {
        b"": "by is missing",
        b'{"by": 1, "x": 2}': "unknown arguments ['x']: expected by",
        b'{"by": "1"}': "by: expected int",
        b"[1]": "expected a JSON object",
        b'{"by": ': "expected JSON",
        b'{"by": "\xff"}': "expected JSON in UTF-8",
        b'{"by": NaN}': "NaN is no JSON value",
        b'{"by": 1e999999999999999999999}': "is too large",
        b'{"by": %s}' % (b"9" * 500_000): "is too large",
        b'{"by": %s}' % (b"[" * 63 + b"]" * 63): "by: expected int",
        b'{"by": %s}' % (b"[" * 64 + b"]" * 64): "nested more than 64 levels",
        b'["\\\\", "\\"",' + b"[" * 500_000: "nested more than 64 levels",
    }
    urls = {
        "numbers=[1]&numbers=[2]": "repeated",
        "numbers=%ff": "UTF-8",
        "numbers=[1]&x=1": "unknown arguments",
        "numbers=[1e99999]": "is too large",
        "numbers=" + "[" * 5000: "nested more than 64 levels",
    }

    for body, text in bodies.items():
        status, answer = await shop.ask("commands/divide", body)
        assert (status, text in answer["message"]) == (400, True), answer
    for query, text in urls.items():
        status, answer = await shop.ask(f"queries/emails?{query}")
        assert (status, text in answer["message"]) == (400, True), answer
    surrogate = await shop.error("commands/place", {"order": {"email": "\ud800"}})
    assert surrogate == (400, "InvalidArguments")
    assert shop.node.last_applied == before


async def test_brackets_in_text_are_no_nesting(shop: Served) -> None:
    assert (await shop.ask("commands/place", {"order": {"email": '\\"[' * 99}}))[0] == 200


async def test_a_bug_is_logged_and_answered_without_its_place(
    shop: Served, caplog: pytest.LogCaptureFixture
) -> None:
    status, answer = await shop.ask("commands/divide", {"by": 0})

    assert (status, answer["error"]) == (500, "CommandFailed")
    assert answer["message"].startswith("ZeroDivisionError: ")
    assert "program.py:" in caplog.text
    assert await shop.error("queries/emails?numbers=[7]") == (500, "CommandFailed")


async def test_tells_an_unknown_outcome_from_a_stopped_node(
    shop: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def lose(*_: Any) -> None:
        raise ProposalOutcomeUnknown("no answer")

    monkeypatch.setattr(shop.node, "execute", lose)
    assert await shop.error("commands/place", ANN) == (504, "OutcomeUnknown")
    await shop.node.stop()
    assert await shop.error("commands/place", ANN) == (503, "Unavailable")


async def test_limits_and_quota_apply(tmp_path: Path) -> None:
    async with serving(tmp_path, quota_bytes=100_000) as shop:
        await shop.ask("commands/place", ANN)
        large = await shop.error("commands/place", {"order": {"email": "x" * 200_000}})

        assert large == (507, "NoSpace")
        assert await shop.error("queries/emails?numbers=[1]&times=30000") == (400, "AnswerTooLarge")
        assert (await shop.raw("/machine/commands/place", b" " * ((1 << 20) + 1)))[0] == 413


async def test_no_get_form_or_other_site_runs_a_command(shop: Served) -> None:
    path, before = "/machine/commands/divide", shop.node.last_applied

    answers = [
        await shop.raw(f"{path}?by=1"),
        await shop.raw("/machine/queries/divide?by=1"),
        await shop.raw(path, {"by": 1}, content_type="text/plain"),
        await shop.raw(path, {"by": 1}, content_type=""),
        await shop.raw(path, {"by": 1}, origin="http://other.example"),
        await shop.raw(path, {"by": 1}, origin="null"),
        await shop.raw(path, {"by": 1}, host="other.example"),
        await shop.raw("/machine/dump", sec_fetch_site="cross-site"),
    ]

    assert [status for status, _ in answers] == [405, 404, 415, 415, 403, 403, 403, 403]
    assert shop.node.last_applied == before


async def test_a_key_value_store_has_no_such_pages(tmp_path: Path) -> None:
    async with NodeBuilder(config_of(tmp_path)).build() as node, NodeServer(node) as server:
        assert await Served(node, server.address, None, "").error("fields") == (404, "NotFound")


async def test_roles_apply(shop: Served) -> None:
    user = await shop.add_user("bob", "call:place", "read:")
    views = ["fields", "fields/orders", "calls", "tasks", "dump"]

    assert (await shop.ask("commands/place", ANN, authorization=user))[0] == 200
    assert (await shop.ask("openapi.json", authorization=user))[0] == 200
    for path in ["queries/emails?numbers=[]", *views]:
        assert await shop.error(path, authorization=user) == (403, "PermissionDenied")
    for path in ["commands/place", "openapi.json", *views]:
        assert await shop.error(path, authorization="") == (401, "Unauthenticated")
        assert await shop.error(path, authorization="Bearer x") == (401, "Unauthenticated")


async def test_openapi_describes_each_call(shop: Served) -> None:
    _, document = await shop.ask("openapi.json")

    place = document["paths"]["/machine/commands/place"]
    body = place["post"]["requestBody"]["content"]["application/json"]["schema"]
    assert document["info"] == {"title": "Shop", "version": "1", "description": "Sells seats."}
    assert [*place] == ["post"]
    assert place["post"]["summary"] == "Book a seat."
    assert place["post"]["description"] == "Each order has one."
    assert (body["required"], body["properties"]["mails"]["default"]) == (["order"], False)
    numbers, times = document["paths"]["/machine/queries/emails"]["get"]["parameters"]
    assert ("content" in numbers, "schema" in times) == (True, True)
    for part, name in re.findall(r'"#/components/(\w+)/([^"]+)"', json.dumps(document)):
        assert name in document["components"][part]


MODELS = """
import pydantic
from dengine_sm import Page

class User(pydantic.BaseModel):
    card: str
    password: str = pydantic.Field(exclude=True)

    @pydantic.field_serializer("card")
    def masked(self, card: str) -> str:
        return "*" + card[3]

class Taken(Rejected):
    by: list[User]

class Shop(Machine):
    users: list[User]
    number: int = 0

    @command
    def add(self, user: User) -> User:
        if self.users:
            raise Taken(by=[*self.users])
        self.users.append(user)
        return user

    @command
    def power(self, exponent: Decimal) -> int:
        self.number = 10 ** int(exponent)
        return self.number

    @query
    def pages(self) -> tuple[Page[int, User], Page[str, int]]: ...

    @query
    def echo(self, key: bytes, tags: str | list[str]) -> tuple[bytes, str | list[str]]:
        return key, tags
"""


RECORDS = """
import dataclasses, typing, pydantic
from dengine_sm import Page

Secret = typing.Annotated[str, pydantic.Field(exclude=True)]

class Login(typing.TypedDict):
    name: str
    password: typing.NotRequired[Secret]

class Hint(typing.TypedDict):
    password: str

@dataclasses.dataclass(frozen=True)
class Key:
    number: int
    password: Secret = "hidden"
    pin: str = pydantic.Field(exclude=True)

class Pair(typing.NamedTuple):
    login: Login | Hint | None
    other: Login | Hint

class Taken(Rejected):
    by: list[Login]

class Shop(Machine):
    @command
    def add(self, login: Login, refuses: bool = False) -> Login:
        if refuses:
            raise Taken(by=[login])
        return login

    @query
    def nested(self) -> tuple[Page[int, Login], set[Key], dict[Key, Pair]]:
        login, key = Login(name="ann", password="hidden"), Key(1, pin="hidden")
        return Page([(1, login)], None), {key}, {key: Pair(login, Hint(password="shown"))}
"""


async def test_exclusions_hold_outside_of_models(tmp_path: Path) -> None:
    login, shown = {"name": "ann", "password": "hidden"}, {"name": "ann"}
    async with serving(tmp_path, source=RECORDS) as shop:
        assert await shop.ask("commands/add", {"login": login}) == (200, {"result": shown})
        _, rejection = await shop.ask("commands/add", {"login": login, "refuses": True})
        _, nested = await shop.ask("queries/nested", {})
        called = [await shop.cli("call", *one) for one in [["add", json.dumps(login)], ["nested"]]]
        schemas = (await shop.ask("openapi.json"))[1]["components"]["schemas"]

    page, keys, pairs = nested["result"]
    assert (page["items"], keys, rejection["fields"]) == (
        [[1, shown]],
        [{"number": 1}],
        {"by": [shown]},
    )
    assert [*pairs.values()] == [{"login": shown, "other": {"password": "shown"}}]
    assert "hidden" not in str([rejection, nested, [one.output for one in called]])
    assert all("ann" in one.output for one in called)
    assert [[*schemas[one]["properties"]] for one in ("Login", "Login_Result")] == [
        [*login],
        ["name"],
    ]


async def test_only_the_dump_shows_what_a_model_excludes(tmp_path: Path) -> None:
    user, shown = {"card": "1234", "password": "hidden"}, {"card": "*4"}
    async with serving(tmp_path, source=MODELS) as shop:
        assert await shop.ask("commands/add", {"user": user}) == (200, {"result": shown})
        _, rejection = await shop.ask("commands/add", {"user": user})
        called = await shop.cli("call", "add", json.dumps(user))
        pages = [await shop.ask("fields/users"), await shop.ask("calls")]
        dumped = await shop.cli("dump", "users")
        schemas = (await shop.ask("openapi.json"))[1]["components"]["schemas"]

    assert rejection == {"error": "Taken", "message": f"by={[shown]}", "fields": {"by": [shown]}}
    for text in (called.output, *map(str, pages)):
        assert ("*4" in text, "hidden" in text, "1234" in text) == (True, False, False)
    assert json.loads(dumped.stdout.splitlines()[1])["value"] == user
    assert [[*schemas[name]["properties"]] for name in ("User", "User_Result")] == [
        [*user],
        [*shown],
    ]
    assert all(one.get("title", name) == name for name, one in schemas.items())


async def test_a_command_whose_serializer_fails_is_reported_as_committed(tmp_path: Path) -> None:
    async with serving(tmp_path, source=MODELS) as shop:
        called = await shop.cli("call", "add", '{"card": "", "password": ""}')

    assert (called.exit_code, "the command is committed" in called.output) == (6, True)


async def test_numbers_are_limited_in_arguments_and_not_in_results(tmp_path: Path) -> None:
    digits = "1" + "0" * 5000
    async with serving(tmp_path, source=MODELS) as shop:
        for text in ("NaN", "1e401", "1" * 401):
            assert await shop.error("commands/power", {"exponent": text}) == (
                400,
                "InvalidArguments",
            )
        _, answer = await shop.raw("/machine/commands/power", {"exponent": "5000"})
        dumped = await shop.cli("dump", "number")

    assert answer.decode() == f'{{"result": {digits}}}\n'
    assert dumped.stdout.splitlines()[1] == f'{{"field": "number", "value": {digits}}}'


async def test_a_url_has_json_where_the_document_says_so_or_plain_text(tmp_path: Path) -> None:
    urls = {
        'key="abc"&tags=["a"]': ["abc", ["a"]],
        'key={"base64":"/w=="}&tags="a"': [{"base64": "/w=="}, "a"],
        "key=123&tags=a": ["123", "a"],
    }
    async with serving(tmp_path, source=MODELS) as shop:
        for query, expected in urls.items():
            assert await shop.ask(f"queries/echo?{query}") == (200, {"result": expected})
        latin = await shop.cli("call", "echo", "caf\udce9", "a")

    assert (latin.exit_code, "expected text in UTF-8" in latin.output) == (2, True)


async def test_metrics_and_status_count_calls_and_tasks(shop: Served) -> None:
    await shop.fail_a_task("ann")

    text = (await shop.raw("/metrics"))[1].decode()
    status = (await shop.cli("status")).stdout

    assert "dengine_sm_tasks_pending 1.0\n" in text
    assert "dengine_sm_tasks_failing 1.0\n" in text
    assert 'grpc_code="OK",grpc_method="commands",grpc_service="http.machine"' in text
    assert "0 pending, 1 failing, 0 failed, 0 parked" in status
    assert "failing: mail " in status
    assert "no route" not in status


# Browsing


async def all_items(shop: Served, path: str, cursor: str | None = "") -> list[Any]:
    items = []
    while cursor is not None:
        _, page = await shop.ask(f"{path}?after={cursor}")
        items, cursor = items + page["items"], page["cursor"]
    return items


@pytest.mark.slow
async def test_pages_have_each_item_once(shop: Served) -> None:
    await shop.ask("commands/fill", {"count": 45})

    _, fields = await shop.ask("fields")

    assert fields["items"][:2] == [
        {"name": "left", "type": "int", "value": "2"},
        {"name": "orders", "type": "Table[int, Order]", "size": 45},
    ]
    for name in ("orders", "prices", "tags", "lines"):
        items = await all_items(shop, f"fields/{name}")
        assert [int(one.get("key", one["value"])) for one in items] == [*range(45)]
        assert await shop.error(f"fields/{name}?after=!") == (400, "InvalidArguments")


async def test_the_cursor_of_a_dict_survives_deletions(shop: Served) -> None:
    await shop.ask("commands/fill", {"count": 45})
    _, first = await shop.ask("fields/prices")
    await shop.ask("commands/drop", {"start": 10, "stop": 30})

    rest = await all_items(shop, "fields/prices", first["cursor"])

    assert [int(one["key"]) for one in rest] == [*range(30, 45)]
    assert len(await all_items(shop, "fields/prices")) == 25


async def test_pages_have_each_task_once(tmp_path: Path) -> None:
    async with serving(tmp_path, run_tasks=False) as shop:
        await shop.ask("commands/mail_all", {"count": 70})
        failures = [[number, "refused"] for number in range(46, 71)]
        await shop.node._core.committer.enqueue(TASK_REPORT + encode(["", failures]))

        tasks = await all_items(shop, "tasks")

    assert [int(json.loads(one["arguments"]["to"])) for one in tasks] == [
        *range(45, 70),
        *range(45),
    ]
    assert [one["error"] for one in tasks] == ["refused"] * 25 + [""] * 45


@pytest.mark.slow
async def test_a_page_reads_few_rows(shop: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    await shop.ask("commands/fill", {"count": 2000})
    await shop.ask("commands/drop", {"start": 5, "stop": 1000})
    reads, get = [], Overlay.get
    monkeypatch.setattr(Overlay, "get", lambda rows, key: reads.append(key) or get(rows, key))

    with application_of(shop.node).state.reading() as scope:
        for name, after in {"orders": "", "prices": "", "tags": "1900", "lines": "1900"}.items():
            assert len(browse.page(scope, name, after)["items"]) == 20

    assert len(reads) < 300


@pytest.mark.slow
async def test_recent_calls_are_few_and_short_and_only_calls(shop: Served) -> None:
    for _ in range(60):
        await shop.node.execute(shop.module.Shop.divide, 1)
    await shop.fail_a_task("x" * 1000)
    await shop.ask("commands/place", {"order": {"email": "x" * 100_000}}, idempotency_key="k")
    await shop.add_user("bob")

    calls = (await shop.ask("calls"))[1]["items"]

    assert [one["name"] for one in calls] == ["place"] * 2 + ["divide"] * 48
    assert re.fullmatch(r"\(\d+ bytes\)", calls[0]["arguments"]["order"])
    assert (calls[0]["key"], calls[0]["arguments"]["mails"]) == ("k", "false")
    assert calls[1]["arguments"]["order"].endswith("xx…")


@pytest.mark.slow
async def test_the_browser_shows_stored_text_as_text(shop: Served, tmp_path: Path) -> None:
    await shop.add_user("ann", "root", has_password=True)
    await shop.ask("commands/fill", {"count": 30})
    await shop.fail_a_task(SCRIPT)

    async def visit(link: str, page: str = "", *, shows: str) -> str:
        found = re.search(f'href="([^"]*)"[^>]*>{link}<', page)
        place = html.unescape(found[1]) if found else ""

        await asyncio.to_thread(tab.open, f"http://ann:secret@{shop.address}/{place}")
        await asyncio.to_thread(tab.wait_for, shows)
        return await asyncio.to_thread(tab.evaluate, "document.documentElement.outerHTML")

    with open_tab(tmp_path) as tab:
        fields = await visit("", shows="Table[int, Order]")
        first_orders = await visit("orders", fields, shows="Items of orders")
        orders = await visit("Next page", first_orders, shows="First page")
        calls = await visit("Recent calls", fields, shows="The newest first")
        tasks = await visit("Tasks", fields, shows="of them with an error")

    assert "<td>Table[int, Order]</td><td>31 items</td>" in fields
    assert f"<td>OSError: no route to {html.escape(SCRIPT, quote=False)}</td>" in tasks
    for page in (orders, calls, tasks):
        assert html.escape(SCRIPT, quote=False) in page
        assert (page.count("<script"), page.count("<img")) == (1, 0)


@pytest.mark.slow
async def test_the_browser_shows_others_nothing(shop: Served, tmp_path: Path) -> None:
    await shop.add_user("bob", "read:", "call:", has_password=True)
    await shop.ask("commands/place", {"order": {"email": "private"}})
    url = f"{shop.address}/#view=items&field=orders"

    reader = await page_in_browser(f"http://bob:secret@{url}", tmp_path)

    assert 'id="note">Fields, calls and tasks are shown to users with the role root.<' in reader
    assert "private" not in reader
    assert (await shop.raw("/", authorization=""))[0] == 401


# Dump


@pytest.mark.slow
async def test_dumps_a_node_and_its_backup_alike(tmp_path: Path) -> None:
    async with serving(tmp_path, run_tasks=False) as shop:
        await shop.ask("commands/fill", {"count": 3000})
        await shop.ask("commands/place", ANN | {"mails": True})
        machine, file = f"{shop.module.__name__}:Shop", tmp_path / "backup.tar"
        await shop.cli("backup", file)

        live = await shop.cli("dump")
        through_backup = await shop.cli("dump", "--machine", machine)
        of_file = await shop.cli("dump", "--target", file, "--machine", machine)
        without_class = await shop.cli("dump", "--target", file)
        some = await shop.cli("dump", "l")

    head, *lines = map(json.loads, live.stdout.splitlines())
    assert live.stdout == through_backup.stdout == of_file.stdout
    assert head["fields"] == {
        "left": 1,
        "orders": 3001,
        "prices": 3000,
        "tags": 3000,
        "lines": 3000,
    }
    assert len(lines) == sum(head["fields"].values())
    assert lines[0] == {"field": "left", "value": 1}
    assert {"field": "tags", "value": 7} in lines
    assert lines[-1] == {"field": "lines", "key": 2999, "value": 2999}
    assert len(some.stdout.splitlines()) == 3002
    assert sorted(without_class.stdout.splitlines()[1:]) == sorted(live.stdout.splitlines()[1:])
    assert shop.module.ran == []


async def test_a_dump_is_of_one_point_in_time(shop: Served) -> None:
    await shop.ask("commands/fill", {"count": 2})

    with application_of(shop.node).state.reading() as scope:
        lines = dumping.dump(scope)
        next(lines)
        await shop.ask("commands/fill", {"count": 5})

        assert len([*lines]) == 1 + 4 * 2


@pytest.mark.slow
async def test_a_dump_that_fails_says_so(shop: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    await shop.ask("commands/fill", {"count": 9000})
    dump = dumping.dump

    def fail(*arguments: Any) -> Any:
        yield from dump(*arguments)
        raise OSError("broken")

    monkeypatch.setattr(dumping, "dump", fail)

    failed = await shop.cli("dump")

    assert failed.exit_code == 5
    assert re.search("the dump is incomplete: .*broken", failed.stderr)
    assert [*map(json.loads, failed.stdout.splitlines())]


async def test_dump_needs_root_and_load_refuses_it(shop: Served, tmp_path: Path) -> None:
    (tmp_path / "dump").write_text((await shop.cli("dump")).stdout)
    await shop.add_user("bob", "read:")

    loaded = await shop.cli("load", tmp_path / "dump")
    refused = await attrs.evolve(shop, token="bob").cli("dump")

    assert (loaded.exit_code, "is the dump of an application" in loaded.stderr) == (2, True)
    assert (refused.exit_code, "has no role for root" in refused.stderr) == (5, True)


@pytest.mark.slow
def test_the_commands_of_the_guide_print_what_it_says(tmp_path: Path) -> None:
    text = (Path(__file__).parents[3] / "docs/server/http-and-tls.md").read_text()
    (tmp_path / "shop.py").write_text(re.findall(r"```python\n(.*?)```", text, re.S)[0])
    steps = "".join(re.findall(r"```console\n(.*?)```", text, re.S)).replace("\\\n", "").split("$ ")
    shell = Shell(tmp_path, Path(sys.executable).parent)
    if shell.run("command -v curl || true") == "":
        pytest.skip("needs curl")

    with shell.node("--machine shop:Shop"):
        for step in steps[1:]:
            line, _, expected = step.partition("\n")
            observed = shell.run(
                line.replace("127.0.0.1:9081", shell.variables["DENGINE_SM_TARGET"])
            )

            assert expected.strip() == observed
