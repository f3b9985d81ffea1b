"""A command with CBOR's references is rejected before anything expands them."""

import tracemalloc

import cbor2
import pytest
from support.nodes import node_on

from dengine_sm.kv import Put, decode_command, encode_command


def doubled(times):
    value = [b"x"]
    for _ in range(times):
        value = [value, value]
    return value


EXPANDING = {
    "shared values": cbor2.dumps([1, b"key", doubled(20)], value_sharing=True),
    "shared strings": cbor2.dumps([1, b"key", [bytes(4000)] * 1000], string_referencing=True),
}
"""Commands of a few kilobytes, each of which has 4 MB without its references."""


@pytest.mark.parametrize("kind", EXPANDING)
def test_a_command_with_references_is_not_expanded(kind):
    tracemalloc.start()
    try:
        with pytest.raises(ValueError, match=r"shared reference|semantic tag 25"):
            decode_command(EXPANDING[kind])
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak_bytes < 1 << 20


async def test_a_node_rejects_an_endless_command_and_goes_on(tmp_path):
    endless = cbor2.dumps([1, b"key", doubled(60)], value_sharing=True)

    async with node_on(tmp_path) as node:
        assert not (await node.propose(endless)).succeeded
        assert (await node.propose(encode_command(Put(b"key", b"value")))).succeeded

    async with node_on(tmp_path) as node:
        assert await node.count() == 1
