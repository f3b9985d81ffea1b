"""Restores of etcd's snapshots, with a bumped revision, and through pipes."""

from __future__ import annotations

import base64
import hashlib
import http.client
import io
import json
import os
import struct
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest
from support.cli import cli
from support.etcd import run_etcd
from support.nodes import node_on, put
from support.polling import until

from dengine_sm._base.system.clock import ManualClock
from dengine_sm._tools.history.bolt import database
from dengine_sm._tools.restore import restore
from dengine_sm._tools.verify import check_backup
from dengine_sm.errors import RevisionError, SnapshotError
from dengine_sm.kv import GrantLease, KeyValue, Lease, Put, Range, RevokeLease, encode_command
from dengine_sm.kv._users import READ_WRITE, Permission, Users, check_password
from dengine_sm.node import Node
from dengine_sm.server._etcd._kv import key_value
from dengine_sm.server._etcd._snapshot import snapshot

ALL = Range(b"\0", b"\0")


async def backup_of(node: Node) -> io.BytesIO:
    return io.BytesIO(b"".join([piece async for piece in node.backup()]))


def exported(entries: list[KeyValue], leases: list[Lease], revision: int) -> bytes:
    data = snapshot(entries, leases, revision, 7, 2)
    return data + hashlib.sha256(data).digest()


@pytest.mark.slow
@pytest.mark.parametrize("revision", [2001, 3000])
async def test_our_own_export_is_restored(tmp_path: Path, revision: int) -> None:
    entries = [KeyValue(b"\1%04d" % n, b"x" * 9 * n, 2, n + 2, 3, 9 * (n % 2)) for n in range(2000)]
    data = exported(entries, [Lease(9, 60_000, 1, ())], revision)

    restore(io.BytesIO(data), tmp_path, bump_revision=0)

    async with node_on(tmp_path, "journal", clock=ManualClock()) as node:
        assert [*(await node.range(ALL)).entries] == entries
        assert await node.revisions() == (revision, revision)
        assert await node.lease(9) == Lease(9, 60_000, 60_000, tuple(e.key for e in entries[1::2]))
        await node.propose(encode_command(RevokeLease(9)))
        assert await node.count() == 1000
        await node.take_snapshot()


@pytest.mark.parametrize("later", [0, 1])
async def test_a_bump_by_etcdutl_is_a_revision_without_a_key(tmp_path: Path, later: int) -> None:
    def place(revision: int) -> bytes:
        return struct.pack(">QcQ", revision, b"_", 0)

    entries = [KeyValue(b"%d" % n, b"v", n, n, 1, 0) for n in (2, 2003)[: 1 + later]]
    rows = {place(one.mod_revision): key_value(one).SerializeToString() for one in entries}
    rows |= {place(1002): b"", place(2002): b""}
    meta = [(b"scheduledCompactRev", place(2002))]
    data = database({b"key": sorted(rows.items()), b"meta": meta})

    restore(io.BytesIO(data + hashlib.sha256(data).digest()), tmp_path, bump_revision=0)

    async with node_on(tmp_path, "journal") as node:
        assert await node.revisions() == (2002 + later, 2002)
        assert await node.count() == len(entries)
        assert [*(await node.range(ALL)).entries] == entries
        await put(node, 100, 1)
        assert [*(await node.range(Range(b"\0", b"\0", revision=2002))).entries] == entries[:1]
        _, events = await anext(node.events(2002))
        assert [one.key for one in events] == [b"2003"] * later + [b"100"]
        await node.take_snapshot()


def test_a_damaged_snapshot_of_etcd_is_refused(tmp_path: Path) -> None:
    data = exported([KeyValue(b"key", b"value", 2, 2, 1, 0)], [], 2)

    for damaged in (data[:20], data[:-32], data.replace(b"value", b"velue")):
        with pytest.raises(SnapshotError, match="snapshot of etcd: it does not end with"):
            restore(io.BytesIO(damaged), tmp_path)

    assert check_backup(io.BytesIO(data)).format == "etcd"
    restore(io.BytesIO(data), tmp_path)


def b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


@pytest.fixture
def of_etcd(tmp_path: Path) -> bytes:
    """A snapshot at revision 6, compacted at 3, with a lease and users."""

    def call(path: str, token: str = "", **body: Any) -> list[Any]:
        with closing(http.client.HTTPConnection(address, timeout=60)) as connection:
            headers = {"Authorization": token} if token else {}
            connection.request("POST", f"/v3/{path}", json.dumps(body), headers)
            response = connection.getresponse()
            assert response.status == 200, response.read()
            return [json.loads(line) for line in response]

    def grant():
        with suppress(ConnectionError):  # until the server listens
            return call("lease/grant", ID=9, TTL=600)

    with run_etcd(tmp_path / "etcd") as address:
        until(grant)
        for key, value, lease in (
            ("a", "1", 0),
            ("b", "1", 0),
            ("a", "2", 0),
            ("c", "x" * 9999, 9),
        ):
            call("kv/put", key=b64(key), value=b64(value), lease=lease)
        call("kv/deleterange", key=b64("b"))
        call("kv/compaction", revision=3, physical=True)
        for name in ("root", "shop"):
            call("auth/role/add", name=name)
            call("auth/user/add", name=name, password="secret")
            call("auth/user/grant", user=name, role=name)
        permission = {"permType": 2, "key": b64("a"), "range_end": b64("b")}
        call("auth/role/grant", name="shop", perm=permission)
        call("auth/enable")
        token = call("auth/authenticate", name="root", password="secret")[0]["token"]
        pieces = call("maintenance/snapshot", token)
    return b"".join(base64.b64decode(piece["result"]["blob"]) for piece in pieces)


