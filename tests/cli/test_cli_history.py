"""`dengine-sm history`."""

from __future__ import annotations

import json
import math
import random
import tarfile
from datetime import datetime
from pathlib import Path
from uuid import UUID

import attrs
import pytest
from support.applications import config_of, node_of, program
from support.cli import cli, cli_async, cli_json
from support.site import run, site, version_2

from dengine_sm import NodeBuilder, connect, kv
from dengine_sm.application._runtime import executor
from dengine_sm.config import ServerSection
from dengine_sm.kv._users import User, change_users, hash_token
from dengine_sm.server import NodeServer
from dengine_sm.server._access import Access

MASK = "*" * 10
SHOP = """
import pydantic
from datetime import timedelta
from pydantic import SecretStr as Secret

@dataclasses.dataclass
class Order:
    status: str
    card: pydantic.SecretStr | None = None
    api_key: str = ""

class Sold(Rejected):
    pass

class Shop(Machine):
    orders: Table[int, Order] = table(indexes=["status"])
    tokens: dict[str, int]

    @command
    def place(self, id: int, order: Order) -> None:
        self.orders[id] = order

    @command
    def mark(self, id: int, status: str) -> None:
        self.orders[id].status = status
        if status == "sold":
            raise Sold("hunter2")

    @command
    def sell(self, id: int) -> None:
        del self.orders[id]
        raise Sold

    @command
    def try_to_sell(self, id: int) -> None:
        try:
            self.sell(id)
        except Sold:
            pass

    @command
    def mark_soon(self, id: int, status: str) -> None:
        self.call_later(timedelta(0), Shop.mark, id, status)

    @command
    def log_in(self, id: int, password: str, note: Secret, more: dict[str, str]) -> None:
        self.tokens[password] = id

    @command
    def set_password(self, new: str) -> None:
        pass
"""
FIELDS = """tags: set[str]
    numbers: list[int]
    count: int = 0
    by_id: dict[UUID, int]
    pairs: dict[tuple[str, int], int]
    prices: Table[Decimal, int]
    ages: dict[str, int]"""
IMPORTS = "import pydantic", "from uuid import UUID\nfrom decimal import Decimal"


def commits(data, *words):
    return cli_json("history", "--target", data, "--limit", 0, *words)


def lines(data, *words):
    """Return the column of calls."""
    result = cli("history", "--target", data, *words)
    return [line[51:] for line in result.stdout.splitlines()[1:]]


@pytest.fixture
def shop():
    return program(SHOP)


def test_tells_what_changed_an_order_while_the_service_runs(shop, tmp_path):
    with connect(shop.Shop, tmp_path).serve() as service:
        for id in (7, 8):
            service.execute(shop.Shop.place, id, shop.Order("new"))
        service.execute(shop.Shop.mark, 7, "paid\x1b\x9b\u202e")
        with pytest.raises(shop.Sold):
            service.execute(shop.Shop.mark, 7, "sold")

        observed = lines(tmp_path, "--field", "orders", "--key", 7)
        everything = commits(tmp_path)

    order, paid = (
        '{"status": "new", "card": null, "api_key": "**********"}',
        r"paid\u001b\u009b\u202e",
    )
    assert observed == [
        f"place(id=7, order={order})",
        f"  orders[7]: added {order}",
        f'mark(id=7, status="{paid}")',
        f'  orders[7].status: "new" -> "{paid}"',
    ]
    summary = [(one["calls"][0]["name"], one["rows"]) for one in everything]
    assert summary == [("deploy", 0), ("place", 1), ("place", 1), ("mark", 1), ("mark", 0)]
    assert everything[-1]["calls"][0]["error"] == "Sold"
    assert datetime.fromisoformat(everything[-1]["time"]).tzinfo


