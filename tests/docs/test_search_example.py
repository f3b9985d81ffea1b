"""The guide to the twenty methods, and its example: a full-text index on SQLite."""

from __future__ import annotations

import asyncio
import json
import random
import re
import runpy
import shlex
import shutil
import sqlite3
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest
from support.effort import EFFORT
from support.shell import Shell
from support.variants import checks

from dengine_sm import CorruptionError, Entry, QueryError, SnapshotMetadata
from dengine_sm.client import BlockingClient

ROOT = Path(__file__).parents[2]
PLUGIN = ROOT / "examples/dengine-sm-search"
MODULE = PLUGIN / "dengine_sm_search.py"
PAGE = (ROOT / "docs/plugins/twenty-methods.md").read_text()
PROGRAM = re.findall(r"^```py\n(.*?)^```", PAGE, re.S | re.M)[0]
SearchIndex = runpy.run_path(str(MODULE))["SearchIndex"]
WORDS = ["pay", "100", "900", "tea", "two", "Zoë"]
SEARCHES = [b"pay", b"tea OR 900", b'"pay 100"', b"t* NOT zoe", b"NEAR(pay two, 1)"]


@contextmanager
def running(directory):
    index = SearchIndex(directory)
    index.start()
    try:
        yield index
    finally:
        index.stop()


@pytest.fixture
def index(tmp_path):
    with running(tmp_path / "state") as index:
        yield index


def apply(index, *commands):
    numbered = enumerate(commands, index.last_applied().index + 1)
    results = asyncio.run(index.apply_chunk([Entry(at, 1, 0, 0, data) for at, data in numbered]))
    return [result.succeeded for result in results]


def install(source, target, directory):
    directory.mkdir()
    last = source.last_applied()
    checksum = asyncio.run(source.generate_snapshot_data(directory, last))
    asyncio.run(target.apply_snapshot_from_file(SnapshotMetadata(last, checksum), directory))


def history(count, seed=0):
    rng = random.Random(seed)
    return [
        f"put {rng.randrange(40)} {' '.join(rng.choices(WORDS, k=rng.randrange(6)))}".encode()
        if rng.random() < 0.8
        else f"delete {rng.randrange(40)}".encode()
        for _ in range(count)
    ]


@pytest.mark.free_threaded
def test_a_stop_closes_the_files_although_the_thread_of_the_start_is_idle(tmp_path):
    index = SearchIndex(tmp_path)

    with ThreadPoolExecutor(1) as starter:
        starter.submit(index.start).result()
        index.stop()

        assert [path.name for path in tmp_path.iterdir()] == ["search.db"]


def searches(index):
    return [index.handle_query(query) for query in SEARCHES]


@pytest.mark.free_threaded
def test_a_search_ranks_the_present_documents(index):
    apply(index, b"put 9 tea", b"put 1 tea for two", b"put 2 tea", b"put 3 tea", b"put 4 tea")
    apply(index, b"delete 3", b"put 4 coffee", b"delete 77", b"")

    assert index.handle_query(b"TEA") == b"[2, 9, 1]"
    assert (index.get(b"4"), index.get(b"3"), index.len()) == (b"coffee", None, 4)


def test_searches_do_not_depend_on_segments_or_snapshots(index, tmp_path):
    commands = history(200)
    with running(tmp_path / "whole") as whole, running(tmp_path / "installed") as installed:
        for command in commands:
            apply(index, command)
        apply(whole, *commands)
        install(index, installed, tmp_path / "snapshot")

        assert searches(index) == searches(whole) == searches(installed)
        assert b"[]" not in searches(index)


@pytest.mark.parametrize(
    "command",
    [b"put 1", b"put 01 a", b"put -1 a", b"put 1 \xff", b"delete 1 a", b"delete " + b"9" * 19],
)
def test_a_bad_command_is_rejected(index, command):
    assert apply(index, command, b"put 2 tea") == [False, True]
    assert index.len() == 1


@pytest.mark.parametrize(
    "query",
    [b"", b'"', b"AND", b"x: tea", b"\xff", b"tea\0 AND x", b"*reads", b"(" * 999, b"a " * 501],
    ids=lambda query: ascii(query[:12]),
)
def test_a_bad_query_is_the_callers_error(index, query):
    apply(index, b"put 1 tea")

    with pytest.raises(QueryError):
        index.handle_query(query)

    assert index.handle_query(b"tea") == b"[1]"


@pytest.mark.free_threaded
@pytest.mark.parametrize(
    "text",
    ["", "a\0b", "\r\n\x85\u2028\u2029", "\ufeff'\"\\{0}", "\uffff\U0001f375", "é" * 40_000, "007"],
    ids=lambda text: ascii(text[:8]),
)
def test_any_text_survives_a_snapshot_and_a_restart(index, text, tmp_path):
    apply(index, f"put 1 {text}".encode(), f"put 2 {text} tea".encode())
    with running(tmp_path / "installed") as installed:
        install(index, installed, tmp_path / "snapshot")

    with running(tmp_path / "installed") as installed:
        assert installed.get(b"1") == text.encode()
        assert installed.handle_query(b"tea") == b"[2]"


@pytest.mark.parametrize("table", ["original_data", "mirror_data"])
def test_a_damaged_index_page_is_detected_while_running(index, table):
    apply(index, b"put 1 pay 100")
    with closing(sqlite3.connect(index.directory / "search.db")) as db, db:
        [(at, page)] = db.execute(f"SELECT * FROM {table} WHERE instr(block, x'313030')")
        db.execute(f"REPLACE INTO {table} VALUES (?, ?)", (at, page.replace(b"100", b"000")))

    with pytest.raises(CorruptionError, match="copies of the index differ"):
        index.handle_query(b"100")


