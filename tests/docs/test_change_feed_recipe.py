"""A follower of the recipe's feed misses no change, and gets a resync exactly when it needs one."""

import asyncio
import sys
from contextlib import ExitStack, aclosing, closing, contextmanager
from pathlib import Path
from uuid import uuid4

import pytest
from recipes import change_feed
from recipes.change_feed import NO_CURSOR, Catalog, follow, follow_async, parse_page, query_after
from simulation.cluster import scenario
from support.cli import cli
from support.ports import free_port
from support.postgres import postgres_dsn  # noqa: F401 - a fixture
from support.shell import Shell

from dengine_sm import QueryError, Rejected, connect, connect_async, pass_time
from dengine_sm.config import HistorySection

MACHINE = "recipes.change_feed:Catalog"


class SmallCatalog(Catalog):
    MAX_FEED_CHANGES = 5
    MAX_FEED_BYTES = 100
    MAX_PAGE_CHANGES = 3
    MAX_PAGE_BYTES = 50


@contextmanager
def serving(location):
    history = HistorySection(max_age_s="1d")
    with connect(Catalog, location, history=history) as catalog, catalog.serve():
        yield catalog


def put(catalog, *values):
    catalog.execute_many(f"put tea {value}".encode() for value in values)


def page_after(catalog, cursor):
    return parse_page(catalog.query(query_after(cursor)))


def values_in(page):
    assert page.resync is None
    return [change.value for change in page.changes]


def small_catalog(*values):
    """Return a machine without a node, and its cursors before and after each change."""
    machine = SmallCatalog()
    pass_time(machine, 0)
    cursors = [machine.newest]
    for value in values:
        machine.apply(f"put k {value}".encode())
        cursors.append(machine.newest)
    return machine, cursors


def test_a_follower_gets_all_items_and_then_each_change_in_order(tmp_path):
    with serving(tmp_path) as catalog, closing(follow(catalog)) as pages:
        put(catalog, 1)
        assert next(pages).resync == {"tea": "1"}

        put(catalog, 2, 1, "é\n")
        catalog.execute(b"delete tea")
        changes = next(pages).changes

    observed = [(change.number, change.value) for change in changes]
    assert observed == [(2, "2"), (3, "1"), (4, "é\n"), (5, None)]


async def test_an_async_follower_waits_for_each_change(tmp_path):
    async with (
        connect_async(Catalog, tmp_path) as catalog,
        catalog.serve(),
        aclosing(follow_async(catalog)) as pages,
    ):
        assert (await anext(pages)).resync == {}

        for value in "121":
            waiting = asyncio.ensure_future(anext(pages))
            await catalog.query(query_after(NO_CURSOR))
            assert not waiting.done()
            await catalog.execute(f"put tea {value}".encode())
            assert values_in(await waiting) == [value]


@pytest.mark.parametrize(
    ("values", "kept"),
    [("abcdefgh", 5), (["é" * 20] * 8, 2), (["a", "b" * 200], 0)],
    ids=["count", "bytes", "one change over the limit"],
)
def test_the_feed_is_bounded_and_a_late_follower_gets_a_resync(values, kept):
    machine, cursors = small_catalog(*values)

    pages = [page_after(machine, cursor) for cursor in cursors]

    late = len(values) - kept
    assert len(machine.feed) == kept
    assert pages[:late] == [(cursors[-1], [], {"k": values[-1]})] * late
    assert [page.resync for page in pages[late:]] == [None] * (kept + 1)


@pytest.mark.parametrize(
    ("values", "expected"), [("abcde", [3, 2, 0]), (["a" * 60, "b", "c" * 30], [1, 2, 0])]
)
def test_a_page_is_bounded_and_has_at_least_one_change(values, expected):
    machine, (cursor, *_) = small_catalog(*values)

    pages = []
    for _ in expected:
        pages.append(page_after(machine, cursor))
        cursor = pages[-1].cursor

    assert [len(page.changes) for page in pages] == expected
    assert [value for page in pages for value in values_in(page)] == list(values)


def test_histories_differ_even_if_their_last_entries_are_equal():
    """A clock that stands still gives the entries after a restore the times of the undone ones."""
    _, undone = small_catalog("a", "same")
    restored, _ = small_catalog("b", "same")

    assert page_after(restored, undone[-1]).resync == {"k": "same"}


def test_a_restart_and_a_snapshot_cause_no_resync(tmp_path):
    with serving(tmp_path / "data") as catalog:
        put(catalog, 1)
        cursor = page_after(catalog, NO_CURSOR).cursor
        put(catalog, 2)
        expected = page_after(catalog, cursor)
        cli("restore", tmp_path / "data", "--target", tmp_path / "replayed")

    for location in tmp_path / "data", tmp_path / "replayed":
        with serving(location) as catalog:
            assert page_after(catalog, cursor) == expected
            put(catalog, 3)
            assert values_in(page_after(catalog, expected.cursor)) == ["3"]


