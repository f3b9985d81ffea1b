"""What the listings of an application's data mask, and the unusual values that they show."""

from __future__ import annotations

import asyncio
import json
import logging
import re
import sqlite3
import time
from base64 import b64encode
from contextlib import closing
from datetime import UTC, datetime

import pytest
from support.applications import application_of, builder, node_of, program
from support.cli import cli, cli_async
from support.migrations import served, shop

from dengine_sm import ManualClock, connect
from dengine_sm._base.text.password_masking import masked_command
from dengine_sm.application._inspect import browse, dump, masking
from dengine_sm.application._tasks import admin
from dengine_sm.server import NodeServer

MASK = "*" * 10
BANK = """
import pydantic, typing
from datetime import timedelta
from typing import Annotated
from dengine_sm import Secret, after_commit, task

Code = typing.NewType("Code", Annotated[int, MARK])

class Owner(pydantic.BaseModel):
    name: str
    maiden: Annotated[str | None, MARK] = pydantic.Field(None, alias="maidenName")

class Card(typing.TypedDict):
    owner: Owner
    digits: list[Code]

@task(attempts=1)
def mail(to: str, text: Annotated[str, MARK], card: Card) -> None:
    raise ValueError

class Bank(Machine):
    cards: Table[int, Card]
    words: dict[str, Annotated[str, MARK]]
    logins: Annotated[dict[str, Owner], MARK]
    seen: set[Annotated[str, MARK]]
    master: Annotated[bytes, MARK] = b""

    @command
    def open(self, user: str, word: Annotated[str, MARK], card: Card) -> None:
        self.cards[1], self.words[user], self.master = card, word, word.encode()
        self.logins.update({word: Owner(name=word), word * 2: Owner(name=word)})
        self.seen.add(word)
        self.call_later(timedelta(0), Bank.note, word)
        self.call_later(timedelta(days=1), Bank.open, user, word, card)
        after_commit(mail, user, word, card)

    @command
    def note(self, word: Annotated[str, MARK]) -> None:
        self.seen.add(word + "!")

    @query
    def word(self, user: str) -> str:
        return self.words[user]
"""
FIELDS = "cards", "words", "logins", "seen", "master"


def exported(data, *flags):
    cli("export", file := data.with_name("out.sqlite"), "--target", data, *flags)
    with closing(sqlite3.connect(file)) as database:
        return str([[*database.execute(f"SELECT * FROM {one}")] for one in FIELDS])


def views_of(node):
    """Return what the status page, `tasks`, `timers` and both kinds of dump show."""
    application = application_of(node)
    with application.state.reading() as scope:
        views = [browse.fields(scope), [browse.page(scope, one, "") for one in FIELDS[:4]]]
        views += [admin.page(scope, kind, "") for kind in admin.KINDS]
        views += [[*dump.dump(scope)], [*dump.without_code(scope.rows, "Bank")]]
        views.append(application.recent_calls.shown(browse.marks_at(scope)))
    return [*map(str, views)]


def opened(mark, data, word):
    return asyncio.run(_opened(mark, data, word))


async def _opened(mark, data, word):
    bank = program(BANK.replace("MARK", mark))
    card = {"owner": bank.Owner(name="ann", maidenName=word), "digits": [int(word * 2, 36)]}
    async with node_of(bank.Bank, data) as node:
        await node.execute(bank.Bank.open, "ann", word, card)
        await node.execute(bank.Bank.note, word)
        assert await node.query(bank.Bank.word, "ann") == word
        return views_of(node)


@pytest.mark.slow
def test_a_mark_masks_every_listing_also_of_earlier_commits_and_after_a_rollback(tmp_path):
    data = tmp_path / "data"
    plain = opened("None", data, "FIRST")

    views = opened("Secret", data, "LEAK")
    views += [cli("history", "--target", data, "--field", one).stdout for one in FIELDS]
    views += [cli("history", "--target", data).stdout, exported(data)]

    assert all("FIRST" in one for one in plain)
    assert [one for one in views if "LEAK" in one or MASK not in one] == []
    assert [one for one in views[1:6] if "ann" not in one or str(int("LEAK" * 2, 36)) in one] == []
    assert f'timer note(word="{MASK}")' in views[-2]
    assert "LEAK" in exported(data, "--reveal-secrets")

    views += opened("None", data, "THIRD")
    views += [cli(tool, "--target", data).stdout for tool in ("history", "dump")]
    assert [one for one in views if re.search("FIRST|LEAK|THIRD", one) or MASK not in one] == []


def users_shop(record, hint):
    return shop(f"users: list[{record}]", f"@dataclass\nclass {record}: name: str; pin: {hint}")


