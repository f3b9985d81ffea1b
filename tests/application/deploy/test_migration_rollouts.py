"""A `@migration` among several hosts and releases, and with kills and a full log."""

import asyncio
import json
import re
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, aclosing, closing
from functools import partial
from itertools import count

import pytest
from application.cluster_releases import cluster as cluster
from application.cluster_releases import state_of
from conformance.plugins.stores import Unsynced
from releases.processes import Release
from support.cli import cli
from support.logs import LogServer, location
from support.migrations import (
    ADD_BAD,
    ADDRESSES,
    BOTH,
    DROP,
    FILL,
    MOVE,
    NEW,
    OLD,
    SPLIT,
    STREETS,
    edited,
    served,
)
from support.polling import until, until_async
from support.variants import spread, usually

from dengine_sm import DeployPending, connect, connect_async
from dengine_sm.application._deploy import commit, row_check
from dengine_sm.application._inspect.dump import without_code
from dengine_sm.application.failures import ConversionFailed
from dengine_sm.client import Client
from dengine_sm.log.store import StoreFullError
from dengine_sm.server import NodeServer

pytestmark = pytest.mark.slow

SERVE = """
import sys
with connect(Shop, sys.argv[1]) as db, db.serve():
    db.execute(Shop.do, sys.argv[2])
    print(db.query(Shop.ask, sys.argv[3]), flush=True)
"""


def also_fills(*places):
    return 'fills="addresses"', f"fills={['addresses', *places]}"


INFLATE = MOVE, "self.addresses[key] = __import__('os').urandom(3 << 20).hex()"


async def beside_old(cluster, *new, old=None):
    """Start a node with the old code and two customers, and then a node for each new program."""
    old = (old or edited(OLD)).Shop
    await (behind := await cluster.start(old)).execute(old.do, FILL)
    return behind, *[await cluster.start(one.Shop) for one in new]


@pytest.fixture
def host(tmp_path, monkeypatch):
    """Return a function that connects as a host with a cache of its own."""
    numbers = count()

    def new_host(code, url, how=connect, **options):
        monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / f"host-{next(numbers)}"))
        return how(code.Shop, url, **options)

    return new_host


@pytest.mark.parametrize("ending", usually(["stop", "kill"], "stop"))
async def test_one_host_migrates_once_after_the_old_host(cluster, ending, caplog):
    caplog.set_level("INFO", "dengine_sm.application")
    new = edited(NEW, also_fills("visits"), (MOVE, f"{MOVE}; self.visits += 1; wait()"))
    new.wait = lambda: None
    behind, *ahead = await beside_old(cluster, new, new)
    assert caplog.text.count("the migrations wait until the nodes with other code") == 2
    await behind.execute(new.Shop.do, "self.customers[1].street = 'late'")

    def wait_for_renewals():
        turn = state_of(ahead[0]).progress.turn
        until(lambda: state_of(ahead[0]).progress.turn > turn + 1)

    new.wait, new.RUNS = wait_for_renewals, []
    await (behind.stop() if ending == "stop" else cluster.kill(behind))

    for node in ahead:
        await until_async(lambda node=node: state_of(node).is_deployed)
        assert (
            await node.query(new.Shop.ask, f"self.visits, {ADDRESSES}") == "(2, ['late', '2 Oak'])"
        )
    assert new.RUNS == [1, 2]


async def test_only_calls_that_need_a_changed_field_are_pending(cluster):
    more = "visits: int = 0", "visits: int = 0; moved: int = 0; notes: list[str]"
    new = edited(
        NEW,
        more,
        also_fills("moved", "notes"),
        (MOVE, f"{MOVE}; self.moved += 1; self.notes.append('')"),
    )
    behind, ahead = await beside_old(cluster, new, old=edited(OLD, more))
    caught = "try: self.addresses[1]\nexcept Exception: "

    await ahead.execute(new.Shop.do, "self.visits += 1")
    writes = "self.moved = 5", "self.notes.append('')"
    for code in (*writes, f"{caught}self.visits += 1", f"{caught}raise Rejected('no')"):
        with pytest.raises(DeployPending, match="waits for a migration"):
            await ahead.execute(new.Shop.do, code)
    for field in ("addresses", "customers"):
        with pytest.raises(DeployPending, match=f"{field} waits for a migration"):
            await ahead.query(new.Shop.ask, f"self.{field}")
    assert (
        await ahead.query(new.Shop.ask, "self.visits, self.moved, len(self.notes)") == "(1, 0, 0)"
    )

    async with NodeServer(ahead, listen="127.0.0.1:0") as server, Client(server.address) as client:
        asked = asyncio.ensure_future(client.query(new.Shop.ask, f"RUNS.append(-1) or {ADDRESSES}"))
        await until_async(lambda: -1 in new.RUNS)
        async with (
            connect_async(new.Shop, [server.address]) as db,
            aclosing(db.watch(new.Shop.ask, f"RUNS.append(0) or {ADDRESSES}")) as watch,
        ):
            watched = asyncio.ensure_future(anext(watch))
            await until_async(lambda: 0 in new.RUNS)
            await behind.stop()
            assert await asked == await watched == BOTH


