"""What earlier releases stored on NATS opens whole, and other formats are refused untouched."""

from __future__ import annotations

import asyncio
import itertools
import json
import shutil
import tarfile
import time
from contextlib import contextmanager
from pathlib import Path

import pytest
from click.testing import CliRunner
from dengine_sm_nats._first_format import commands_of, frame
from dengine_sm_nats._migration import Migration
from dengine_sm_nats.reader import Message
from nats.js import JetStreamContext
from nats.js.errors import NoStreamResponseError
from nats_machinery import Servers, jetstream

from dengine_sm._base.codec import decode, encode
from dengine_sm._base.system.clock import ManualClock
from dengine_sm.cli._cluster import cluster
from dengine_sm.config import config_to_toml
from dengine_sm.errors import CommitLogError, DEngineError, SnapshotError
from dengine_sm.kv import CompareAndSwap, InSession, Put, encode_command
from dengine_sm.log._records import pack_commands
from dengine_sm.log._snapshot_manifest import SnapshotManifest
from dengine_sm.node import NodeBuilder

FIRST, SECOND = "d706cf8", "6286cdb"
OLD_SUBJECT = "dengine.dengine.log"
OLD_PUT = bytes.fromhex("840141614131f6")  # a = 1


@contextmanager
def stored_by(release, directory, stream="dengine"):
    """Run a server on what `releases/record.py` recorded; a node has the name of its stream."""
    with tarfile.open(Path(__file__).with_name("releases") / f"{release}.tar.xz") as tar:
        tar.extractall(directory, filter="data")
    with Servers(directory, 1) as servers:
        servers.stream = stream
        yield servers


@pytest.fixture
def old(tmp_path):
    with stored_by(FIRST, tmp_path) as servers:
        yield servers


async def streams(js):
    return {
        one.config.name: (one.config, one.state.first_seq, one.state.last_seq)
        for one in await js.streams_info()
    }


def files(directory):
    paths = [one for one in directory.rglob("*") if one.is_file() and one.name != "LOCK"]
    return {one: one.read_bytes() for one in paths}


def old_message(*commands, sent_ms=None):
    sent_ms = time.time_ns() // 10**6 if sent_ms is None else sent_ms
    return frame(encode([1, 1, b"sender", 1, sent_ms, commands]))


async def assert_whole(node, parts=3, more=()):
    observed = dict((await node.scan(b"")).entries)
    sessions = [int(observed.pop(b"session/%d" % part)) for part in range(parts)]
    expected = {b"stock": b"6", **dict(more)} if parts else dict(more)
    for part in range(parts):
        expected |= {b"key/%d" % part: b"value", b"century/%d" % part: b"x"}
    assert expected == observed
    for session in sessions:  # executed again, the swap would fail
        retry = InSession(session, 1, CompareAndSwap(b"stock", b"7", b"6"))
        assert (await node.propose(encode_command(retry))).succeeded


async def assert_refused_untouched(servers, js, match, name="dengine", **options):
    before = await streams(js), files(servers.directory / name)
    with pytest.raises(DEngineError, match=match):
        await servers.node(servers.directory, name, **options).start()
    assert before == (await streams(js), files(servers.directory / name))


@pytest.mark.slow
@pytest.mark.parametrize("release", [FIRST, SECOND])
@pytest.mark.parametrize(("stream", "parts"), [("dengine", 3), ("unpurged", 3), ("empty", 0)])
async def test_a_stored_stream_opens_whole(release, stream, parts, tmp_path):
    with stored_by(release, tmp_path, stream) as servers:
        async with servers.node(tmp_path, stream) as node:
            await assert_whole(node, parts)
            await node.propose(encode_command(Put(b"a", b"1")))
        servers.kill(0)
        servers.start(0)

        for name in (stream, "new"):
            async with servers.node(tmp_path, name) as node:
                await assert_whole(node, parts, {b"a": b"1"})


@pytest.mark.slow
async def test_streams_keep_the_configuration_that_the_second_release_requires(tmp_path):
    with stored_by(SECOND, tmp_path) as servers:
        async with jetstream(servers) as js:
            before = await streams(js)
            async with servers.node(tmp_path), servers.node(tmp_path, "b", stream="new"):
                after = await streams(js)

    for suffix, format in (("", "nats-log/2"), ("-snapshots", "nats-snapshots/2")):
        stored, new = before[f"dengine{suffix}"][0], after[f"new{suffix}"][0]
        assert stored == after[f"dengine{suffix}"][0]
        assert new.metadata["dengine-sm-format"] == format
        assert new == stored.evolve(
            name=new.name, subjects=[f"{new.name}.>"], metadata=new.metadata
        )