async def test_tells_which_call_of_a_commit_failed_or_wrote(shop, tmp_path, monkeypatch):
    for limit in ("_BATCH_S", "_LONGEST_BATCH_S"):  # a slow host would split the commit
        monkeypatch.setattr(executor, limit, math.inf)
    async with node_of(shop.Shop, tmp_path) as node:
        for id in (7, 8):
            await node.execute(shop.Shop.place, id, shop.Order("new"))
        calls = [(7, "paid"), (8, "paid"), (7, "sold"), (9, "paid"), (7, "sent")]
        sent = [shop.Shop.mark.to_bytes(one, {}, f"key {one}") for one in [*calls, calls[1]]]
        await node.propose_many([*sent, shop.Shop.try_to_sell.to_bytes((7,), {})])

    assert lines(tmp_path, "--limit", 1) == [
        'mark(id=7, status="paid")  [1 row]',
        'mark(id=8, status="paid")  [1 row]',
        'mark(id=7, status="sold")  FAILED: Sold',
        'mark(id=9, status="paid")  FAILED: KeyError',
        'mark(id=7, status="sent")  [1 row]',
        'mark(id=8, status="paid")  (a retry; it did not run again)',
        "try_to_sell(id=7)  [0 rows]",
    ]
    assert lines(tmp_path, "--limit", 1, "--field", "orders", "--key", 7) == [
        'mark(id=7, status="paid")  [1 row]',
        'mark(id=7, status="sent")  [1 row]',
        "(5 other calls in this commit)",
        '  orders[7].status: "new" -> "sent"',
    ]


async def test_omits_the_changes_of_other_commands_and_counts_no_upkeep_as_a_call(
    shop, tmp_path, monkeypatch
):
    for limit in ("_BATCH_S", "_LONGEST_BATCH_S"):  # a slow host would split the commit
        monkeypatch.setattr(executor, limit, math.inf)
    async with node_of(shop.Shop, tmp_path) as node:
        await node.execute(shop.Shop.place, 7, shop.Order("new"))
        mark = shop.Shop.mark.to_bytes((7, "paid"), {})
        place = shop.Shop.place.to_bytes((8, shop.Order("new")), {})
        await node.propose_many([mark, b"", place])

    everything = commits(tmp_path, "--all")[-1]
    [commit] = commits(tmp_path, "--field", "orders", "--command", "mark")

    assert [call["kind"] for call in everything["calls"]] == ["call", "upkeep", "call"]
    assert [change["key"] for change in commit["changes"]] == [7]
    assert (commit["other_changes"], commit["other_calls"]) == (0, 1)


def test_names_a_timer_and_not_the_call_that_it_preceded(shop, tmp_path):
    with connect(shop.Shop, tmp_path).serve() as service:
        service.execute(shop.Shop.place, 7, shop.Order("new"))
        service.execute(shop.Shop.mark_soon, 7, "late")
        service.execute(shop.Shop.place, 8, shop.Order("new"))

    [commit] = commits(tmp_path, "--field", "orders", "--key", 7, "--command", "mark")

    timer = {"kind": "timer", "name": "mark", "arguments": {"id": 7, "status": "late"}}
    assert commit["calls"] == [timer | {"outcome": "succeeded", "rows": 1}]


def test_masks_secrets(shop, tmp_path):
    secret = shop.pydantic.SecretStr("hunter2")
    more = {"X-Auth-Token": "hunter2", "url": "db://ann:hunter2@host", "plain": "seen"}
    with connect(shop.Shop, tmp_path).serve() as service:
        service.execute(shop.Shop.place, 7, shop.Order("new", secret, "hunter2"))
        service.execute(shop.Shop.log_in, 7, "hunter2", secret, more)
        service.execute(shop.Shop.set_password, "hunter2")

    found = [commits(tmp_path, *words) for words in ([], ["--field=orders"], ["--field=tokens"])]

    assert "hunter2" not in json.dumps(found)
    assert found[2][-1]["calls"][0]["arguments"] == {
        "id": 7,
        "password": MASK,
        "note": MASK,
        "more": {"X-Auth-Token": MASK, "url": f"db://ann:{MASK}@host", "plain": "seen"},
    }