@pytest.mark.slow
@pytest.mark.parametrize("is_served", [False, True])
async def test_a_later_mark_masks_an_earlier_state_although_its_record_was_renamed(
    tmp_path, is_served
):
    data = tmp_path / "data"
    first = users_shop("User", "str")
    async with node_of(first.Shop, data) as node:
        await node.execute(first.Shop.do, "self.users.append(User('ann', 'LEAK'))")
        before = node.status().commit_index

    for later in users_shop("Person", "Annotated[str, Secret]"), users_shop("Member", "str"):
        async with node_of(later.Shop, data) as node:
            await node.execute(later.Shop.do, "self.users[0].pin += '!'")

    async with node_of(later.Shop, data) as node, NodeServer(node) as server:
        target = "--target", server.address if is_served else data
        views = [
            (await cli_async(*words, *target)).stdout
            for words in (["dump"], ["dump", "--at", before], ["history", "--field", "users"])
        ]
        await cli_async("export", file := tmp_path / "out.sqlite", "--at", before, *target)

    views.append(file.read_bytes().decode("latin-1"))
    views = [re.sub(r"do\(code=.*", "", view) for view in views]
    assert [view for view in views if "LEAK" in view or "ann" not in view] == []


@pytest.mark.slow
@pytest.mark.parametrize("is_served", [False, True])
async def test_later_damage_refuses_only_the_tools_that_mask(tmp_path, is_served):
    data = tmp_path / "data"
    file = tmp_path / "out.sqlite"
    first = users_shop("User", "str")
    async with node_of(first.Shop, data) as node:
        await node.execute(first.Shop.do, "self.users.append(User('ann', 'LEAK'))")
        before = node.status().commit_index

    marked = users_shop("User", "Annotated[str, Secret]")
    async with node_of(marked.Shop, data) as node, NodeServer(node) as server:
        for word in "first", "DAMAGE", "last":
            await node.execute(marked.Shop.do, f"self.users[0].name = {word!r}")
        [segment] = data.glob("log/*.log")
        with segment.open("r+b") as log:
            log.seek(log.read().index(b"DAMAGE"))
            log.write(b"d")

        target = "--target", server.address if is_served else data
        for words in ["dump", "--at"], ["history", "--until"], ["export", file, "--at"]:
            result = await cli_async(*words, before, *target, code=None)
            assert f"export --at {before} --reveal-secrets" in result.stderr
            assert not result.stdout and not file.exists()

        await cli_async("export", file, "--at", before, "--reveal-secrets", *target)
        await cli_async("restore", data, "--until", before, "--target", tmp_path / "restored")

    assert b"LEAK" in file.read_bytes()


@pytest.mark.slow
def test_only_its_owner_can_read_a_recorded_history(tmp_path):
    code = users_shop("User", "Annotated[str, Secret]")
    served(code, data := tmp_path / "data")
    file = tmp_path / "shop.history"

    cli("record", file, "--machine", f"{code.__name__}:Shop", "--target", data)

    assert file.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize(
    "url",
    [
        "smtp://ann@example.com:{}@mail.example.com",
        "redis://:{}@cache:6379/0",
        "https://{}@example.com/repository.git",
        "postgresql://db/shop?user=ann&password={}&sslmode=require",
        "https://example.com/a?X-Amz-Signature={}&b=1#access_token={}",
        "jdbc:sqlserver://db;user=ann;Pwd={}",
        "host=db password={} user=ann",
        "from amqp://a:{}@one/ to amqp://b:{}@two/,amqp://c:{}@three",
        r'["https:\/\/ann:{}@example.com\/","ann@example.com"]',
        "https://example.com/?next=https%3A%2F%2F{}%40example.org",
    ],
)
def test_masks_the_credentials_of_a_url_wherever_it_stands(url):
    def places(text):
        return [
            text,
            {text: None, "a": [{"b": text}]},
            {"base64": b64encode(b"\xff" + text.encode()).decode()},
        ]

    assert masking.masked(places(url.replace("{}", "LEAK"))) == places(url.replace("{}", MASK))
    assert "LEAK" not in masked_command("set " + url.replace("{}", "LEAK"))


@pytest.mark.parametrize("password", ["a/b", "a@b/c", "a#b?c", 'a"b', "a:b", "12a"])
def test_masks_a_password_that_is_not_escaped(password):
    assert masking.masked(f"pg://ann:{password}@db/shop") == f"pg://ann:{MASK}@db/shop"