@pytest.mark.slow
async def test_migrated_keys_keep_their_deadlines(old, tmp_path):
    hour_ms = 3_600_000
    async with jetstream(old) as js:
        await js.publish(OLD_SUBJECT, old_message(encode([1, b"a", b"1", hour_ms])))
        stored = (await js.get_last_msg("dengine", OLD_SUBJECT)).time
    clock = ManualClock(int(stored.timestamp() * 1000) + hour_ms - 50)

    async with NodeBuilder(old.config(tmp_path)).clock(clock).build() as node:
        await assert_whole(node, more={b"a": b"1"})
        await asyncio.sleep(0.1)  # log time does not outrun the servers' clock
        clock.advance(0.1)
        await node.tick()
        await assert_whole(node)


@pytest.mark.slow
async def test_nodes_migrate_at_once_and_go_on_past_a_purge(old, tmp_path):
    nodes = [old.node(tmp_path, name) for name in ("dengine", "b", "c", "d")]
    try:
        await asyncio.gather(*(node.start() for node in nodes))
        for node in nodes:
            await assert_whole(node)
            await node.take_snapshot()
    finally:
        await asyncio.gather(*(node.stop() for node in nodes))

    async with jetstream(old) as js, old.node(tmp_path, "late") as late:
        await assert_whole(late)
        assert OLD_SUBJECT not in (await js.stream_info("dengine", ">")).state.subjects


class Killed(BaseException):
    pass


@pytest.mark.slow
async def test_a_migration_resumes_after_every_change_to_the_servers(tmp_path, monkeypatch):
    async def die_after(changes, servers):
        made = itertools.count(1)

        def dying(method):
            async def call(js, *arguments, **keywords):
                answer = await method(js, *arguments, **keywords)
                if next(made) == changes:
                    shutil.copytree(servers.directory / "dengine", servers.directory / "killed")
                    raise Killed(method.__name__)
                return answer

            return call

        with monkeypatch.context() as patch:
            for name in ("add_stream", "update_stream", "publish", "purge_stream"):
                patch.setattr(JetStreamContext, name, dying(getattr(JetStreamContext, name)))
            with pytest.raises(Killed) as killed:
                await servers.node(servers.directory, "dengine").start()
        return str(killed.value)

    steps = []
    while "purge_stream" not in steps:
        with stored_by(FIRST, tmp_path / str(len(steps))) as servers:
            steps.append(await die_after(len(steps) + 1, servers))
            async with servers.node(servers.directory, "killed") as node:
                await assert_whole(node)

    assert steps[:3] == ["add_stream", "update_stream", "publish"]


@pytest.mark.slow
async def test_old_nodes_are_fenced_after_their_last_write(old, tmp_path, monkeypatch):
    fence = Migration._fence

    async def write_first(migration):
        await js.publish(OLD_SUBJECT, old_message(OLD_PUT))
        return await fence(migration)

    monkeypatch.setattr(Migration, "_fence", write_first)
    async with jetstream(old) as js:
        before = await streams(js)
        async with old.node(tmp_path) as node:
            await assert_whole(node, more={b"a": b"1"})

        with pytest.raises(NoStreamResponseError):
            await js.publish(OLD_SUBJECT, old_message(OLD_PUT))
        assert (await js.get_last_msg("dengine", "dengine.fence")).data == frame(b"\x81\x02")
        after = await streams(js)
    assert before.pop("dengine")[1] == after["dengine"][1]
    assert all(before[name] == after[name] for name in before)


@pytest.mark.slow
async def test_a_damaged_upload_is_not_published(old, tmp_path, monkeypatch):
    upload = SnapshotManifest.upload

    async def damaged(board, metadata, directory, position):
        (directory / "rows.cbor").write_bytes(b"x")
        return await upload(board, metadata, directory, position)

    with monkeypatch.context() as patch:
        patch.setattr(SnapshotManifest, "upload", damaged)
        with pytest.raises(SnapshotError, match="checksum"):
            await old.node(tmp_path, "dengine").start()

    async with old.node(tmp_path, "dengine") as node:
        await assert_whole(node)