async def test_a_query_that_raises_deploy_pending_itself_does_not_wait(cluster):
    new, code = edited(NEW), "RUNS.append(0) or exec('raise DeployPending()')"
    node, ask = await cluster.start(new.Shop), new.Shop.ask
    async with (
        NodeServer(node, listen="127.0.0.1:0") as server,
        Client(server.address) as client,
        connect_async(new.Shop, [server.address]) as db,
        aclosing(db.watch(ask, code)) as watch,
    ):
        with closing(connect(new.Shop, [server.address])) as blocking:
            for query in (client.query, db.query, partial(asyncio.to_thread, blocking.query)):
                with pytest.raises(DeployPending):
                    await query(ask, code)
        assert new.RUNS == [0, 0, 0]
        with pytest.raises(DeployPending):
            await anext(watch)


async def test_a_host_that_drops_the_field_does_not_agree_with_one_that_migrates_it(cluster):
    gone = "visits: int = 0", ""
    moves = "visits: int = 0", "@migration('visits', fills=[])\n    def move(self, old: int): ..."
    dropping, moving = (
        edited(OLD, gone, ("(Machine)", "(Machine, dropped=['visits'])")),
        edited(OLD, moves),
    )
    behind, ahead, _ = await beside_old(cluster, dropping, moving)

    await behind.stop()
    await ahead.execute(dropping.Shop.do, "")

    assert b"visits" in state_of(ahead).schema_row


@pytest.mark.parametrize("edits", [[], [(SPLIT, ""), DROP]])
async def test_a_removed_field_stays_secret_while_it_is_stored(cluster, edits):
    old = edited(OLD, ("street: str", "street: Annotated[str, Secret]"))
    marked = "Table[int, str]", "Table[int, Annotated[str, Secret]]"
    _, ahead = await beside_old(cluster, new := edited(NEW, marked, *edits), old=old)

    await ahead.execute(new.Shop.do, "self.visits += 1")

    first = json.loads([*without_code(state_of(ahead).rows, "Shop")][1])["value"]
    assert first["name"] == "n"
    assert first["street"] == "**********"


async def test_only_old_code_serves_after_a_late_bad_row(cluster, caplog):
    behind, ahead = await beside_old(cluster, new := edited(NEW))
    await behind.execute(new.Shop.do, ADD_BAD)

    await behind.stop()
    await until_async(lambda: state_of(ahead).deploy_error)

    assert "only the old code can serve" in caplog.text and "stop all hosts" in caplog.text
    again = await cluster.start(old := edited(OLD).Shop)
    await again.execute(old.do, "del self.customers[3]")
    await ahead.execute(new.Shop.do, "")
    await again.stop()
    await until_async(lambda: state_of(ahead).is_deployed)
    assert await ahead.query(new.Shop.ask, ADDRESSES) == BOTH


