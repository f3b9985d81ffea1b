"""Clusters that begin with processes of the last release, or with the data of 6286cdb."""

from __future__ import annotations

import json
import shutil
from contextlib import ExitStack

import attrs
import pytest
from releases.processes import LAST_RELEASE, Release

from dengine_sm._base.codec import encode
from dengine_sm.client import Client
from dengine_sm.config import ServerSection, StateMachineSection
from dengine_sm.node._session import open_session

NEW = Release()
READ_EACH = """
import asyncio, shop, sys

for target in sys.argv[1:]:
    asyncio.run(shop.main("read", target))
"""


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    return Release.from_history(tmp_path_factory.mktemp("release"))


class Cluster:
    def __init__(self, servers, directory, stack):
        self._servers, self._directory, self._stack = servers, directory, stack
        self.targets = [f"127.0.0.1:{servers.port + number}" for number in range(3)]
        self.nodes = {}

    def spawn(self, release, number, machine=None, backend="file"):
        config = attrs.evolve(
            self._servers.config(self._directory, f"n{number}", timeout_s=10.0),
            state_machine=StateMachineSection(backend),
            server=ServerSection(listen=self.targets[number]),
        )
        options = ["--machine", f"shop:{machine}"] if machine else []
        self.nodes[number] = self._stack.enter_context(release.node(config, *options))
        return self.nodes[number]

    def start(self, release, machine=None, backends=("file",) * 3):
        for node in [self.spawn(release, at, machine, one) for at, one in enumerate(backends)]:
            node.wait_ready()

    def kill(self):
        for node in self.nodes.values():
            node.kill()

    async def snapshots(self):
        """Return index and checksum of a snapshot of each node."""
        taken = set()
        for target in self.targets:
            async with Client(target, timeout_s=60) as client:
                taken.add(await client.take_snapshot())
        return taken

    def states(self):
        """Return the shop's state on each node, as a client of this tree reads it."""
        finished = NEW.run("-c", READ_EACH, *self.targets)
        assert finished.returncode == 0, finished.stderr
        return [*map(json.loads, finished.stdout.splitlines())]


@pytest.fixture
def cluster(server, tmp_path):
    with ExitStack() as stack:
        yield Cluster(server, tmp_path, stack)


@pytest.mark.slow
async def test_a_key_value_cluster_upgrades_node_by_node(cluster, tmp_path):
    pytest.importorskip("dengine_sm_lmdb")

    backends, expected = ("file", "sqlite", "lmdb"), {}

    async def write_everywhere(step):
        for target in cluster.targets:
            async with Client(target, timeout_s=60) as client:
                key = f"{step} {target}".encode()
                await client.put(key, b"0", ttl_ms=3_600_000)
                assert await client.compare_and_swap(key, b"0", b"1")
                expected[key] = b"1"
                assert expected == dict((await client.scan()).entries)
        assert len(await cluster.snapshots()) == 1

    cluster.start(Release.from_history(tmp_path / "release", LAST_RELEASE), backends=backends)
    await write_everywhere("before")
    for number, backend in enumerate(backends):
        cluster.nodes[number].stop()
        cluster.spawn(NEW, number, backend=backend).wait_ready()
        await write_everywhere(number)


@pytest.mark.slow
async def test_an_application_cluster_upgrades_with_one_stop(old, cluster, tmp_path):
    first, second, third = cluster.targets
    cluster.start(old, "Shop")
    old.shop("trade", first, "version 1")
    await cluster.snapshots()
    old.shop("trade", second, "behind a snapshot")
    cluster.kill()
    cluster.start(old, "Second")
    async with Client(third, timeout_s=60) as client:
        # The preview lacks the call with which `Client.open_session` begins.
        session = (await open_session(client._propose, timeout_s=60)).session_id
        once = encode([2, "book", ["once", [1, {"amount": "5"}]], session, 1])
        [answer] = await client.apply([once])
    expected = old.shop("trade", third, "version 2")
    cluster.kill()
    shutil.rmtree(tmp_path / "n2")

    pytest.importorskip("dengine_sm_rocksdb")
    cluster.start(NEW, "Second", ("file", "sqlite", "rocksdb"))

    assert [expected] * 3 == cluster.states()
    async with Client(third, timeout_s=60) as client:
        [again] = await client.apply([once])
    assert answer.succeeded
    assert (again.succeeded, again.value) == (True, answer.value)
    expected = NEW.shop("trade", second, "after the upgrade")
    # The offer of the node that lost its disk is removed once, perhaps between two snapshots.
    assert len(await cluster.snapshots()) == 1 or len(await cluster.snapshots()) == 1

    cluster.kill()
    shutil.rmtree(tmp_path / "n1")
    cluster.start(NEW, "Edited")
    assert [expected] * 3 == cluster.states()