@pytest.mark.parametrize(
    ("stored_ns", "expected"), [(60_000_999_999, OLD_PUT), (60_001_000_000, b"\xff")]
)
def test_a_late_old_message_counts_as_one_rejected_command(stored_ns, expected):
    reply = f"$JS.ACK.dengine.consumer.1.1.1.{stored_ns}.0"
    message = Message(1, OLD_SUBJECT, old_message(OLD_PUT, sent_ms=0), reply=reply)

    assert [expected] == commands_of(message)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("subject", "data", "match"),
    [
        (OLD_SUBJECT, frame(encode([7])), "has the format 'DSML/7'"),
        (OLD_SUBJECT, old_message(OLD_PUT)[:-1], "CRC-32C"),
        (OLD_SUBJECT, pack_commands(0, (0, 0), [b"x"]), "two unrelated histories"),
        ("$KV.dengine-snapshot-record.snapshot", encode([7]), "expected 'nats-snapshots/1'"),
    ],
    ids=["version", "damaged", "mixed", "record"],
)
async def test_an_unreadable_old_stream_is_refused_untouched(old, subject, data, match):
    async with jetstream(old) as js:
        await js.publish(subject, data)

        await assert_refused_untouched(old, js, match)


async def test_an_old_stream_without_its_snapshots_is_refused_untouched(old):
    async with jetstream(old) as js:
        await js.delete_object_store("dengine-snapshots")
        await js.purge_stream("dengine", seq=5)

        await assert_refused_untouched(old, js, "cannot download the snapshot.*were purged")


async def test_an_old_directory_is_refused_on_another_stream(old):
    async with jetstream(old) as js:
        await assert_refused_untouched(old, js, "for another stream", stream="unpurged")
        await assert_refused_untouched(old, js, "does not exist", stream="typo")


@pytest.mark.slow
async def test_an_old_stream_with_edited_subjects_does_not_open_empty(old, tmp_path):
    async with jetstream(old) as js:
        await js.update_stream((await js.stream_info("unpurged")).config, subjects=["unpurged.>"])

    async with old.node(tmp_path, stream="unpurged") as node:
        await assert_whole(node)


@pytest.mark.parametrize("suffix", ["", "-snapshots"])
@pytest.mark.parametrize(
    ("metadata", "match"),
    [({"dengine-sm-format": "nats-log/3"}, "format 'nats-log/3'"), (None, "another program")],
)
async def test_a_newer_or_foreign_stream_is_refused_untouched(server, suffix, metadata, match):
    name = server.stream + suffix
    async with jetstream(server) as js:
        shape = {"discard": "new", "deny_delete": True, "metadata": metadata}
        await js.add_stream(name=name, subjects=[f"{name}.>"], **shape)
        await js.publish(f"{name}.orders", b"{}")

        await assert_refused_untouched(server, js, match)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("subject", "data", "match"),
    [
        (".log.x", b"DSM4....", "format 'DSM4'"),
        (".other", b"DSM4....", "format 'DSM4'"),
        ("-snapshots.newest", encode(["nats-snapshots/3"]), "format 'nats-snapshots/3'"),
    ],
)
async def test_a_newer_message_is_refused(server, tmp_path, subject, data, match):
    async with server.node(tmp_path):
        pass
    async with jetstream(server) as js:
        await js.publish(server.stream + subject, data)

    with pytest.raises(CommitLogError, match=match):
        await server.node(tmp_path).start()


async def test_a_published_snapshot_of_a_newer_format_is_refused(tmp_path):
    with stored_by(SECOND, tmp_path) as servers:
        async with jetstream(servers) as js:
            subject = "dengine-snapshots.newest"
            record = decode((await js.get_last_msg("dengine-snapshots", subject)).data)
            record[0][1][1] = "kv/9"
            await js.publish(subject, encode(record))
            before = await streams(js)

            with pytest.raises(DEngineError, match="kv/9"):
                await servers.node(tmp_path).start()
            assert before == await streams(js)


@pytest.mark.slow
@pytest.mark.parametrize("is_directory", [False, True])
async def test_an_old_snapshot_seeds_a_stream(old, tmp_path, is_directory):
    origin = tmp_path / "dengine"
    origin = origin if is_directory else max(origin.glob("snapshots/*.dsnap"))

    async def seed(stream):
        file = tmp_path / "node.toml"
        file.write_text(config_to_toml(old.config(tmp_path, stream=stream)))
        arguments = ["seed", str(origin), "--target", str(file), "--json"]
        return await asyncio.to_thread(CliRunner().invoke, cluster, arguments)

    assert "start a node to migrate it" in str((await seed("dengine")).exception)
    told = json.loads((await seed("seeded")).stdout)

    async with old.node(tmp_path, stream="seeded") as node:
        await assert_whole(node, parts=2)
        term = node.status().last_applied.term
    assert told == {"event": "seeded", "log": "nats", "term": term, "index": 21}