@pytest.mark.parametrize(
    "text", ["user:ann@example.com", "http://example.com:80/@ann", "http://[::1]/?to=a@b&monkey=1"]
)
def test_leaves_text_without_credentials(text):
    assert masking.masked(text) == text


def test_keeps_the_items_whose_keys_differ_only_in_a_password():
    key = f"a://b:{MASK}@c"

    assert masking.masked({"a://b:1x@c": 1, "a://b:2x@c": 2}) == [[key, 1], [key, 2]]


ODD = """
from datetime import timedelta
from typing import Any
from dengine_sm import after_commit, task

Value = tuple[int, float, str, dict[int, bytes], Any]

@task(attempts=1)
def fail(value: Value) -> None:
    raise ValueError("\\\\ud800\\\\x9b")

class Odd(Machine):
    items: dict[int, Value]
    number: int = 0

    @command
    def put(self, value: Value) -> None:
        self.items[value[0]], self.number = value, value[0]
        self.call_later(timedelta(days=1), Odd.put, value)
        after_commit(fail, value)
""".replace("\\\\", "\\")


@pytest.mark.slow
def test_lists_unusual_values_as_printable_json(tmp_path, caplog):
    # xdist cannot report a captured traceback that has a lone surrogate.
    caplog.set_level("CRITICAL", "dengine_sm.application")
    odd, data, nested = program(ODD), tmp_path / "data", [10**5000]
    for _ in range(98):
        nested = [nested]
    value = (
        -(10**5000),
        float("nan"),
        "\x7f\x9b\u2028\u202e\U000e0001é",
        {10**5000: b"\xff"},
        nested,
    )
    with connect(odd.Odd, data).serve() as service:
        service.execute(odd.Odd.put, value)
        listings = [["history", "--field", "items", "--json"], ["dump"]]
        listings += [[kind, "list", "--json"] for kind in ("tasks", "timers")]
        for words in listings:
            lines = cli(*words, "--target", data).stdout.split("\n")[:-1]
            assert lines
            for line in lines:
                assert line.isprintable()
                assert "cannot be shown" not in line
                json.loads(line, parse_int=str, parse_constant=pytest.fail)
    assert "put(value=[-1000" in cli("history", "--target", data, "--field", "items").stdout
    assert "rows: 2" in cli("export", tmp_path / "odd.sqlite", "--target", data).stdout


COUNTER = """
class Counter(Machine):
    count: int = 0

    @command
    def add(self) -> None:
        self.count += 1

    @query
    def get(self) -> int:
        return self.count
"""


def at(time_ms):
    return datetime.fromtimestamp(time_ms / 1000, UTC)


@pytest.mark.slow
@pytest.mark.parametrize("ahead_s", [0, 3600, 10**8])
async def test_a_time_says_which_commits_a_clock_that_was_ahead_leaves_out(
    tmp_path, ahead_s, caplog
):
    counter, start = program(COUNTER).Counter, (int(time.time()) - 86_400) * 1000
    clock = ManualClock(start)
    async with builder(counter, tmp_path).clock(clock).build() as node:
        await node.execute(counter.add)
        last = node.status().last_applied.index
        for jump_s in ahead_s, -ahead_s, 0:
            clock.advance(60)
            clock.set_wall(clock.wall_ms() + jump_s * 1000)
            await node.execute(counter.add)
        text = f"log indexes {last + 1} to {node.status().last_applied.index} are left out"
    until = at(start + 150_000)

    said = cli("history", "--target", tmp_path, "--until", until.isoformat()).stderr
    with connect(counter, tmp_path, readonly=True, at=until) as past:
        assert past.query(counter.get) == (1 if ahead_s else 3)

    assert (text in said, text in caplog.text, "ahead" in said) == (bool(ahead_s),) * 3


@pytest.mark.slow
def test_a_restored_directory_dates_its_start_and_starts_without_a_warning(tmp_path, caplog):
    counter, data, restored = program(COUNTER).Counter, tmp_path / "data", tmp_path / "restored"
    with connect(counter, data).serve() as service:
        service.execute(counter.add)
        cli("snapshot", "--target", data)
    until = datetime.now(UTC)
    cli("restore", data, "--until", until.isoformat(), "--target", restored)

    with connect(counter, restored, readonly=True, at=until) as past:
        assert past.query(counter.get) == 1
    with caplog.at_level(logging.INFO), connect(counter, restored).serve() as service:
        assert service.query(counter.get) == 1

    said = [(one.levelname, one.message) for one in caplog.records if "rebuilding" in one.message]
    assert said == [("INFO", "rebuilding the state: the directory was restored")]
    assert "is after the retained history" in cli("history", "--target", data, "--since", 99).stderr
