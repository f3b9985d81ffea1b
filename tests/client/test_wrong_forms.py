"""An argument in the wrong form gets an error that shows the right form."""

import re

import pytest

from dengine_sm import NodeBuilder, NodeConfig, kv
from dengine_sm.client import BlockingClient, Client
from dengine_sm.config import NodeSection

ADDRESS = "127.0.0.1:1"  # no call gets as far as to connect
SLIPS = {
    "apply([command])": lambda client: client.apply(b"{}"),
    "apply([command]), observed b''": lambda client: client.apply(b"", timeout_s=1),
    "get_many([key])": lambda client: client.get_many("key"),
    "transaction([comparison], [operation])": lambda client: client.transaction(kv.Delete(b"k")),
    "success=[operation]": lambda client: client.transaction(success=kv.Delete(b"k")),
    "failure=[operation]": lambda client: client.transaction(failure=kv.Delete(b"k")),
    'call("add", "chair", "count=2")': lambda client: client.call("add", ["chair"]),
}


def naming(form):
    return pytest.raises(TypeError, match=re.escape(form))


@pytest.mark.parametrize("client_class", [Client, BlockingClient])
def test_addresses_and_the_user(client_class):
    for targets in [[ADDRESS, ADDRESS]], [("localhost", 1)], ["localhost", 1], [b"localhost:1"]:
        with naming("Client(*addresses)"):
            client_class(*targets)

    for user in "ann:secret", ["ann"]:
        with naming('user=("ann", password)'):
            client_class(ADDRESS, user=user)


async def test_the_methods_of_a_client():
    async with Client(ADDRESS) as client:
        for form, slip in SLIPS.items():
            with naming(form):
                await slip(client)


def test_the_methods_of_a_blocking_client():
    with BlockingClient(ADDRESS) as client:
        for form, slip in SLIPS.items():
            with naming(form):
                slip(client)


async def test_the_methods_of_a_node(tmp_path):
    config = NodeConfig(NodeSection(data_dir=tmp_path))

    async with NodeBuilder(config).build() as node:
        with naming("propose_many([command])"):
            await node.propose_many(b"{}")
        with naming("read_many([key])"):
            await node.read_many(b"key")


async def test_a_key_as_text_is_not_taken_for_damage(tmp_path):
    config = NodeConfig(NodeSection(data_dir=tmp_path))
    nested = kv.Transaction((kv.Compare("key", "version", "=", 1),))

    async with NodeBuilder(config).build() as node:
        await node.propose(kv.encode_command(kv.Put(b"key", b"value")))
        reads = [
            lambda: node.read("key"),
            lambda: node.read_many([b"key", "key"]),
            lambda: node.range(kv.Range("key")),
            lambda: node.range_page(kv.Range(b"a", "key"), 1000),
            lambda: node.read_transaction(kv.Transaction(success=(kv.Range("key"),)), 1000),
            lambda: node.read_transaction(kv.Transaction(success=(nested,)), 1000),
            lambda: anext(node.events(1, "key")),
        ]
        for read in reads:
            with naming("expected a key as bytes, observed 'key'"):
                await read()

        assert await node.read(b"key") == b"value"