@pytest.mark.parametrize("source", ["--until", "an older backup"])
def test_a_restore_causes_a_resync_exactly_if_it_undoes_a_change_that_was_read(tmp_path, source):
    with serving(tmp_path / "data") as catalog:
        put(catalog, 1)
        kept = page_after(catalog, NO_CURSOR).cursor
        index = catalog.status()["last_applied"]["index"]
        cli("backup", tmp_path / "old.tar", "--target", tmp_path / "data")
        put(catalog, 2, 3)
        undone = page_after(catalog, kept).cursor

    words = [tmp_path / "data", "--until", index] if source == "--until" else [tmp_path / "old.tar"]
    cli("restore", *words, "--target", tmp_path / "restored")

    with serving(tmp_path / "restored") as catalog:
        assert page_after(catalog, undone).resync == {"tea": "1"}
        for value in "234":  # the very same commands, up to the follower's number and past it
            put(catalog, value)
            assert page_after(catalog, undone).resync == {"tea": value}

        assert values_in(page_after(catalog, kept)) == ["2", "3", "4"]


@scenario
async def test_all_hosts_accept_a_cursor_also_after_one_has_lost_its_disk(cluster):
    async def page_on(host, cursor):
        return parse_page(await host.call(lambda node: node.query_bytes(query_after(cursor))))

    first, second = await cluster.start(Catalog, 2)
    await first.call(lambda node: node.propose(b"put tea 1"))
    cursor = (await page_on(first, NO_CURSOR)).cursor
    await first.call(lambda node: node.take_snapshot())
    await second.call(lambda node: node.propose(b"put tea 2"))
    expected = await page_on(second, cursor)

    first.kill()
    first.wipe()
    await first.start()

    assert values_in(expected) == ["2"]
    assert await page_on(first, cursor) == expected


@pytest.mark.slow
def test_a_cluster_that_is_seeded_with_an_older_backup_causes_a_resync(request, tmp_path):
    dsn = request.getfixturevalue("postgres_dsn")
    old_url, new_url = (f"{dsn}?schema=log_{uuid4().hex}" for _ in range(2))
    with serving(old_url) as catalog:
        put(catalog, 1)
        kept = page_after(catalog, NO_CURSOR).cursor
        cli("backup", tmp_path / "old.tar", "--target", old_url, "--machine", MACHINE)
        put(catalog, 2)
        undone = next(follow(catalog, kept)).cursor

    cli("cluster", "seed", tmp_path / "old.tar", "--target", new_url, "--machine", MACHINE)

    with serving(new_url) as catalog:
        put(catalog, 20, 30)
        assert next(follow(catalog, undone)).resync == {"tea": "30"}
        assert values_in(next(follow(catalog, kept))) == ["20", "30"]


@pytest.fixture
def shell(tmp_path):
    examples = Path(change_feed.__file__).parents[1]
    return Shell(tmp_path, Path(sys.executable).parent, PYTHONPATH=str(examples))


@pytest.mark.slow
def test_a_waiting_follower_outlasts_a_kill_and_notices_a_restore_without_a_new_change(shell):
    def node_on(directory):
        return shell.node(f"--machine {MACHINE} --target {directory} --listen {address}")

    address = f"127.0.0.1:{free_port()}"
    with ExitStack() as follower:
        with node_on("data/"):
            shell.run("dengine-sm call 'put tea 1'")
            shell.run("dengine-sm restore data/ --target restored/")
            command = f"exec python {change_feed.__file__} http://{address}"
            lines = follower.enter_context(shell.start(command)).stdout
            assert lines.readline() == "1 resync {'tea': '1'}\n"

        with node_on("data/"):
            shell.run("dengine-sm call 'put tea 2'")
            assert lines.readline() == "2 tea 2\n"

        with node_on("restored/"):
            assert lines.readline() == "1 resync {'tea': '1'}\n"


def test_bad_commands_and_queries_are_refused_and_leave_no_change(tmp_path):
    too_large = b"put tea " + b"x" * Catalog.MAX_COMMAND_BYTES
    commands = [b"put", b"put tea", b"put  1", b"put tea \xff", b"delete tea", b"x", too_large]

    with serving(tmp_path) as catalog:
        outcomes = catalog.execute_many(commands, return_exceptions=True)
        for query in b"", b"after -1 none", b"after 1", b"after " + b"9" * 5000 + b" none":
            with pytest.raises(QueryError, match="expected 'after NUMBER TAG'"):
                catalog.query(query)

        assert all(isinstance(outcome, Rejected) for outcome in outcomes)
        assert page_after(catalog, NO_CURSOR) == ((0, "empty"), [], {})


@pytest.mark.slow
def test_the_recipe_passes_the_kit(shell):
    commands = "--command 'put a 1' --command 'put b 2' --command 'delete a' --command nonsense"
    queries = "--query 'after 0 none' --query 'after 0 empty' --query nonsense"

    output = shell.run(f"dengine-sm conformance {MACHINE} {commands} {queries} --profile quick")

    assert output.endswith("verdict: passed")
