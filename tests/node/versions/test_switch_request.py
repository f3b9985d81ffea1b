"""No start and no stop switches a shared log; a request does, unless an old host is there."""

import asyncio

import pytest
from support.upgrades import CLIENT, named_hosts, published_format, slow, versions_at
from support.wallets import crash, node_of, rows, wallet

from dengine_sm import (
    ConfigError,
    NodeBuilder,
    NodeConfig,
    UnsupportedError,
    UpgradeRequiredError,
)
from dengine_sm.config import NodeSection
from dengine_sm.errors import StorageFormatError
from dengine_sm.log._records import Activity, Duty
from dengine_sm.node._internal import core_of

FIRST = wallet(1)
SECOND = wallet(2, same_commands_as=["wallet/1"])
THIRD = wallet(3, same_commands_as=["wallet/2"])


@pytest.fixture
async def start(virtual_time, tmp_path):
    async with named_hosts(tmp_path) as start:
        yield start


async def log_version(node):
    return (await versions_at(node))["log"]


async def test_the_old_code_starts_after_a_stop_of_all_hosts_with_a_canary(start, caplog):
    hosts = [await start("a", FIRST), await start("b", FIRST), await start("c", SECOND)]
    await hosts[0].propose(b"100")
    for host in hosts:
        await asyncio.sleep(12)
        await host.stop()

    assert caplog.text.count("the last host stops before the switch to 'wallet/2'") == 1
    assert "switch_version()" in caplog.text
    for name in "abc":
        assert await rows(await start(name, FIRST)) == [[100, "wallet/1"]]


async def test_a_lone_short_program_never_switches_by_itself(start):
    await (await start("a", FIRST)).stop()

    for _ in range(3):
        node = await start("a", SECOND)
        await node.propose(b"1")
        await asyncio.sleep(50)
        assert await log_version(node) == "wallet/1"
        assert await published_format(node) is None
        await node.stop()


async def test_a_short_program_that_asks_for_the_switch_leaves_a_snapshot(start):
    old = await start("a", FIRST)
    await old.propose(b"1")
    await crash(old)

    new = await start("a", SECOND)
    assert await new.switch_version() == "wallet/2"
    await new.stop()

    assert await rows(await start("b", wallet(3))) == [[1, "wallet/1"]]


@pytest.mark.parametrize("reads_first_version", [True, False])
@pytest.mark.parametrize("has_snapshot", [True, False])
async def test_a_third_version_is_refused_until_a_tool_has_switched_to_the_second(
    start, reads_first_version, has_snapshot
):
    only_second = wallet(3, readable_formats=["wallet/2"], same_commands_as=["wallet/2"])
    third = THIRD if reads_first_version else only_second
    first = await start("a", FIRST)
    if has_snapshot:
        await first.propose(b"1")
    await first.stop()
    second = await start("a", SECOND)
    await second.propose(b"2")
    await second.stop()

    with pytest.raises(StorageFormatError, match="'dengine-sm switch wallet/2'"):
        await start("a", third)

    tool = await start("tool", SECOND, CLIENT)
    assert await tool.switch_version("wallet/2") == "wallet/2"
    await tool.stop()
    await (await start("a", SECOND)).stop()
    assert (await rows(await start("a", third)))[-1] == [2, "wallet/1"]


async def test_a_third_version_beside_hosts_that_await_their_switch_names_the_request(start):
    await (await start("a", FIRST)).stop()
    second = await start("a", SECOND)

    with pytest.raises(StorageFormatError, match="'dengine-sm switch wallet/2'"):
        await start("b", THIRD)

    await second.switch_version()
    assert await log_version(await start("b", THIRD)) == "wallet/2"


async def test_the_request_is_refused_at_once_while_an_old_host_serves(start):
    old = await start("old", FIRST)
    new = await start("new", SECOND)

    with pytest.raises(ConfigError, match=r"another version: old\. Nothing was changed"):
        async with asyncio.timeout(3):
            await new.switch_version()

    assert (await old.propose(b"1")).succeeded
    await old.stop()
    assert await new.switch_version() == "wallet/2"


