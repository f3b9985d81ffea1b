"""A start converts a directory of the first release, or sets it aside for a shared log."""

import tarfile

import pytest
from node.watched_wallets import host as host
from node.watched_wallets import quick_node, watched
from releases.readers import archive_of
from support.nodes import node_on

from dengine_sm import ManualClock
from dengine_sm.errors import ConfigError
from dengine_sm.node._state.formats import is_first_release

pytestmark = [
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
    pytest.mark.usefixtures("virtual_time"),
]


@pytest.fixture
def of_a_cluster(tmp_path):
    (tmp_path / "a" / "log").mkdir(parents=True)
    (tmp_path / "a" / "log" / "IDENTITY").write_bytes(b"DSMC and more")
    return tmp_path / "a"


async def test_an_embedded_log_is_converted(tmp_path):
    with tarfile.open(archive_of("d706cf8")) as archive:
        members = [member for member in archive if member.name.startswith("memory-stopped/data")]
        archive.extractall(tmp_path, members, filter="data")
    data = tmp_path / "memory-stopped" / "data"

    async with node_on(data, "memory", clock=ManualClock(1_700_000_003_309)) as node:
        assert (await node.scan(b"")).entries

    assert not is_first_release(data)


async def test_the_directory_of_a_cluster_is_refused_with_the_embedded_log(of_a_cluster):
    with pytest.raises(ConfigError, match="engine = 'nats'"):
        await quick_node(watched(), of_a_cluster).start()

    assert is_first_release(of_a_cluster)


async def test_a_host_of_a_shared_log_sets_the_old_files_aside(host, of_a_cluster):
    await host("a", watched())

    assert not is_first_release(of_a_cluster)
    assert [path.read_bytes() for path in of_a_cluster.rglob("IDENTITY")] == [b"DSMC and more"]
