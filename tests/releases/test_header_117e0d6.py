"""Nodes of 0.4.0 share a log that has a header, and stay out of one that is being filled."""

import uuid

import pytest
from releases.processes import Release
from support.postgres import postgres_dsn  # noqa: F401 - a fixture

from dengine_sm import ConfigError, NodeBuilder, NodeConfig
from dengine_sm._base.threads import in_thread
from dengine_sm._history.shared_log import on_servers
from dengine_sm._locations.log_urls import located
from dengine_sm.config import LogSection, NodeSection
from dengine_sm.kv import Put, encode_command

pytestmark = pytest.mark.slow

OLD_NODE = """
import asyncio, sys
from pathlib import Path
from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm.config import LogSection, NodeSection
from dengine_sm.kv import Put, encode_command

async def main(url, directory, snapshots):
    config = NodeConfig(NodeSection(data_dir=Path(directory)), log=LogSection(url=url))
    async with NodeBuilder(config).build() as node:
        for _ in range(1 + int(snapshots)):
            await node.propose(encode_command(Put(b"old", b"1")))
            if int(snapshots):
                await node.take_snapshot()
        print(await node.read(b"new"))

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    return Release.from_history(tmp_path_factory.mktemp("release"), "117e0d6")


@pytest.fixture
def url(postgres_dsn):  # noqa: F811 - the fixture
    return f"{postgres_dsn}?schema=log_{uuid.uuid4().hex}&options=-csearch_path%3D"


def config_of(url, directory):
    return located(NodeConfig(NodeSection(data_dir=directory), log=LogSection(url=url)))


async def test_the_header_outlasts_the_snapshots_of_an_old_node(release, url, tmp_path):
    async with NodeBuilder(config_of(f"{url}live", tmp_path / "new")).build() as node:
        await node.propose(encode_command(Put(b"new", b"2")))

        ended = await in_thread(release.run, "-c", OLD_NODE, f"{url}live", tmp_path / "old", 3)

        assert (ended.stdout, ended.stderr) == ("b'2'\n", "")
        assert await node.read(b"old") == b"1"
    with pytest.raises(ConfigError, match="was created with search_path=live"):
        await NodeBuilder(config_of(f"{url}staging", tmp_path / "staging")).build().start()


async def test_an_old_log_gets_a_header_that_locks_nobody_out(release, url, tmp_path, caplog):
    assert release.run("-c", OLD_NODE, f"{url}live", tmp_path / "old", 0).returncode == 0

    for place in ("live", "staging"):
        async with NodeBuilder(config_of(url + place, tmp_path / place)).build() as node:
            await node.propose(encode_command(Put(b"new", b"2")))

    assert "is also used with search_path=live" in caplog.text
    ended = release.run("-c", OLD_NODE, f"{url}live", tmp_path / "old", 0)
    assert (ended.stdout, ended.stderr) == ("b'2'\n", "")


def test_an_old_node_stays_out_of_a_log_that_is_being_filled(release, url, tmp_path):
    with on_servers(config_of(f"{url}live", tmp_path / "tool"), tmp_path, may_create=True) as log:
        log.reserve()

    ended = release.run("-c", OLD_NODE, f"{url}live", tmp_path / "old", 0)

    assert "being filled by 'dengine-sm move'" in ended.stderr
