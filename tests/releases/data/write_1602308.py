"""How release 1602308 wrote its archives, which never change.

With that release installed, in `tests/`: python -m releases.data.write_1602308 LOG ARCHIVE.tar.xz
LOG is `file`, `nats` or `postgres`. Each case is played twice. One node is stopped or killed, and
its files are archived. Its twin is read without a stop, which gives `expected.json`: so what is
expected depends on no code that opens files.
"""

import asyncio
import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
from multiprocessing import get_context
from pathlib import Path
from unittest import mock

from dengine_sm.users import User, Users, hash_password, hash_token
from releases.data import theatre
from releases.data.read_1602308 import (
    CASES,
    PASSWORD,
    SHARED_CASES,
    SMALL_SEGMENTS,
    SWAP,
    TOKEN,
    node_of,
    read,
)
from releases.data.theatre import NewTheatre, SecondTheatre, Theatre

from dengine_sm import ManualClock, kv
from dengine_sm.config import LogSection

PLUGINS = Path(__file__).resolve().parents[3] / "plugins"


@contextlib.contextmanager
def file_log():
    yield SMALL_SEGMENTS


@contextlib.contextmanager
def nats_log():
    from nats_machinery import Servers

    with Servers(Path.cwd(), 1) as servers:
        yield LogSection("nats", servers.options())
    for file in Path().glob("server-0.*"):  # its configuration and messages
        file.unlink()


@contextlib.contextmanager
def postgres_log():
    from postgres_machinery import databases, programs

    with databases(standbys=0) as database:
        yield LogSection("postgres", database.options())
        command = [programs() / "pg_dump", "--no-owner", "--inserts", database.primary.dsn()]
        lines = subprocess.check_output(command, text=True).splitlines(keepends=True)
    plain = [one for one in lines if not one.startswith(("--", "\\"))]  # only SQL
    Path("postgres.sql").write_text("".join(plain))


LOGS = {"file": file_log, "nats": nats_log, "postgres": postgres_log}


@contextlib.asynccontextmanager
async def written(case, log, clock):
    is_machine, is_node = "machine" in case, "connect" not in case

    async def snapshot(node):
        if is_node and "nosnapshot" not in case:
            await node.take_snapshot()

    for machine, parts in ((Theatre, (0, 1)), (SecondTheatre, (2,))) if is_machine else ():
        async with node_of(case, log, clock, machine) as node:
            for part in parts:
                await theatre.play(node, clock, machine, part)
                await snapshot(node)
    options = {} if is_machine else {"max_key_bytes": 2000}
    async with node_of(case, log, clock, **options) as node:
        for part in (3, 4) if is_machine else range(3):
            # machine-file-killed: snapshots of versions 1 and 2, and version 3 in the log.
            if part not in (0, 3) and case != "machine-file-killed":
                await snapshot(node)
            if is_machine:
                await theatre.play(node, clock, NewTheatre, part)
            else:
                await fill(node, clock, part)
            if part in (0, 3) and is_node:
                await add_users(node)
        if is_machine and is_node:
            session = await node.open_session()
            await session.execute(NewTheatre.place, "s@example.org", theatre.SHOW, 3000)
            Path("session").write_text(str(session.session_id))
        if "backup" in case:
            Path("backup.tar").write_bytes(b"".join([one async for one in node.backup()]))
        yield node
    if "backup" in case:
        shutil.rmtree("data")


async def add_users(node):
    roles = ("call:tasks", "read:key/")
    user = User("shop", roles=roles, password=hash_password(PASSWORD), tokens=(hash_token(TOKEN),))
    users = Users().with_named_roles(roles).with_user(user)
    assert (await node.propose(users.to_command())).succeeded


