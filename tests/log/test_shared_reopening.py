"""A shared log that is opened again expects only what its directory says."""

import shutil

from support.shared_nodes import PUT, node_of


async def test_a_node_begins_anew_after_its_directory_and_its_log_were_deleted(tmp_path):
    node = node_of(root := tmp_path / "all", "a")
    for _ in range(2):  # the second start finds the log's identity in the directory
        async with node:
            await node.propose(PUT)
    shutil.rmtree(root)

    async with node:
        assert await node.read(b"key") is None
