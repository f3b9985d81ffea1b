"""The header of a shared log: who is refused, who is warned, and what a seed keeps out."""

import asyncio
import sqlite3
from contextlib import closing
from itertools import count

import attrs
import pytest
from conformance.plugins.stores import Unsynced
from support.applications import config_of
from support.counter import InMemory

from dengine_sm import CommitLogError, ConfigError, Machine, NodeBuilder, command
from dengine_sm._base.reporting.log_once import warn_once
from dengine_sm._tools.restore import seed_log
from dengine_sm.log._snapshot_manifest import SnapshotManifest
from dengine_sm.log.shared import SharedLog
from dengine_sm.node._internal import core_of

pytestmark = pytest.mark.slow


class Books(Machine):
    sold: int = 0

    @command
    def sell(self) -> int:
        self.sold += 1
        return self.sold


class Tickets(Machine):
    sold: int = 0


class Novels(Machine, data_name="Books"):
    sold: int = 0


class MoreBooks(Books):
    pass


class Tally(InMemory):
    snapshot_format = "tally/1"


class RenamedCounter(Tally):
    readable_formats = ("counter/1",)


class Unnamed(InMemory):
    snapshot_format = ""


class OtherUnnamed(Unnamed):
    pass


class Site:
    """One log, whose nodes each have a new directory."""

    def __init__(self, directory):
        self.directory, self._numbers = directory, count()
        self.path = directory / "log.db"

    def log(self, place=""):
        store = Unsynced(self.path)
        store.place = place and f"search_path={place}"
        return SharedLog(self.directory / f"node-{next(self._numbers)}" / "log", store)

    def node(self, machine, place="", *, create=True, has_headers=True):
        config = config_of((log := self.log(place))._directory.parent)
        config = attrs.evolve(config, log=attrs.evolve(config.log, create=create))
        node = NodeBuilder(config).state_machine(machine).commit_log(log).build()
        if not has_headers:
            log._machine_description = None
        return node

    async def start_and_stop(self, *arguments, **options):
        async with self.node(*arguments, **options):
            pass

    def headers(self):
        with closing(sqlite3.connect(self.path)) as database:
            rows = database.execute("SELECT data FROM records WHERE kind = 'state'")
            return sum(b"header" in data for (data,) in rows)


@pytest.fixture
def site(tmp_path):
    warn_once.cache_clear()
    return Site(tmp_path)


@pytest.fixture
async def snapshot(tmp_path):
    async with NodeBuilder(config_of(tmp_path / "single")).state_machine(Books).build() as node:
        await node.execute(Books.sell)
        await node.take_snapshot()
        return core_of(node).snapshotter.newest.snapshot


@pytest.mark.parametrize(
    ("first", "second", "advice"),
    [
        (Books, Tickets, "needs data_name='Books'"),
        (Books, "memory", "runs 'kv'"),
        ("memory", Books, "the data of 'kv'"),
        (InMemory, Tally, "add readable_formats = "),
        (InMemory, Unnamed, "runs 'class Unnamed'"),
        (Unnamed, Books, "the data of 'class Unnamed'"),
    ],
)
async def test_another_application_is_refused_without_a_trace(site, first, second, advice):
    async with site.node(first) as node:
        end = core_of(node).log.position.sequence

        with pytest.raises(ConfigError, match=f"(?=.*a log of its own).*{advice}"):
            await site.start_and_stop(second)

        assert len((await node.describe_log())["nodes"]) == 1
        await core_of(node).log.read_barrier()
        assert core_of(node).log.position.sequence == end
    assert [one.name for one in (site.directory / "node-1").rglob("*")] == ["LOCK"]


@pytest.mark.parametrize(
    ("first", "second"),
    [(Books, Novels), (Books, MoreBooks), ("memory", "file")],
)
async def test_the_same_application_is_accepted_under_another_name(site, caplog, first, second):
    await site.start_and_stop(first)
    await site.start_and_stop(second)

    assert "of its own" not in caplog.text