async def fill(node, clock, part):
    session = await node.open_session()
    Path(f"session-{part}").write_text(str(session.session_id))
    is_new = kv.Compare(b"first", "create", "=", 0)
    both = kv.Put(b"first", b"1"), kv.Put(b"second", b"2")
    # Enough keys to split pages of the catalog, and to empty some.
    many = [kv.Put(b"many/%03d" % (n * 3 + part), b"%d" % n) for n in range(120)]
    many += [kv.Delete(b"many/100", b"many/%d" % (130 + part * 50))]
    assert all(one.succeeded for one in await node.propose_many([*map(kv.encode_command, many)]))
    for command in [
        *(kv.Put(b"key/%d/%02d" % (part, n), b"%d." % n * 10 * n) for n in range(12)),
        kv.Put(b"", b"the empty key"),
        kv.Put(b"\0\0\xff%d" % part, bytes(range(256))),
        kv.Put(b"long" * 120, b"%d" % part * (300_000 if part == 2 else 5000)),
        kv.Put(b"long" * 400 + b"%d" % (2 - part), b"longer than a key of LMDB"),
        kv.Delete(b"key/0/%02d" % (2 * part + 1), b"key/0/%02d" % (2 * part + 3)),
        kv.Transaction((is_new,), both, (kv.Put(b"first", b"again"), kv.Delete(b"second"))),
        kv.GrantLease(600_000, 10 + part),
        kv.Put(b"ttl/leased/%d" % part, b"x", lease=10 + part),
        kv.KeepAlive(10),
        kv.GrantLease(600_000, 20 + part),
        kv.Put(b"ttl/revoked/%d" % part, b"x", lease=20 + part),
        kv.RevokeLease(20 + part),
        *([kv.Put(b"ttl/over/%d" % part, b"x", ttl_ms=1000)] if clock else []),
        kv.Put(b"ttl/own/%d" % part, b"x", ttl_ms=1_200_000),
        kv.Compact(5 + part),
        kv.Put(b"stock", b"7"),
    ]:
        assert (await node.propose(kv.encode_command(command))).succeeded, command
    if clock:
        clock.advance(10)
        await node.tick()
    assert (await session.propose(SWAP)).succeeded
    assert not (await node.propose(kv.encode_command(SWAP))).succeeded


async def play(engine, case, is_twin):
    has_clock = engine == "file" and "connect" not in case
    clock = ManualClock(1_700_000_000_000) if has_clock else None
    with LOGS[engine]() as log:
        async with written(case, log, clock) as node:
            if is_twin:
                expected = await read(case, node, clock)
                Path("expected.json").write_text(json.dumps(expected, indent=1))
            elif case.endswith("killed"):
                os.kill(os.getpid(), signal.SIGKILL)


def in_child(directory, *arguments):
    directory.mkdir(parents=True)
    os.chdir(directory)
    mock.patch("socket.gethostname", lambda: "host").start()
    mock.patch("dengine_sm.node.directory._boot_id", lambda: "boot").start()
    asyncio.run(play(*arguments))


def record(engine, case, work):
    for folder, is_twin in ((work / "twins" / case, True), (work / case, False)):
        child = get_context("fork").Process(target=in_child, args=(folder, engine, case, is_twin))
        child.start()
        child.join()
        assert child.exitcode == (-signal.SIGKILL if "killed" in case and not is_twin else 0), case
    shutil.copy(work / "twins" / case / "expected.json", work / case)
    for file in (work / case).rglob("OPTIONS-*"):  # RocksDB notes its absolute path
        file.write_text(file.read_text().replace(f"{work / case}/", ""))


def anonymous(member):
    if Path(member.name).name.split(".")[0] == "LOG":  # RocksDB's messages, with paths
        return None
    return member.replace(uid=0, gid=0, uname="", gname="", mtime=0, deep=False)


def main(engine, archive):
    sys.path.append(str(PLUGINS / f"dengine-sm-{engine}/tests"))
    with tempfile.TemporaryDirectory() as work, tarfile.open(archive, "x:xz") as tar:
        for case in CASES if engine == "file" else SHARED_CASES:
            record(engine, case, Path(work))
            tar.add(Path(work, case), case, filter=anonymous)


if __name__ == "__main__":
    main(*sys.argv[1:])
