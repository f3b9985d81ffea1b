"""After a purge, no file of the directory has a deleted value."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sqlite3
from contextlib import closing, suppress
from pathlib import Path

import attrs
import pytest
from conformance.plugins.stores import Unsynced
from support.applications import builder, config_of, python
from support.cli import cli
from support.directory_contents import files_in
from support.nodes import ENGINES
from support.polling import until
from support.site import site
from support.urls import url as url
from support.variants import usually

from dengine_sm import ManualClock, NodeBuilder, RevisionError, connect
from dengine_sm._tools import purge
from dengine_sm.application import IdempotencyKeyReused
from dengine_sm.config import HistorySection
from dengine_sm.kv import Delete, Put, Range, encode_command
from dengine_sm.log.shared import SharedLog

MARKER = "forget-me"
EDITS = (
    ("= table()", "= table(indexes=['name'])"),
    ("code: str) -> None:\n        exec", "code: str) -> str:\n        exec"),
)
ECHO = (
    '(code, globals() | {"self": self})\n\n    @query',
    '(code, globals() | {"self": self})\n        return code\n\n    @query',
)
SITE = site(*EDITS, ECHO)
UNCOMPRESSED = {"rocksdb": {"compression": "none"}}


def holders(directory):
    return [path.name for path, data in files_in(directory).items() if MARKER.encode() in data]


def configured(directory, backend):
    config = config_of(directory, backend=backend, options=UNCOMPRESSED.get(backend, {}))
    server = attrs.evolve(config.server, enabled=False)
    return attrs.evolve(config, server=server, history=HistorySection(max_age_s=3600))


def write_and_delete(live, directory, cleared=9000):
    """Leave the marker in rows, keys, bounds of an index, a cleared dict, results and snapshots."""
    live.execute(SITE.do, "for n in range(0, 600, 100): self.users[n] = User('zoe')")
    live.execute(SITE.do, "for n in range(0, 9): self.users[n - 9] = User('ada')")
    live.execute(
        SITE.do,
        "for n in range(1, 3000):\n"
        f"    self.users[1000 + n] = User(f'{MARKER}{{n}}' if n % 50 else 'zoe')\n"
        f"for n in range({cleared}): self.named[f'{MARKER}{{n}}'] = User('{MARKER}')",
    )
    cli("snapshot", "--target", directory)
    live.once("key").execute(SITE.do, f"self.owner = User('{MARKER}')")
    live.execute(
        SITE.do,
        f"for k, u in self.users.items(): '{MARKER}' in u.name and self.users.pop(k)\n"
        "self.named.clear(); self.owner = None",
    )


@pytest.mark.slow
@pytest.mark.parametrize("backend", ENGINES)
def test_no_file_has_a_deleted_value_and_the_rest_is_whole(tmp_path, backend):
    config = configured(tmp_path, backend)
    with connect(SITE, config).serve() as primary, connect(SITE, config).serve() as live:
        primary.execute(SITE.do, "pass")
        write_and_delete(live, tmp_path)
        (tmp_path / "before-recovery-1").mkdir()
        assert holders(tmp_path)

        said = json.loads(cli("purge", "--yes", "--json", "--target", tmp_path).stdout)

        assert holders(tmp_path) == []
        assert [one for one in said["not_reached"] if "directory" in one.split()] == [
            "before-recovery-1 in the data directory"
        ]
        with pytest.raises(IdempotencyKeyReused, match="a purge has erased its result") as raised:
            live.once("key").execute(SITE.do, f"self.owner = User('{MARKER}')")
        assert not raised.value.outcome_known
        live.execute(SITE.do, "self.users.add(User('max'))")
    with connect(SITE, config).serve() as live:
        names = "[self.users.index('name').find(n).count() for n in ('ada', 'max', 'zoe')]"
        assert live.query(SITE.show, names) == "[9, 1, 65]"
    cli("verify", "--target", tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("backend", "step"),
    [
        ("file", "log._embedded.writer FileLog._purge"),
        pytest.param(
            "sqlite", "node._state.defragment _Backlog.apply_to", marks=pytest.mark.exhaustive
        ),
        pytest.param("lmdb", "snapshots SnapshotStore.remove", marks=pytest.mark.exhaustive),
        ("rocksdb", "node._state.machine_manager MachineManager._state_of"),
    ],
)
def test_a_purge_that_was_killed_is_finished_by_the_next(tmp_path, backend, step):
    if backend not in ENGINES:
        pytest.skip(f"the backend {backend} is not installed")
    with python(
        "-c",
        "import sys, tools.test_purge as t; t.be_killed(*sys.argv[1:])",
        str(tmp_path),
        backend,
        *step.split(),
    ) as process:
        assert process.wait() == -signal.SIGKILL
    assert holders(tmp_path)

    with connect(SITE, configured(tmp_path, backend)).serve() as live:
        assert live.query(SITE.show, "len(self.users)") == "74"
        cli("purge", "--yes", "--target", tmp_path)

    assert holders(tmp_path) == []


@pytest.mark.slow
def test_a_purge_erases_the_values_of_a_dropped_field(tmp_path):
    before = site(User="fax: str = ''")
    with connect(before, tmp_path).serve() as live:
        live.execute(before.do, f"self.users[1] = User('ada', fax='{MARKER}')")

    with connect(site(User="__dropped__ = ('fax',)"), tmp_path).serve():
        cli("purge", "--yes", "--target", tmp_path)

    assert holders(tmp_path) == []


@pytest.mark.slow
def test_a_purge_waits_for_a_drop(url, tmp_path, monkeypatch):
    before, after = site(User="fax: str = ''"), site(User="__dropped__ = ('fax',)")
    with connect(before, url).serve() as old:
        old.execute(before.do, "self.users[1] = User('ada', fax='1')")
        monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "other host"))

        with connect(after, url).serve():
            assert "not in force yet" in cli("purge", "--yes", "--target", url, code=5).output


def be_killed(directory, backend, module, method):
    with connect(SITE, configured(Path(directory), backend)).serve() as live:
        write_and_delete(live, directory, cleared=900)
        pytest.MonkeyPatch().setattr(
            f"dengine_sm.{module}.{method}", lambda *_: os.kill(os.getpid(), signal.SIGKILL)
        )
        cli("purge", "--yes", "--target", directory)


@pytest.mark.parametrize("backend", ENGINES)
async def test_a_key_value_store_forgets_deleted_keys_while_it_is_written(tmp_path, backend):
    async def write():
        while True:
            await node.propose(encode_command(Put(b"busy", b"")))

    marker = MARKER.encode()
    async with NodeBuilder(configured(tmp_path, backend)).build() as node:
        await node.propose_many([*map(encode_command, [Put(marker, marker), Put(b"k", marker)])])
        await node.take_snapshot()
        await node.propose_many([*map(encode_command, [Put(b"k", b"new"), Delete(marker)])])
        writing = asyncio.create_task(write() if backend == "file" else asyncio.sleep(0))

        await purge.purge(node)

        writing.cancel()
        assert await node.read(b"k") == b"new"
        assert holders(tmp_path) == []


PHONE = 4915123456789


@pytest.mark.parametrize("backend", usually(ENGINES, "sqlite"))
async def test_a_deleted_int_key_is_erased_and_never_generated(tmp_path, backend):
    async with NodeBuilder(configured(tmp_path, backend)).state_machine(SITE).build() as node:
        await node.execute(SITE.do, f"self.users[{PHONE}] = User(''); self.users.clear()")

        await purge.purge(node)

        assert not any(PHONE.to_bytes(6, "big") in one for one in files_in(tmp_path).values())
        await node.execute(SITE.do, "self.users.add(User(''))")
        assert await node.query(SITE.show, "[*self.users]") == "[4916000000001]"


@pytest.mark.parametrize(
    ("kept", "deleted", "following"),
    [(1, 9999, 10_000), (1, 12_345, 12_351), (123_456, 56_789, 123_457)],
)
async def test_keys_skip_only_after_a_long_deleted_key(tmp_path, kept, deleted, following):
    async with builder(SITE, tmp_path).build() as node:
        await node.execute(SITE.do, f"for key in {kept}, {deleted}: self.users[key] = User('')")
        await node.execute(SITE.do, f"del self.users[{deleted}]")

        await purge.purge(node)
        await purge.purge(node)

        await node.execute(SITE.do, "self.users.add(User(''))")
        assert await node.query(SITE.show, "max(self.users)") == str(following)


@pytest.mark.slow
async def test_expired_idempotency_keys_are_erased(tmp_path):
    clock = ManualClock()
    async with builder(SITE, tmp_path).clock(clock).build() as node:
        await asyncio.gather(*(node.once(f"{MARKER}{n}").execute(SITE.do, "") for n in range(3000)))
    # A node that has added no keys since its start deletes only a few at a time.
    async with builder(SITE, tmp_path).clock(clock).build() as node:
        clock.advance(400 * 86_400)

        await purge.purge(node)

        assert holders(tmp_path) == []


@pytest.mark.slow
@pytest.mark.parametrize("backend", usually(ENGINES, "sqlite"))
async def test_expired_keys_and_their_revisions_are_erased(tmp_path, backend):
    clock, marker = ManualClock(), MARKER.encode()
    async with NodeBuilder(configured(tmp_path, backend)).clock(clock).build() as node:
        puts = [Put(b"%b%d" % (marker, n), marker, ttl_ms=1000) for n in range(3000)]
        await node.propose_many([*map(encode_command, puts)])
        revision, _ = await node.revisions()
        clock.advance(2)

        await purge.purge(node)

        assert holders(tmp_path) == []
        with pytest.raises(RevisionError):
            await node.range(Range(marker + b"0", revision=revision))


@pytest.mark.slow
async def test_no_record_of_a_shared_log_has_a_deleted_value(tmp_path):
    def node_at(name):
        log = SharedLog(tmp_path / name / "log", Unsynced(tmp_path / "log.db"), timeout_s=5)
        return builder(SITE, tmp_path / name).commit_log(log).build()

    def is_in_records():
        with closing(sqlite3.connect(tmp_path / "log.db")) as db:
            return any(MARKER.encode().hex().upper() in line for line in db.iterdump())

    async with node_at("a") as first, node_at("b") as second:
        await first.once("key").execute(SITE.do, f"self.owner = User('{MARKER}')")
        await first.take_snapshot()
        await second.execute(SITE.do, "self.owner = None")
        assert is_in_records()

        await purge.purge(second)
        assert not is_in_records()
        await purge.purge(first)

        assert holders(tmp_path / "a") == holders(tmp_path / "b") == []


@pytest.mark.slow
@pytest.mark.skipif(not Path("/proc/self/fd").is_dir(), reason="needs /proc")
@pytest.mark.parametrize(
    "backend", usually([one for one in ENGINES if one != "file"], "sqlite", "lmdb")
)
def test_an_idle_worker_closes_the_old_state(tmp_path, backend):
    def deleted_files():
        lines = Path(f"/proc/{worker.pid}/maps").read_text().splitlines()
        for one in Path(f"/proc/{worker.pid}/fd").iterdir():
            with suppress(FileNotFoundError):  # the worker has just closed it
                lines.append(str(one.readlink()))
        return [one for one in lines if str(tmp_path) in one and one.endswith("(deleted)")]

    with connect(SITE, configured(tmp_path, backend)).serve() as primary:
        primary.execute(SITE.do, "pass")
        code = "import sys, tools.test_purge as t; t.read_and_idle(*sys.argv[1:])"
        with python("-c", code, str(tmp_path), backend) as worker:
            assert worker.stdout.readline()

            cli("purge", "--yes", "--target", tmp_path)

            until(lambda: not deleted_files())


def read_and_idle(directory, backend):
    with connect(SITE, configured(Path(directory), backend)).serve() as worker:
        print(worker.query(SITE.show, "0"), flush=True)
        signal.pause()