@pytest.mark.slow
async def test_a_snapshot_of_etcd_has_history_leases_and_users(
    tmp_path: Path, of_etcd: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    restore(io.BytesIO(of_etcd), tmp_path / "node", bump_revision=0)

    async with node_on(tmp_path / "node", clock=ManualClock()) as node:
        assert await node.revisions() == (6, 3)
        assert (await node.range(ALL)).entries == (
            KeyValue(b"a", b"2", 2, 4, 2, 0),
            KeyValue(b"c", b"x" * 9999, 5, 5, 1, 9),
        )
        earlier = await node.range(Range(b"\0", b"\0", revision=3))
        assert [(one.key, one.value) for one in earlier.entries] == [(b"a", b"1"), (b"b", b"1")]
        _, events = await anext(node.events(3))
        assert [one.key for one in events] == [b"b", b"a", b"c", b"b"]
        assert await node.lease(9) == Lease(9, 600_000, 600_000, (b"c",))
        users = Users.from_command(node.users() or b"")
        await put(node, 0, 1)
        await node.take_snapshot()
    assert users.is_enabled
    assert users.users["shop"].roles == ("shop",)
    assert check_password("secret", users.users["shop"].password) is None
    assert users.roles["shop"] == (Permission(READ_WRITE, b"a", b"b"),)
    assert "'root', 'shop' cannot log in yet" in caplog.text


@pytest.mark.parametrize("keys", [0, 12])
async def test_a_bump_raises_the_revision_and_ends_old_watches(tmp_path: Path, keys: int) -> None:
    async with node_on(tmp_path / "first") as node:
        await put(node, 0, keys)
        entries, backup = (await node.range(ALL)).entries, await backup_of(node)
    bumped = 1 + keys + 1000

    restore(backup, tmp_path / "second", bump_revision=1000)

    async with node_on(tmp_path / "second", "journal") as node:
        assert await node.revisions() == (bumped, bumped)
        assert (await node.range(Range(b"\0", b"\0", revision=bumped))).entries == entries
        with pytest.raises(RevisionError, match="compacted"):
            await anext(node.events(bumped - 1))
        await put(node, 100, 1)
        _, events = await anext(node.events(bumped))
        assert [(one.revision, one.key) for one in events] == [(bumped + 1, b"100")]
        await node.take_snapshot()


@pytest.mark.slow
def test_backups_go_through_pipes(tmp_path: Path) -> None:
    restore(io.BytesIO(exported([KeyValue(b"a", b"1", 2, 2, 1, 0)], [], 2)), tmp_path / "first")
    os.mkfifo(pipe := tmp_path / "pipe")

    printed = cli("backup", "-", "--target", tmp_path / "first").stdout_bytes
    with ThreadPoolExecutor() as pool:
        piped = pool.submit(pipe.read_bytes)
        cli("backup", pipe, "--target", tmp_path / "first")
    for name, data in ("a", printed), ("b", piped.result()):
        cli("restore", "-", "--target", tmp_path / name, input=data)
        assert cli("get", "a", "--target", tmp_path / name).stdout == "1\n"

    assert pipe.is_fifo()


async def test_remaining_ttls_are_right_after_a_restart_and_in_a_backup(tmp_path: Path) -> None:
    clock = ManualClock()
    async with node_on(tmp_path / "first", "journal", clock=clock) as node:
        clock.advance(86_400)
        await node.propose(encode_command(GrantLease(50_000, 7)))
        await node.propose(encode_command(Put(b"a", b"1", lease=7)))
    async with node_on(tmp_path / "first", "journal", clock=clock) as node:
        assert await node.lease(7) == Lease(7, 50_000, 50_000, (b"a",))
        clock.advance(20)
        restore(await backup_of(node), tmp_path / "second")

    async with node_on(tmp_path / "second", clock=clock) as node:
        assert await node.lease(7) == Lease(7, 50_000, 30_000, (b"a",))


def test_dump_reads_a_snapshot_of_etcd(tmp_path: Path) -> None:
    entries = [KeyValue(b"a", b"1", 2, 2, 1, 0), KeyValue(b"b", b"2", 3, 3, 1, 9)]
    (file := tmp_path / "etcd.db").write_bytes(exported(entries, [Lease(9, 60_000, 1, ())], 3))

    dumped = cli("dump", "--target", file)

    assert [*map(json.loads, dumped.stdout.splitlines())] == [
        {"op": "put", "key": "a", "value": "1"},
        {"op": "put", "key": "b", "value": "2", "ttl_ms": 60_000},
    ]