@pytest.fixture(scope="module")
def edited(tmp_path_factory):
    """A directory in which each kind of field has changed."""
    data = tmp_path_factory.mktemp("edited")
    with connect(machine := site(IMPORTS, Site=FIELDS), data).serve() as service:
        for code in (
            "self.numbers.extend(range(10)); self.tags |= {'a', '7'}",
            "self.numbers.insert(4, 99)",
            "self.numbers.append(self.numbers.pop(0) + 50)",
            "self.numbers.reverse()",
            "self.numbers.clear(); self.numbers.append(50)",
            "self.count += 1; self.tags.remove('7')",
            "self.by_id[UUID(int=171)] = self.pairs['a', 1] = self.seats[Seat(3)] = 1",
            "self.by_id[UUID(int=1)] = self.pairs['a', 2] = self.prices[Decimal('1.50')] = 1",
            "for n in range(3000): self.users[n] = User('x')",
            "self.users.clear(); self.users[7] = User('x')",
            "self.count = 1",
        ):
            service.execute(machine.do, code)
    return data


@pytest.mark.slow
def test_counts_items_and_not_pages_or_moves(edited):
    observed = [one["rows"] for one in commits(edited, "--command", "do")]

    assert observed == [12, 1, 2, 10, 10, 2, 3, 3, 3000, 2999, 0]
    assert len(commits(edited, "--all")) >= len(commits(edited)) == len(observed) + 1


@pytest.mark.parametrize(
    ("field", "key", "expected"),
    [
        ("tags", "7", ['tags["7"]: added "7"', 'tags["7"]: deleted "7"']),
        ("by_id", UUID(int=171).hex.upper(), [f'by_id["{UUID(int=171)}"]: added 1']),
        ("pairs", '["a", 2]', ['pairs[["a", 2]]: added 1']),
        ("seats", "[3]", ['seats[{"row": 3}]: added 1']),
        ("prices", "1.5", ['prices["1.50"]: added 1']),
        ("count", None, ["count: added 0", "count: 0 -> 1"]),
    ],
)
def test_finds_a_key_as_people_type_it(edited, field, key, expected):
    found = lines(edited, "--field", field, *(["--key", key] if key else []))

    assert expected == [line[2:] for line in found if line.startswith("  ")]


@pytest.mark.slow
def test_shows_some_changes_of_a_large_commit_and_any_single_one(edited):
    cleared = commits(edited, "--field", "users")[-1]
    added, deleted = commits(edited, "--field", "users", "--key", 2500)

    assert (len(cleared["changes"]), cleared["other_changes"]) == (20, 2979)
    assert added["changes"][0]["after"] == deleted["changes"][0]["before"]
    assert len(commits(edited, "--field", "users", "--key", 7)) == 1


@pytest.mark.slow
def test_filters_by_position_and_time(edited):
    found = commits(edited)
    first, last = found[3], found[5]

    by_position = commits(edited, "--since", first["position"], "--until", last["position"])
    by_time = commits(edited, "--since", first["time"], "--until", last["time"])
    newest = cli("history", "--target", edited, "--json", "--limit", 2)

    assert by_position == found[3:6]
    instant = lambda one: datetime.fromisoformat(one["time"])  # noqa: E731 - short
    assert by_time == [one for one in found if instant(first) <= instant(one) <= instant(last)]
    assert [*map(json.loads, newest.stdout.splitlines())] == found[-2:]
    assert "--limit 0 lists all" in newest.stderr


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["--field", "user"], "no field 'user'"),
        (["--key", "7"], "expected --field"),
        (["--field", "numbers", "--key", "1"], "numbers has no keys"),
        (["--since", "5", "--until", "4"], "is after --until"),
        (["--until", "99999"], "outside the retained history"),
    ],
)
def test_refuses_a_filter_that_cannot_match(edited, words, text):
    result = cli("history", "--target", edited, *words, code=None)

    assert (result.exit_code in (2, 3), result.stdout) == (True, "")
    assert text in result.stderr


