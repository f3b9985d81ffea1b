"""`history` reads only as far back as it prints, and prints what a full read would."""

from __future__ import annotations

import asyncio
import json
import shutil
import uuid
from contextlib import suppress

import attrs
import pytest
from support.applications import config_of, program
from support.cli import cli, cli_async, cli_json
from support.counter import InMemory
from support.effort import EFFORT
from support.polling import until
from support.postgres import postgres_dsn  # noqa: F401 - a fixture

from dengine_sm import NodeBuilder, Rejected, connect, kv
from dengine_sm._tools.application import lazy_rows
from dengine_sm._tools.history.shared_log import OnServers
from dengine_sm._tools.history.source import InDirectory
from dengine_sm.application._inspect.history import History
from dengine_sm.backup import ObjectMissingError
from dengine_sm.config import BackupSection, HistorySection, NodeConfig, NodeSection
from dengine_sm.node._backup.reader import InContinuousBackup
from dengine_sm.server import NodeServer

ALL = HistorySection(max_age_s=3600)
SHOP = """
from dengine_sm import Secret

class Shop(Machine):
    orders: Table[int, str]
    queue: list[int]

    @command
    def place(self, id: int, note: NOTE) -> None:
        self.orders[id] = "new" if id not in self.orders else f"again {len(self.queue)}"
        self.queue.insert(len(self.queue) // 2, id)
        if id == 4:
            raise Rejected("no")

    @command
    def fill(self, count: int) -> None:
        self.orders.update(dict.fromkeys(range(100, 100 + count), "bulk"))

    @command
    def drop(self, id: int) -> None:
        self.orders.pop(id, None)

    @command
    def reset(self) -> None:
        self.orders.clear()
"""
Shop = program(SHOP.replace("NOTE", "str")).Shop
Marked = program(SHOP.replace("NOTE", "Annotated[str, Secret]")).Shop
FILTERS = [
    [],
    ["--all"],
    ["--command", "drop"],
    ["--command", "deploy"],
    ["--field", "queue"],
    ["--field", "orders", "--key", 1500],
]
MORE = "these are the newest {} commits that match; --limit 0 lists all"
LIMITS_ELSEWHERE = (7,) if EFFORT == 1 else (7, 1000)
"""The limits for each filter and range on sources other than a directory, which gets all limits."""


def fill(shop, take_snapshot):
    """Write four stretches of commits, with snapshots in between."""
    for round in range(4):
        if round:
            take_snapshot()

        for id in range(8):
            with suppress(Rejected):
                shop.execute(Shop.place, id, "hunter2")

        shop.execute(Shop.drop, 1500)
        if round == 0:
            shop.execute(Shop.fill, 2100)  # more than two blocks of a snapshot
        elif round == 2:
            shop.execute(Shop.reset)


def assert_as_full_read(target, words, limits=(1, 7, 1000)):
    """Compare the output of each limit with the end of an unlimited read, notes included."""
    full = cli("history", "--target", target, "--json", "--limit", 0, *words)
    lines = full.stdout.splitlines()

    for limit in limits:
        observed = cli("history", "--target", target, "--json", "--limit", limit, *words)
        notes = full.stderr.splitlines() + [MORE.format(limit)] * (len(lines) > limit)
        assert (lines[-limit:], notes) == (
            observed.stdout.splitlines(),
            observed.stderr.splitlines(),
        ), (words, limit)

    return [*map(json.loads, lines)]