@pytest.mark.parametrize(
    "damage",
    ["DELETE FROM {0} WHERE rowid = 1", "DELETE FROM {0}_data WHERE id > 10"],
    ids=["documents", "index"],
)
def test_equal_damage_to_both_copies_is_detected_at_the_start(index, damage):
    apply(index, b"put 1 pay 100")
    index.stop()
    with closing(sqlite3.connect(index.directory / "search.db")) as db, db:
        for copy in ("original", "mirror"):
            db.execute(damage.format(copy))

    with pytest.raises(CorruptionError):
        index.start()

    assert not index.is_running()


@pytest.mark.slow
def test_no_flipped_bit_gives_a_wrong_answer(index):
    def look():
        texts = [index.get(b"%d" % number) for number in range(40)]
        return index.last_applied(), index.len(), texts, searches(index)

    apply(index, *history(100))
    expected, path = look(), index.directory / "search.db"
    index.stop()
    sound, rng, detected = path.read_bytes(), random.Random(0), 0

    for at in rng.sample([at for at, byte in enumerate(sound) if byte], 99 * EFFORT):
        shutil.rmtree(index.directory)
        index.directory.mkdir()
        path.write_bytes(sound[:at] + bytes([sound[at] ^ 1 << rng.randrange(8)]) + sound[at + 1 :])
        try:
            index.start()
            assert look() == expected, at
        except CorruptionError:
            detected += 1
        index.stop()

    assert detected > 33 * EFFORT


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """A directory with the plugin's wheel installed; a build leaves files, so it uses a copy."""
    work = tmp_path_factory.mktemp("search")
    shutil.copytree(PLUGIN, work / "source", ignore=shutil.ignore_patterns("build", "*.egg-info"))
    shell = Shell(work, Path(sys.executable).parent)
    offline = "--no-deps --no-index --no-build-isolation --disable-pip-version-check"
    shell.run(f"python -m pip wheel {offline} ./source")
    shell.run(f"python -m pip install {offline} --target site dengine_sm_search-*.whl")
    return work / "site"


@pytest.fixture
def shell(site, tmp_path):
    return Shell(tmp_path, Path(sys.executable).parent, PYTHONPATH=str(site))


@pytest.mark.slow
def test_the_program_of_the_page_runs(shell):
    (shell.directory / "page.py").write_text(PROGRAM)

    shell.run("python -W error page.py")


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_installed_plugin_passes_the_kit(shell):
    expected = {"APPLY-3", "CRASH-1", "SNAP-3", "READ-4"}
    expected |= {"SNAP-1", "SNAP-4", "READ-5"} if EFFORT > 1 else set()
    profile = "standard" if EFFORT > 1 else "quick"
    options = shlex.join(["--profile", profile, "--", *checks(*expected)])

    shell.run(f"dengine-sm conformance search --json result.json {options}")

    clauses = json.loads((shell.directory / "result.json").read_text())["clauses"]
    passed = {one["clause"] for one in clauses if one["outcome"] == "passed"}
    assert expected <= passed


@pytest.mark.slow
@pytest.mark.exhaustive  # the kit checks this plugin, and two other examples run on three nodes
def test_three_nodes_search_alike_after_kills_and_a_restore(shell, index):
    ports = runpy.run_path(str(ROOT / "examples/three_nodes/local_cluster.py"))["free_ports"]
    commands, nodes, stack = history(300), {}, ExitStack()

    def start(*names):
        run = "exec dengine-sm run --json --listen 127.0.0.1:0 --config log/log.toml"
        lines = [f"{run} --backend search --name {name} --data-dir {name}" for name in names]
        processes = [stack.enter_context(shell.start(line)) for line in lines]
        for name, process in zip(names, processes, strict=True):
            address = json.loads(process.stdout.readline())["listen"]
            nodes[name] = process, address, stack.enter_context(BlockingClient(address))

    def kill(*names):
        for process, _, _ in map(nodes.pop, names):
            process.kill()
            process.wait()

    def write(name):
        chunk = [commands.pop() for _ in range(75)]
        nodes[name][2].apply(chunk)
        apply(index, *chunk)

    def expect_equal_searches():
        found = [[*map(client.query_bytes, SEARCHES)] for _, _, client in nodes.values()]
        assert found == [searches(index)] * 3

    with stack:
        up = f"exec dengine-sm cluster up --json --log nats --nodes 0 --dir log --port {ports()}"
        servers = stack.enter_context(shell.start(up))
        stack.callback(servers.wait)
        stack.callback(servers.terminate)
        assert any(json.loads(line)["event"] == "ready" for line in servers.stdout)
        start("a", "b", "c")
        write("a")
        kill("a")
        write("b")
        nodes["b"][2].take_snapshot()
        kill("c")
        shutil.rmtree(shell.directory / "c")
        write("b")
        start("a", "c")
        expect_equal_searches()

        shell.run(f"dengine-sm backup backup.tar --target {nodes['a'][1]}")
        kill("a", "b", "c")
        shell.variables["DENGINE_SM__LOG__OPTIONS__STREAM"] = "restored"
        shell.run("dengine-sm cluster seed backup.tar --target log/log.toml")
        start("d", "e", "f")
        write("d")
        expect_equal_searches()

        address = nodes["e"][1]
        with urllib.request.urlopen(f"http://{address}/query?q=pay") as response:
            assert response.read() == index.handle_query(b"pay")
        printed = shell.run(f"dengine-sm query pay --target {address}")
        assert printed.encode() == index.handle_query(b"pay")
        assert "malformed search" in shell.run(f"dengine-sm query AND --target {address}", code=5)