@pytest.mark.parametrize("name", ["old", "never seen"])
async def test_the_request_is_refused_while_an_old_host_starts(start, name):
    old = await start("old", FIRST)
    await old.propose(b"1")
    await old.stop()
    new = await start("new", SECOND)
    loads_slowly = wallet(1, apply_snapshot_from_file=slow("apply_snapshot_from_file", 30))
    starting = asyncio.create_task(start(name, loads_slowly))
    await asyncio.sleep(0.5)

    with pytest.raises(ConfigError, match=f"another version: {name}"):
        await new.switch_version()

    assert await log_version(await starting) == "wallet/1"


async def test_the_request_is_refused_while_an_old_host_saves_at_its_stop(start):
    old = await start("old", wallet(1, generate_snapshot_data=slow("generate_snapshot_data", 30)))
    new = await start("new", SECOND)
    await old.propose(b"1")
    stopping = asyncio.create_task(old.stop())
    await asyncio.sleep(1)

    with pytest.raises(ConfigError, match="another version: old"):
        await new.switch_version()

    await stopping
    assert await new.switch_version() == "wallet/2"


async def test_an_old_host_that_falls_silent_in_its_save_counts_for_a_minute(start):
    old = await start("old", FIRST)
    await core_of(old).log.tell_duty(Duty("wallet/1", Activity.SAVES))
    core_of(old).log.store.is_cut = True
    await asyncio.sleep(20)
    tool = await start("tool", SECOND, CLIENT)

    with pytest.raises(ConfigError, match="another version: old"):
        await tool.switch_version()

    await asyncio.sleep(45)
    assert await tool.switch_version() == "wallet/2"


async def test_the_request_waits_until_a_killed_old_host_is_no_member(start):
    old = await start("old", FIRST)
    new = await start("new", SECOND)
    await crash(old)

    assert await new.switch_version() == "wallet/2"


async def test_the_request_does_nothing_if_the_log_has_that_version(start):
    old = await start("old", FIRST)
    new = await start("new", SECOND)

    assert await old.switch_version() == "wallet/1"
    assert await new.switch_version("wallet/1") == "wallet/1"
    await old.stop()
    assert await asyncio.gather(new.switch_version(), new.switch_version()) == ["wallet/2"] * 2
    assert await new.switch_version() == "wallet/2"
    assert new.last_applied.index == 1


async def test_the_request_is_refused_for_a_version_that_the_node_does_not_run(start):
    old = await start("old", FIRST)

    with pytest.raises(ConfigError, match="runs 'wallet/1', so it cannot switch to 'wallet/2'"):
        await old.switch_version("wallet/2")


async def test_the_request_is_refused_for_code_without_the_old_rules(start):
    await (await start("old", FIRST)).stop()
    tool = await start("tool", wallet(2), CLIENT)

    with pytest.raises(ConfigError, match="so it has no switch"):
        await tool.switch_version()

    await tool.stop()
    assert await log_version(await start("new", wallet(2))) == "wallet/2"


async def test_a_temporary_node_switches_a_directory_on_request(tmp_path):
    async with node_of(FIRST, tmp_path) as old:
        await old.propose(b"1")

    async with node_of(SECOND, tmp_path, role=CLIENT) as tool:
        assert await tool.switch_version() == "wallet/2"
        await tool.propose(b"2")

    with pytest.raises(UpgradeRequiredError):
        await node_of(FIRST, tmp_path).start()
    async with node_of(SECOND, tmp_path) as new:
        assert await rows(new) == [[1, "wallet/1"], [2, "wallet/2"]]


async def test_a_key_value_store_has_no_switch(tmp_path):
    async with NodeBuilder(NodeConfig(node=NodeSection(data_dir=tmp_path))).build() as node:
        with pytest.raises(UnsupportedError, match="no custom state machine"):
            await node.switch_version()


@pytest.mark.parametrize(("save_s", "count"), [(2, 0), (20, 1)])
async def test_a_stop_that_saves_for_over_five_seconds_says_so(start, caplog, save_s, count):
    saves_slowly = wallet(1, generate_snapshot_data=slow("generate_snapshot_data", save_s))
    node = await start("a", saves_slowly)
    await node.propose(b"1")

    await node.stop()
    await asyncio.sleep(10)

    assert caplog.text.count("node a is still saving its state") == count