@pytest.mark.slow
def test_the_changes_lead_to_the_state_of_a_model(tmp_path):
    rng, model, expected = random.Random(36), {}, []
    with connect(machine := site(IMPORTS, Site=FIELDS), tmp_path).serve() as service:
        for _ in range(80):
            key = lambda: repr(rng.choice(["a", "b", "c", "d" * 99]))  # noqa: E731 - short
            steps = [f"x[{key()}] = {rng.randrange(3)}" for _ in range(4)]
            code = "; ".join(rng.sample([*steps, f"x.pop({key()}, 0)", "x.clear()"], 3))
            before = {**model}
            exec(code, {"x": model})
            service.execute(machine.do, f"x = self.ages; {code}")
            changed = {(k, before.get(k), model.get(k)) for k in before | model}
            expected += filter(None, [{one for one in changed if one[1] != one[2]}])

    found = commits(tmp_path, "--field", "ages", "--command", "do")

    assert expected == [
        {(one["key"], one.get("before"), one.get("after")) for one in commit["changes"]}
        for commit in found
    ]


@pytest.mark.slow
async def test_a_conversion_is_a_deploy_and_no_change_by_later_commands(tmp_path):
    await run(site(), tmp_path, "for n in range(900): self.named[str(n)] = User('x')")
    newer = site(more=version_2("User('y')", "named: dict[str, User]"))
    async with node_of(newer, tmp_path) as node:
        for code in ("self.named['899'].age = 5", "pass", "pass", "pass", "pass"):
            await node.execute(newer.do, code)

    found = commits(tmp_path, "--field", "named", "--key", 899)

    assert [one["rows"] for one in commits(tmp_path)[1:]] == [900, 0, 1, 0, 0, 0, 0]
    assert [one["calls"][0]["name"] for one in found] == ["do", "deploy", "do"]
    assert found[1]["calls"][0]["detail"] == "starts version 2; converts named"


def test_masks_all_arguments_that_release_1602308_has_logged(tmp_path):
    with tarfile.open(Path(__file__).parents[1] / "releases/data/1602308-ranks.tar.xz") as tar:
        tar.extractall(tmp_path, filter="data")
    [log] = tmp_path.rglob("log")

    calls = [call for one in commits(log.parent) for call in one["calls"] if call["kind"] == "call"]

    assert {value for call in calls for value in call["arguments"].values()} == {MASK}
    assert {call["outcome"] for call in calls} == {"unknown"}


async def test_lists_the_keys_of_a_key_value_store_and_no_values(tmp_path):
    put = kv.Put(b"b\n", b"hunter2")
    async with NodeBuilder(config_of(tmp_path)).build() as node:
        for one in (
            kv.Put(b"a", b"hunter2"),
            kv.CompareAndSwap(b"a", b"hunter2", b"hunter2"),
            kv.Transaction(success=(put,)),
            kv.Delete(b"a", b"c"),
        ):
            await node.propose(kv.encode_command(one))

    assert lines(tmp_path, "--key", "a") == [
        'put(key="a")',
        'cas(key="a")',
        'delete(key="a", end="c")',
    ]
    assert len(commits(tmp_path, "--command", "put")) == 2
    assert "hunter2" not in json.dumps(commits(tmp_path, "--all"))
    assert (
        "needs a Machine" in cli("history", "--target", tmp_path, "--field", "a", code=None).stderr
    )


async def test_a_server_requires_the_role_root_and_shows_no_user(shop, tmp_path):
    root = "r" * 32
    section = ServerSection(root_token=root)
    config = attrs.evolve(config_of(tmp_path), server=section)
    user = User("bob", ("read:", "call:place"), "", (hash_token("bobs"),))
    async with (
        NodeBuilder(config).state_machine(shop.Shop).build() as node,
        NodeServer(node, access=Access(section, node)) as server,
    ):
        await change_users(
            node.propose, lambda all: all.with_named_roles(user.roles).with_user(user)
        )
        await node.execute(shop.Shop.place, 7, shop.Order("new"))
        allowed, *refused = [
            await cli_async(
                "history", "--target", server.address, code=None, env={"DENGINE_SM_TOKEN": token}
            )
            for token in (root, "bobs", None)
        ]

    assert [line[51:61] for line in allowed.stdout.splitlines()[2:]] == ["set users", "place(id=7"]
    assert [(one.exit_code, one.stdout) for one in refused] == [(5, "")] * 2