@pytest.mark.parametrize("is_cluster", [False, True])
def test_the_status_and_the_log_show_the_progress(tmp_path, host, monkeypatch, caplog, is_cluster):
    monkeypatch.setattr("dengine_sm._base.reporting.progress._INTERVAL_S", 0)
    caplog.set_level("INFO", "dengine_sm.application")
    monkeypatch.setattr(commit, "SHOW_S", 0.05)
    monkeypatch.setattr(row_check, "SHOW_S", 0.05)
    old, new = edited(OLD), edited(NEW, (MOVE, f"{MOVE}; GO_ON.wait(60)"))
    new.GO_ON = threading.Event()
    with ExitStack() as stack:
        where = stack.enter_context(location("postgres" if is_cluster else "directory", tmp_path))
        with host(old, where) as behind, behind.serve():
            behind.execute(old.Shop.do, FILL)
            if is_cluster:
                new.GO_ON.set()
                stack.enter_context(stack.enter_context(host(new, where)).serve())
                new.GO_ON.clear()
        if not is_cluster:
            stack.enter_context(ThreadPoolExecutor()).submit(served, new, where)
        stack.callback(new.GO_ON.set)

        def shows_progress():
            status = cli("status", "--target", where, code=None).output
            return re.search("customers.street: .* 0 of 2 rows", status)

        until(shows_progress)
        assert "customers.street for the deploy: 0 of 2 rows" in caplog.text


KILL = """
import os, sys
from dengine_sm.application._runtime.effects import Effect
from dengine_sm.application._runtime.state import ApplicationState

def die_at(point):
    if point == sys.argv[4]:
        os.kill(os.getpid(), 9)

def entries(self, node, _, entries=Effect.entries):
    return entries(self, node, 300)

def write(self, changes, progress, write=ApplicationState.write):
    if progress.parts and b"addresses" in b"".join(filter(None, changes.values())):
        die_at("between the entries")
    if has_deployed := b"\\2addresses" in changes:
        die_at("before applying")
    write(self, changes, progress)
    if has_deployed:
        die_at("after applying")

Effect.entries, ApplicationState.write = entries, write
"""
OLD_POINTS = "at row 2", "between the entries"


@pytest.mark.parametrize(
    ("point", "backend"),
    spread([*OLD_POINTS, "before applying", "after applying"], ["file", "sqlite"]),
)
def test_after_a_kill_the_data_is_wholly_old_or_wholly_new(tmp_path, point, backend):
    served(edited(OLD), tmp_path, FILL, backend=backend)
    dying = NEW.replace(MOVE, f"die_at(f'at row {{key}}'); {MOVE}") + KILL + SERVE

    assert Release().run("-c", dying, tmp_path, "", "0", point).returncode == -signal.SIGKILL

    if point in OLD_POINTS:
        assert served(edited(OLD), tmp_path, ask=STREETS) == BOTH
    assert served(new := edited(NEW), tmp_path, ask=ADDRESSES) == BOTH
    assert [1, 2] * (point in OLD_POINTS) == new.RUNS


def test_a_full_disk_changes_nothing(tmp_path):
    served(edited(OLD), tmp_path, FILL)
    limit = "import resource; resource.setrlimit(resource.RLIMIT_FSIZE, (5 << 20, 5 << 20))"

    ended = Release().run("-c", limit + NEW.replace(*INFLATE) + SERVE, tmp_path, "", "0")

    assert re.search("too full for the migration.*Nothing was changed", ended.stderr), ended.stderr
    assert served(edited(OLD), tmp_path, ask=STREETS) == BOTH


async def test_hosts_go_on_if_the_log_fills_during_the_commit(cluster, monkeypatch, caplog):
    behind, ahead = await beside_old(cluster, new := edited(NEW, INFLATE))
    append, sizes = Unsynced.append, []

    async def append_if_room(self, key, kind, data, after):
        # Only the migration's parts fill a record. A node's offer grows with the loaded modules.
        if len(data) > self.max_record_bytes // 2:
            sizes.append(len(data))
            if len(sizes) > 1:
                raise StoreFullError("the store is full")
        return await append(self, key, kind, data, after)

    monkeypatch.setattr(Unsynced, "append", append_if_room)
    await behind.stop()
    await until_async(lambda: state_of(ahead).deploy_error)

    assert re.search("too full for the migration.*Nothing was changed", caplog.text)
    await ahead.execute(new.Shop.do, "self.visits += 1")
    assert await (await cluster.start(old := edited(OLD).Shop)).query(old.ask, STREETS) == BOTH


def test_a_full_shared_log_changes_nothing(tmp_path):
    with LogServer("nats", tmp_path) as server:
        url = f"{server.url}&max_bytes={4 << 20}"
        served(edited(OLD), url, FILL)

        with pytest.raises(
            ConversionFailed, match=r"too full for the migration.*Nothing was changed"
        ):
            served(edited(NEW, INFLATE), url)

        assert served(edited(OLD), url, ask=STREETS) == BOTH