async def test_the_header_follows_a_custom_machine_that_was_renamed(site):
    await site.start_and_stop(InMemory)
    async with site.node(RenamedCounter) as node:
        await node.propose(b"one")
        await node.take_snapshot()

    async with site.node(Tally) as node:
        assert core_of(node).log._keeper.header.name == "tally"


async def test_classes_without_a_format_only_get_a_warning(site, caplog):
    await site.start_and_stop(Unnamed)
    await site.start_and_stop(OtherUnnamed)

    assert "Only a snapshot_format tells" in caplog.text


async def test_of_two_applications_that_start_together_one_gets_the_log(site):
    await (store := Unsynced(site.path)).open("")
    await store.close()

    ends = await asyncio.gather(
        site.start_and_stop(Books), site.start_and_stop(Tickets), return_exceptions=True
    )

    assert {type(one) for one in ends} == {type(None), ConfigError}


async def test_the_place_outlasts_the_trimming_of_the_log(site):
    async with site.node(Books, "production") as node:
        for _ in range(4):
            await node.execute(Books.sell)
            await node.take_snapshot()

    with pytest.raises(ConfigError, match="created with search_path=production, but this URL has"):
        await site.start_and_stop(Books, "staging")
    assert site.headers() < 4


@pytest.mark.parametrize(
    ("first", "second", "way_out"),
    [
        ("", "staging", "remove search_path from this URL"),
        ("production", "", "give this URL search_path=production"),
    ],
)
async def test_a_place_on_one_side_only_is_refused(site, first, second, way_out):
    await site.start_and_stop(Books, first)

    with pytest.raises(ConfigError, match=f"no search_path.*to share the data, {way_out}$"):
        await site.start_and_stop(Books, second)

    await site.start_and_stop(Books, first)


async def test_a_log_that_was_begun_without_a_header_only_warns(site, caplog):
    await site.start_and_stop(Books, has_headers=False)
    await site.start_and_stop(Books, "production", create=False)
    assert "of its own" not in caplog.text

    await site.start_and_stop(Books, "staging")
    await site.start_and_stop(Books)
    await site.start_and_stop(Tickets, "production")

    assert "is also used with search_path=production" in caplog.text
    assert "holds the data of 'machine Books'" in caplog.text
    assert site.headers() == 1


async def test_a_log_without_data_is_not_begun_where_creating_is_forbidden(site, snapshot):
    await (store := Unsynced(site.path)).open("")
    await store.close()

    with pytest.raises(CommitLogError, match="has no data yet"):
        await site.start_and_stop(Books, create=False)

    await seed_log(site.log(), snapshot)
    async with site.node(Books, create=False) as node:
        assert await node.execute(Books.sell) == 2


@pytest.mark.parametrize("step", ["upload", "commit"])
async def test_an_interrupted_seed_keeps_nodes_out_and_resumes(site, snapshot, monkeypatch, step):
    async def interrupt(*_, **__):
        raise OSError("killed")

    with monkeypatch.context() as patch, pytest.raises(OSError, match="killed"):
        patch.setattr(SnapshotManifest, step, interrupt)
        await seed_log(site.log("production"), snapshot)
    with pytest.raises(CommitLogError, match=r"still being filled.*repeat it"):
        await site.start_and_stop(Books, "production")

    await seed_log(site.log("production"), snapshot)

    async with site.node(Books, "production") as node:
        assert await node.execute(Books.sell) == 2
    with pytest.raises(ConfigError, match="was created with search_path=production"):
        await site.start_and_stop(Books, "staging")


async def test_a_seed_that_a_node_overtakes_leaves_the_log_to_it(site, snapshot, monkeypatch):
    set_filling = SnapshotManifest.set_filling

    async def after_a_node(manifest, is_filling):
        if is_filling:
            await site.start_and_stop(Books)
        await set_filling(manifest, is_filling)

    monkeypatch.setattr(SnapshotManifest, "set_filling", after_a_node)
    with pytest.raises(CommitLogError, match="is in use"):
        await seed_log(site.log(), snapshot)

    async with site.node(Books) as node:
        assert await node.execute(Books.sell) == 1
