"""A session belongs to one version of a custom machine, of whatever kind."""

import asyncio
import shutil

import pytest
from support.notes import in_memory, on_disk, plain_class, subclass, without_base
from support.virtual_time import VirtualStore
from support.wallets import crash, node_of

from dengine_sm import Entry, ProposalOutcomeUnknown, UnsupportedError
from dengine_sm._base.codec import encode
from dengine_sm.entries import EntryBlock
from dengine_sm.log._embedded.writer import FileLog
from dengine_sm.log._envelopes import Envelope
from dengine_sm.log._version_entries import VersionEntry, version_entry
from dengine_sm.log.shared import SharedLog
from dengine_sm.node._commands.session_request import request_for
from dengine_sm.node._internal import core_of
from dengine_sm.node._role import DEFAULT_ROLE, Purpose, Role
from dengine_sm.node._state.session_table import SessionTable
from dengine_sm.node._versions import versions

each_kind = pytest.mark.parametrize(
    "version", [subclass, plain_class, in_memory, on_disk, without_base]
)


def lenient_entry(old, new, **_):
    """Return the entry that releases up to 0.14.0 wrote for a class without `strict=True`."""
    prefix = b"\xffdengine-sm " + bytes.fromhex("9d41c7e05b2af8366e13b4d97c08a25f")
    return VersionEntry(prefix + b"version/1" + encode([old, new]))


def send(node, *envelope):
    return core_of(node).propose_envelope(Envelope.of(*envelope))


async def old_session(machine, path):
    async with node_of(machine, path) as node:
        session_id = int.from_bytes((await send(node, 0, 0)).value)
        await send(node, session_id, 1, b"1")
    return session_id


@each_kind
@pytest.mark.parametrize("is_alike", [False, True])
async def test_a_late_command_reaches_only_a_version_that_takes_it(
    tmp_path, caplog, version, is_alike
):
    session_id = await old_session(version(1), tmp_path)

    async with node_of(version(2, same_commands_as=["notes/1"] * is_alike), tmp_path) as node:
        await send(node, session_id, 2, b"2")
        opened = await core_of(node).propose_envelope(request_for(["notes/1"]))

        assert await node.query_bytes(b"") == (b"1 2" if is_alike else b"1")
        assert (opened.succeeded, caplog.text) == (is_alike, "")


async def test_an_instance_refuses_an_older_version_too(tmp_path):
    session_id = await old_session(in_memory(1)(tmp_path / "old"), tmp_path / "data")

    async with node_of(in_memory(2)(tmp_path / "new"), tmp_path / "data") as node:
        late = await send(node, session_id, 2, b"2")
        opened = await core_of(node).propose_envelope(request_for(["notes/1"]))

        assert (late.succeeded, opened.succeeded) == (False, False)
        assert await node.query_bytes(b"") == b"1"


@pytest.mark.parametrize("version", [subclass, on_disk])
@pytest.mark.parametrize("is_lenient", [False, True])
async def test_a_replay_follows_the_stored_entry(tmp_path, monkeypatch, version, is_lenient):
    session_id = await old_session(version(1), tmp_path)
    with monkeypatch.context() as patch:
        if is_lenient:
            patch.setattr(versions, "version_entry", lenient_entry)
        await (node := node_of(version(2), tmp_path)).start()
    await send(node, session_id, 2, b"2")
    await crash(node)
    shutil.rmtree(core_of(node).snapshotter.newest.snapshot.directory)

    async with node_of(version(2), tmp_path) as node:
        await send(node, session_id, 3, b"3")

        assert await node.query_bytes(b"") == (b"1 2 3" if is_lenient else b"1")


async def test_a_log_without_sessions_is_upgraded_and_takes_no_old_sender(tmp_path):
    class OnlyBytes(FileLog):
        carries_envelopes = False

    for number in (1, 2, 2):
        async with node_of(on_disk(number), tmp_path, OnlyBytes(tmp_path / "log")) as node:
            await node.propose(b"%d" % number)
            with pytest.raises(UnsupportedError, match="does not support sessions"):
                await core_of(node).propose_envelope(request_for(["notes/1"]))
            notes = await node.query_bytes(b"")
            await crash(node)

    assert notes == b"1 2 2"


async def test_a_command_that_looks_like_a_version_entry_closes_nothing(tmp_path):
    session_id = await old_session(subclass(1), tmp_path)
    forged = bytes(version_entry("a/1", "a/2"))

    async with node_of(subclass(1), tmp_path) as node:
        sending = node.propose(forged), send(node, session_id, 2, forged)
        results = await asyncio.gather(*sending, send(node, session_id, 3, b"next"))

    assert all(one.succeeded for one in results)


@pytest.mark.parametrize(
    ("second", "expected"),
    [
        (version_entry("a/1", "a/3"), "first"),
        (version_entry("a/1", "a/2"), "first"),
        (version_entry("a/3", "a/4"), "expired"),
        (lenient_entry("a/1", "a/3"), "first"),
        (lenient_entry("a/3", "a/4"), "first"),
    ],
    ids=["repeated", "overtaken", "next", "repeated by 0.14.0", "next by 0.14.0"],
)
def test_only_an_entry_that_changes_the_version_closes_sessions(second, expected):
    entries = [version_entry("a/1", "a/3"), Envelope.of(7, 0), second]
    table = SessionTable()
    for index, data in enumerate([*entries, Envelope.of(7, 1, b"x")], 1):
        table = SessionTable(table.pack())  # as after a snapshot
        _, verdicts = table.admit(EntryBlock.of([Entry(index, 1, 0, 0, data)]))

    assert [kind for *_, kind in verdicts] == [expected]


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("version", [subclass, on_disk])
async def test_the_command_in_flight_of_an_old_temporary_node_does_not_run(
    tmp_path, monkeypatch, version
):
    def node(name, cls, role=DEFAULT_ROLE):
        log = SharedLog(tmp_path / name / "log", VirtualStore(tmp_path / "log"))
        return node_of(cls, tmp_path / name, log, role)

    async def on_its_way(batch):
        delayed.extend(batch.commands)

    async with node("host", version(1)) as host:
        await (old := node("old", version(1), Role(purpose=Purpose.TEMPORARY))).start()
        session_id, delayed = int.from_bytes((await send(old, 0, 0)).value), []
        await host.take_snapshot()
    monkeypatch.setattr(core_of(old).log, "append", on_its_way)
    late = asyncio.ensure_future(send(old, session_id, 1, b"2"))

    async with node("new", version(2)) as new:
        with pytest.raises(ProposalOutcomeUnknown, match="needs the upgrade"):
            await late
        await core_of(new).propose_envelope(*delayed)
        assert await new.query_bytes(b"") == b""
    await crash(old)
