"""The log `embedded` fills its file with zeros only ahead of small frames."""

from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm.config import NodeSection
from dengine_sm.kv import Put, encode_command


async def test_zeros_follow_a_small_frame_and_no_large_one(tmp_path):
    def zeros_at_end():
        data = max((tmp_path / "log").glob("*.log")).read_bytes()
        return len(data) - len(data.rstrip(b"\0"))

    node = NodeBuilder(NodeConfig(NodeSection(data_dir=tmp_path))).build()
    async with node:
        await node.propose(encode_command(Put(b"large", b"v" * 200_000)))
        assert zeros_at_end() == 0

        await node.propose(encode_command(Put(b"small", b"v")))
        assert zeros_at_end() > 0

    async with node:
        assert await node.read_many([b"large", b"small"]) == [b"v" * 200_000, b"v"]
