"""The versions of a custom machine in a cluster."""

import asyncio
from contextlib import AsyncExitStack, suppress

import pytest
from support.virtual_time import VirtualStore
from support.wallets import crash, node_of, rows, total, wallet

from dengine_sm import NotRunningError, ProposalOutcomeUnknown, Survives
from dengine_sm.errors import ConfigError, StorageFormatError, UpgradeRequiredError
from dengine_sm.log.shared import SharedLog
from dengine_sm.node._role import Purpose, Role

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("virtual_time")]
both = pytest.mark.parametrize("survives", [Survives.NOTHING, Survives.KILL])


@pytest.fixture
async def start(tmp_path):

    async def start(name, machine, *, is_temporary=False, **settings):
        log = SharedLog(tmp_path / name / "log", VirtualStore(tmp_path / "log"))
        node = node_of(
            machine,
            tmp_path / name,
            log,
            Role(purpose=Purpose.TEMPORARY if is_temporary else Purpose.HOST),
            **settings,
        )
        stack.push_async_callback(crash, node)  # which is faster than a stop
        await node.start()
        return node

    async with AsyncExitStack() as stack:
        yield start


@both
async def test_a_stop_of_all_hosts_keeps_what_old_nodes_acknowledge(start, survives):
    a, b, c = [await start(name, wallet(1, survives)) for name in "abc"]
    await a.propose(b"5000")
    await a.stop()
    acknowledged = [await b.propose(b"5000")]

    async def write():
        with suppress(NotRunningError, ProposalOutcomeUnknown):
            while True:
                acknowledged.append(await b.propose(b"5000"))

    await asyncio.gather(write(), b.stop(), c.stop())
    a = await start("a", wallet(2, survives))
    await a.propose_many([b"7", b"6000"])

    with pytest.raises(UpgradeRequiredError, match="needs the upgrade"):
        await start("b", wallet(1, survives))
    for node in [a, *[await start(name, wallet(2, survives)) for name in "bcd"]]:
        assert await total(node) == 5007 + 5000 * len(acknowledged)


async def test_new_nodes_with_different_states_agree_on_one(start):
    old = await start("a", wallet(1, Survives.KILL))
    await old.propose(b"5000")
    await crash(old)

    new = wallet(2, Survives.KILL)
    nodes = await asyncio.gather(start("b", new, accept=1), start("a", new))

    assert await rows(nodes[0]) == await rows(nodes[1])


async def test_nodes_without_data_that_start_together_agree(start, tmp_path):
    old = await start("old", wallet(1))
    await old.propose(b"5000")
    await old.stop()
    machines = {"a": wallet(2), "b": wallet(2, Survives.KILL), "c": wallet(2)(tmp_path / "unused")}

    nodes = await asyncio.gather(*(start(*one) for one in machines.items()))

    await nodes[0].propose(b"7")
    assert [await rows(one) for one in nodes] == [[[5000, "wallet/1"], [7, "wallet/2"]]] * 3


@both
async def test_a_clean_stop_leaves_a_snapshot_for_a_node_without_data(start, survives):
    old = await start("old", wallet(1, survives))
    await old.propose(b"5000")
    await old.stop()

    assert await total(await start("new", wallet(2, survives))) == 5000


async def test_old_nodes_continue_beside_a_version_with_the_same_commands(start):
    old = await start("old", wallet(1))
    await old.propose(b"1")

    new = await start("new", wallet(2, same_commands_as=["wallet/1"]))

    await new.propose(b"2")
    await old.propose(b"4")
    assert (await total(old), await total(new)) == (7, 7)
    assert new.status().snapshot is None


async def test_the_switch_replaces_the_snapshot_of_an_old_node_that_stopped_last(start):
    second = wallet(2, same_commands_as=["wallet/1"])
    old, new = await start("old", wallet(1)), await start("new", second)
    await old.propose(b"1")
    await old.stop()
    await new.switch_version()
    await new.stop()
    new = await start("new", second)

    third = wallet(3, readable_formats=["wallet/2"], same_commands_as=["wallet/2"])
    await (await start("third", third)).propose(b"2")

    assert await total(new) == 3


async def test_an_older_node_cannot_join_a_log_without_a_snapshot(start):
    await start("new", wallet(2))

    with pytest.raises(UpgradeRequiredError):
        await start("old", wallet(1))


async def test_neither_a_tool_nor_another_machine_stops_the_service(start):
    service = await start("service", wallet(1))
    await service.propose(b"1")

    with pytest.raises(StorageFormatError, match="lacks the rules"):
        await start("tool", wallet(2), is_temporary=True)
    tool = await start("tool", wallet(2, same_commands_as=["wallet/1"]), is_temporary=True)
    await tool.stop()
    with pytest.raises(ConfigError, match="holds the data of 'wallet'"):
        await start("other", wallet(1, snapshot_format="other/1"))

    assert (await service.propose(b"1")).index == 2
    assert service.status().snapshot is None


async def test_an_idle_temporary_node_refuses_no_upgrade_and_stops_at_its_entry(start):
    service = await start("service", wallet(1))
    temporary = await start("temporary", wallet(1), is_temporary=True)
    await temporary.propose(b"5000")
    await service.stop()

    new = await start("new", wallet(2))

    with pytest.raises(UpgradeRequiredError):
        await temporary.wait_stopped()
    assert await total(new) == 5000


async def test_restarts_and_an_upgrade_do_not_shorten_the_history(start):
    witness = await start("witness", wallet(1), is_temporary=True)  # so each stop takes a snapshot
    for _ in range(3):
        node = await start("restarted", wallet(1))
        await node.propose(b"1")
        await node.stop()
    await witness.stop()

    node = await start("restarted", wallet(2))
    assert node.status().first_index == 2  # after the snapshot of the first stop
    for _ in range(2):
        await node.propose(b"1")
        await node.take_snapshot()
    assert node.status().first_index > 3
