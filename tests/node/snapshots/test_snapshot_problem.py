"""A snapshot that fails for any reason shows in the status and its metric, until one succeeds."""

import errno
import logging

import pytest
from node.scripted_snapshots import add_snapshots, stored
from node.scripted_snapshots import script as script
from node.snapshotting_nodes import start as start
from support.polling import until_async
from support.servers import Ring
from support.virtual_time import VirtualStore

from dengine_sm import (
    CommitLogError,
    NodeBuilder,
    NodeConfig,
    SnapshotError,
    StorageError,
)
from dengine_sm.config import NodeSection, SnapshotSection
from dengine_sm.kv import Put, encode_command
from dengine_sm.node._internal import core_of
from dengine_sm.server._metrics import metrics_text, node_families
from dengine_sm.snapshots import SnapshotStore


class Notes:
    snapshot_format = "notes/1"

    def __init__(self):
        self.note = b""

    def apply(self, command):
        self.note = command

    def query(self, query):
        return self.note

    def save(self, path):
        path.write_text(self.note.decode())

    def load(self, path):
        self.note = path.read_bytes()


def problem_of(node):
    """Return the problem in a node's status, after checking that the metric agrees."""
    problem = node.status().snapshot_problem
    text = metrics_text(node_families(node, True, None), None).decode()
    assert f"\ndengine_sm_snapshot_discarded {float(bool(problem))}\n" in text
    return problem


@pytest.mark.parametrize("is_shared", [False, True])
async def test_a_save_that_raises_shows(virtual_time, start, is_shared):
    node = await start("a", Notes, is_shared=is_shared)

    with pytest.raises(SnapshotError):
        await add_snapshots(node, command=b"\xff")
    assert "Notes.save raised UnicodeDecodeError" in problem_of(node)

    await add_snapshots(node, command=b"text")
    assert problem_of(node) == ""


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (TypeError("no JSON: \udcff"), r"raised TypeError: no JSON: \udcff"),
        (OSError(errno.ENOSPC, "No space left on device"), "the snapshot needs more than"),
    ],
)
async def test_twenty_methods_serve_on_after_a_failed_periodic_snapshot(
    virtual_time, start, script, caplog, is_shared, error, expected
):
    # A worker of pytest-xdist crashes on a captured log that is not valid in UTF-8.
    caplog.set_level(logging.CRITICAL, "dengine_sm")
    eager = SnapshotSection(min_log_bytes=1)
    node = await start("a", script.machine(), is_shared=is_shared, snapshot=eager)
    script.failures["a"] = error

    await node.propose(b"1".rjust(5000))
    await until_async(lambda: problem_of(node), interval_s=0.5)
    assert expected in problem_of(node)
    assert (await node.propose(b"2")).succeeded

    script.failures.clear()
    await until_async(lambda: not problem_of(node), interval_s=5, timeout_s=60)
    assert stored(node) == [2]


@pytest.mark.parametrize("is_key_value", [True, False], ids=["keys", "Machine"])
async def test_a_failed_verification_of_a_built_in_machine_shows(
    tmp_path, monkeypatch, is_key_value
):
    publish = SnapshotStore.publish

    def damage_and_publish(store, directory, *arguments):
        (directory / "rows.cbor").write_bytes(b"damaged")
        return publish(store, directory, *arguments)

    builder = NodeBuilder(NodeConfig(NodeSection(data_dir=tmp_path)))
    async with (builder if is_key_value else builder.state_machine(Ring)).build() as node:
        if is_key_value:
            await node.propose(encode_command(Put(b"a", b"1")))
        else:
            await node.execute(Ring.add, 1)

        with monkeypatch.context() as patch, pytest.raises(SnapshotError) as raised:
            patch.setattr(SnapshotStore, "publish", damage_and_publish)
            await node.take_snapshot()
        assert problem_of(node) == str(raised.value)

        await node.take_snapshot()
        assert problem_of(node) == ""


async def test_a_snapshot_that_cannot_begin_shows(virtual_time, start, tmp_path):
    node = await start("a", Notes, is_shared=False)
    (tmp_path / "a/snapshots").rmdir()
    (tmp_path / "a/snapshots").touch()

    with pytest.raises(StorageError) as raised:
        await add_snapshots(node)

    assert problem_of(node) == str(raised.value)


async def test_a_failed_upload_shows_until_an_upload_succeeds(virtual_time, start, monkeypatch):
    async def refuse(*_):
        raise CommitLogError("the upload is refused")

    node = await start("a", Notes)
    with monkeypatch.context() as patch, pytest.raises(CommitLogError):
        patch.setattr(VirtualStore, "write_blob", refuse)
        await add_snapshots(node)

    await node.propose(b"2")
    await core_of(node).snapshotter.take_here(is_interim=True)
    assert "the upload is refused" in problem_of(node)

    await node.take_snapshot()
    assert problem_of(node) == ""


async def test_the_snapshot_of_another_host_ends_the_problem(virtual_time, start, script):
    failing = await start("a", script.machine())
    script.failures["a"] = SnapshotError("the disk is broken")
    other = await start("b", script.machine())
    await add_snapshots(other)
    await until_async(lambda: problem_of(failing))

    await core_of(failing).snapshotter.adopt_published()

    assert problem_of(failing) == ""


async def test_a_snapshot_that_is_not_allowed_now_is_no_problem(virtual_time, start):
    node = await start("a", Notes, is_shared=False)
    await node.propose(b"1")
    manager = core_of(node).manager
    manager.overwritten = manager.machine

    with pytest.raises(SnapshotError, match="about to be rebuilt"):
        await node.take_snapshot()

    assert problem_of(node) == ""
