"""A user can neither read, use nor close a session that another user has opened."""

import pytest
from server.logins import WRITE, Tally, clients_of, with_users
from support.applications import node_of

from dengine_sm import ClientError, Machine, NodeBuilder, NodeConfig, command
from dengine_sm._base.codec import encode
from dengine_sm.application import result_of
from dengine_sm.config import NodeSection
from dengine_sm.kv import InSession, Put, Range, Transaction, encode_command
from dengine_sm.kv._users import Users, change_users
from dengine_sm.log._envelopes import SESSION_UNKNOWN, Envelope

READ = Transaction(success=(Range(b"a"),))


def key_value_node(data):
    return NodeBuilder(NodeConfig(node=NodeSection(data_dir=data))).build()


async def in_session(client, session_id, sequence, change):
    [result] = await client.apply([encode_command(InSession(session_id, sequence, change))])
    return result.value


@pytest.mark.parametrize("owner", ["root", "ann"])
async def test_a_key_value_session_keeps_its_owner_over_a_restart(tmp_path, owner):
    async with key_value_node(tmp_path) as node, clients_of(node) as clients:
        await change_users(node.propose, with_users)
        await clients[owner].put(b"a", b"900000")
        session = await clients[owner].open_session()
        id = session.session_id
        assert await in_session(clients["bob"], id, 1, WRITE) == SESSION_UNKNOWN
        answer = (await session.propose(READ)).value

    async with key_value_node(tmp_path) as node, clients_of(node) as clients:
        for sequence in 1, 2, 2**63 - 1:
            assert await in_session(clients["bob"], id, sequence, WRITE) == SESSION_UNKNOWN

        for allowed in owner, "root":
            assert await in_session(clients[allowed], id, 1, WRITE) == answer
        assert b"900000" in await in_session(clients[owner], id, 2, READ)
        with pytest.raises(ClientError, match="expected a sequence number below"):
            await in_session(clients[owner], id, 2**36, WRITE)


async def test_a_key_value_session_without_a_login_stays_usable_but_gets_no_owner(tmp_path):
    async with key_value_node(tmp_path) as node, clients_of(node) as clients:
        await change_users(node.propose, with_users)
        session = await node.open_session()
        first = await session.propose(Put(b"a", b"first"))

        assert await in_session(clients["ann"], session.session_id, 1, WRITE) == first.value
        with pytest.raises(ClientError, match="expected a sequence number below"):
            await in_session(clients["bob"], session.session_id, 2**62, WRITE)
        assert await node.read(b"a") == b"first"


async def test_a_large_command_in_a_user_s_session_gets_its_large_answer(tmp_path):
    value = bytes(range(256)) * 500
    put_and_read = Transaction(success=(Put(b"a", value), Range(b"a")))

    async with key_value_node(tmp_path) as node, clients_of(node) as clients:
        await change_users(node.propose, with_users)
        session = await clients["ann"].open_session()
        result = await session.propose(put_and_read)

        assert result.succeeded
        assert result.index == node.last_applied.index
        assert value in result.value


class Counter(Machine):
    total: int = 0

    @command
    def count(self) -> int:
        self.total += 1
        return self.total


@pytest.mark.parametrize("owner", ["root", "ann", "node"])
async def test_a_session_of_a_machine_is_closed_to_other_users(tmp_path, owner):
    async with node_of(Counter, tmp_path) as node, clients_of(node) as clients:
        await change_users(node.propose, with_users)
        session = await clients.get(owner, node).open_session()
        assert await session.execute(Counter.count) == 1
        id = session.session_id

        calls = [Counter.count.to_bytes((), {}, id, sequence) for sequence in (1, 9)]
        *refused, _ = await clients["bob"].apply([*calls, encode(["close", [id]])])
        with pytest.raises(ClientError, match="no role for root"):
            await clients["bob"].apply([encode(["open", id])])

        assert [result.value for result in refused] == [SESSION_UNKNOWN] * 2
        assert result_of(Counter.count, await session.settle()) == 1
        assert await session.execute(Counter.count) == 2


@pytest.mark.parametrize("owner", ["root", "ann"])
async def test_a_session_of_a_custom_machine_is_closed_to_other_users(tmp_path, monkeypatch, owner):
    config = NodeConfig(node=NodeSection(data_dir=tmp_path))
    put = encode_command(WRITE)

    async with NodeBuilder(config).state_machine(Tally).build() as node:
        # Only a class with all twenty methods can store users.
        users = with_users(Users()).to_command()
        monkeypatch.setattr(type(node), "users", lambda _: users)
        async with clients_of(node) as clients:
            session = await clients[owner].open_session()
            assert (await session.propose(put)).value == b"1"

            for sequence in 1, 9:
                envelope = Envelope.of(session.session_id, sequence, put)
                assert (await clients["bob"]._propose_envelope(envelope)).value == SESSION_UNKNOWN

            assert (await session.settle()).value == b"1"
            assert (await session.propose(put)).value == b"2"