def ranges_in(commits):
    early, late = commits[len(commits) // 4], commits[-len(commits) // 4]
    return [
        ["--since", early["position"]],
        ["--since", commits[0]["time"]],
        ["--since", early["time"], "--until", late["time"]],
        ["--until", early["position"]],
        ["--since", 10**6],
    ]


@pytest.fixture
def opened(monkeypatch):
    """Collect the log indexes of the snapshots from which a history is replayed, 0 for none."""
    indexes = []
    for cls in InDirectory, OnServers, InContinuousBackup:

        def snapshot(source, start, read=cls.snapshot):
            indexes.append(start.index)
            return read(source, start)

        monkeypatch.setattr(cls, "snapshot", snapshot)

    return indexes


def assert_reads_no_further(target, snapshots, opened):
    for words, expected in [
        (["--limit", 3], snapshots[-1:]),
        (["--limit", 12], snapshots[-2:]),
        (["--limit", 1, "--command", "drop"], snapshots[-2:]),
        (["--limit", 3, "--since", 1], snapshots[-1:]),
        (["--since", snapshots[-2] + 2], snapshots[-2:]),
        (["--limit", 3, "--until", snapshots[1] - 1], [snapshots[0], snapshots[-1]]),
    ]:
        opened.clear()
        cli("history", "--target", target, *words)
        assert expected == sorted({*opened}), words


@pytest.fixture(scope="module")
def aged(tmp_path_factory):
    """A stopped directory, its backup, and the positions of their snapshots."""
    root = tmp_path_factory.mktemp("aged")
    data, backup = root / "data", root / "backup"
    backup.mkdir()
    snapshots = []

    def take_snapshot():
        cli("snapshot", "--target", data)
        snapshots.append(int(max((data / "snapshots").glob("0*")).name[-20:]))
        until(lambda: [*backup.glob(f"snapshots/*/{snapshots[-1]:020}")])

    with connect(Shop, data, history=ALL, backup=backup).serve() as shop:
        fill(shop, take_snapshot)

    return data, backup, snapshots


@pytest.mark.parametrize("words", FILTERS, ids=str)
def test_a_directory_gives_the_end_of_a_full_read(aged, words):
    assert assert_as_full_read(aged[0], words)


@pytest.mark.slow
def test_a_range_gives_the_end_of_its_full_read(aged):
    for words in ranges_in(assert_as_full_read(aged[0], [])):
        assert_as_full_read(aged[0], words)


def test_a_directory_is_read_only_as_far_back_as_needed(aged, opened):
    assert_reads_no_further(aged[0], aged[2], opened)


def test_only_the_end_of_a_stretch_is_described_and_only_its_blocks_are_loaded(aged, monkeypatch):
    described, loaded = [], []
    describe, count = History.describe, lazy_rows.LazyRows._count
    monkeypatch.setattr(History, "describe", lambda *args: described.append(1) or describe(*args))
    monkeypatch.setattr(
        lazy_rows.LazyRows, "_count", lambda own, rows: loaded.append(len(rows)) or count(own, rows)
    )

    cli("history", "--target", aged[0], "--limit", 1, "--until", aged[2][0] + 6)

    assert len(described) <= 4
    assert sum(loaded) < 2100


@pytest.mark.slow
def test_rows_that_exceed_the_memory_give_the_same_commits(aged, monkeypatch):
    words = "history", "--target", aged[0], "--field", "orders", "--limit", 30
    expected = cli_json(*words)

    monkeypatch.setattr(lazy_rows, "_MEMORY_BYTES", 1000)

    assert expected == cli_json(*words)
    assert max(commit["rows"] for commit in expected) > 2000  # it includes the cleared table


def test_damage_in_the_older_history_is_left_to_verify(aged, tmp_path):
    data = shutil.copytree(aged[0], tmp_path / "data")
    min((data / "snapshots").glob("*/rows.cbor")).write_bytes(b"damaged")

    assert cli_json("history", "--target", data, "--limit", 3) == (
        cli_json("history", "--target", aged[0], "--limit", 3)
    )
    assert cli("verify", "--target", data, code=None).exit_code


@pytest.mark.slow
def test_a_backup_is_read_in_steps(aged, opened):
    _, backup, snapshots = aged
    commits = assert_as_full_read(backup, [])
    for words in *FILTERS[2:], *ranges_in(commits):
        assert_as_full_read(backup, words, LIMITS_ELSEWHERE)

    assert_reads_no_further(backup, snapshots, opened)


def test_a_backup_with_a_gap_lists_the_commits_after_it(aged, monkeypatch, caplog):
    _, backup, snapshots = aged
    read = InContinuousBackup._range_with

    def lose_older_ranges(source, span, index):
        # Which entries share an object depends on timing, so no file can be deleted instead.
        if index <= snapshots[1]:
            raise ObjectMissingError("an object is missing")
        return read(source, span, index)

    whole = cli_json("history", "--target", backup, "--limit", 0)
    monkeypatch.setattr(InContinuousBackup, "_range_with", lose_older_ranges)

    observed = cli("history", "--target", backup, "--limit", 1000, "--json")

    expected = [commit for commit in whole if commit["position"] > snapshots[1]]
    assert expected == [*map(json.loads, observed.stdout.splitlines())]
    assert f"before log index {snapshots[1]} is left out" in caplog.text + observed.stderr


@pytest.mark.slow
def test_a_shared_log_is_read_in_steps(tmp_path, postgres_dsn, opened):  # noqa: F811
    pytest.importorskip("dengine_sm_postgres")
    (config := tmp_path / "node.toml").write_text(
        f"[node]\ndata_dir = '{tmp_path / 'data'}'\n[server]\nenabled = false\n"
        "[history]\nmax_age_s = '1h'\n[log]\nengine = 'postgres'\n"
        f"[log.options]\ndsn = '{postgres_dsn}'\nschema = 'log_{uuid.uuid4().hex}'\n"
    )
    with connect(Shop, config).serve() as shop:
        fill(shop, lambda: cli("snapshot", "--target", tmp_path / "data"))

    commits = assert_as_full_read(config, [])
    for words in FILTERS[-1], *ranges_in(commits)[1:3]:
        assert_as_full_read(config, words, LIMITS_ELSEWHERE)

    opened.clear()
    cli("history", "--target", config, "--limit", 3)
    assert len(opened) == 1 and opened[0] > commits[-15]["position"]


@pytest.mark.slow
async def test_a_server_sends_only_the_stretches_that_are_needed(aged, tmp_path, opened):
    data = shutil.copytree(aged[0], tmp_path / "data")
    config = NodeConfig(node=NodeSection(data_dir=data), history=ALL)
    config = attrs.evolve(config, backup=BackupSection(target="off"))

    def check(address):
        commits = assert_as_full_read(address, [])
        for words in FILTERS[-1], *ranges_in(commits):
            assert_as_full_read(address, words, LIMITS_ELSEWHERE)
        assert_reads_no_further(address, aged[2], opened)

    async with NodeBuilder(config).state_machine(Shop).build() as node, NodeServer(node) as server:
        await asyncio.to_thread(check, server.address)


@pytest.mark.parametrize("has_snapshot", [False, True])
async def test_a_later_mark_masks_the_commits_of_every_step(tmp_path, has_snapshot):
    config = attrs.evolve(config_of(tmp_path), history=ALL)
    async with NodeBuilder(config).state_machine(Shop).build() as node:
        for id in range(20, 30):
            await node.execute(Shop.place, id, "hunter2")
        await node.take_snapshot()
        await node.execute(Shop.place, 1, "hunter2")

    async with NodeBuilder(config).state_machine(Marked).build() as node:
        await node.execute(Marked.drop, 1)
        if has_snapshot:
            await node.take_snapshot()

    for words in ["--limit", 2], ["--limit", 9], ["--limit", 2, "--until", 6]:
        output = (await cli_async("history", "--target", tmp_path, *words)).stdout
        assert 'note="**********"' in output and "hunter2" not in output, words


def test_a_field_is_refused_only_if_no_step_has_it(tmp_path):
    without_queue = program(
        """
        class Shop(Machine, dropped=["queue"]):
            orders: Table[int, str]

            @command
            def drop(self, id: int) -> None: ...
        """
    ).Shop
    with connect(Shop, tmp_path, history=ALL).serve() as shop:
        shop.execute(Shop.place, 1, "")
    with connect(without_queue, tmp_path, history=ALL).serve() as shop:
        cli("snapshot", "--target", tmp_path)
        for id in range(6):
            shop.execute(without_queue.drop, id)

    assert assert_as_full_read(tmp_path, ["--field", "queue"], limits=(1,))
    refused = cli("history", "--target", tmp_path, "--field", "user", "--limit", 1, code=None)
    assert "expected a stored name, as in StoredAs: orders, queue" in refused.stderr


async def test_a_key_value_store_is_read_in_steps(tmp_path, opened):
    config = attrs.evolve(config_of(tmp_path), history=ALL)
    async with NodeBuilder(config).build() as node:
        for number in range(30):
            await node.propose(kv.encode_command(kv.Put(b"%d" % (number % 9), b"")))
            if number % 12 == 11:
                await node.take_snapshot()

    def check():
        commits = assert_as_full_read(tmp_path, ["--all"])
        for words in ["--key", 3], ["--command", "delete"], *ranges_in(commits)[1:3]:
            assert_as_full_read(tmp_path, words, limits=(2, 1000))

        opened.clear()
        cli("history", "--target", tmp_path, "--limit", 3)
        assert opened == [commits[-7]["position"]]

    await asyncio.to_thread(check)


async def test_a_retry_of_a_custom_machine_is_recognized_after_a_snapshot(tmp_path):
    config = attrs.evolve(config_of(tmp_path), history=ALL)
    async with NodeBuilder(config).state_machine(InMemory).build() as node:
        session = await node.open_session()
        for number in range(8):
            await session.propose(b"%d" % number)
            if number % 3 == 2:
                await node.take_snapshot()
            await session.settle()

    commits = await asyncio.to_thread(assert_as_full_read, tmp_path, [], (1, 4, 5, 1000))

    assert [commit["session"]["entry"] for commit in commits] == ["first", "repeated"] * 8
