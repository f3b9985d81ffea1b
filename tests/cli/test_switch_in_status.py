"""An operator sees the versions of a cluster, and which hosts hold its switch up."""

import asyncio
import json
import urllib.request
from contextlib import asynccontextmanager

import pytest
from support.browser import page_in_browser
from support.cli import cli, cli_async
from support.tills import Till, WithReset
from support.urls import url as url
from support.wallets import wallet

from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm.cli import _exit_codes
from dengine_sm.config import LogSection, NodeSection
from dengine_sm.server import NodeServer

WAITING = {
    "log": "till/1",
    "hosts": {"<b>old": "till/1", "new": "till/2"},
    "switch_to": "till/2",
    "held_up_by": ["<b>old"],
}


@pytest.fixture
def host(url, tmp_path):
    @asynccontextmanager
    async def host(name, machine):
        section = NodeSection(name=name, data_dir=tmp_path / name)
        config = NodeConfig(node=section, log=LogSection(url=url))
        async with (
            NodeBuilder(config).state_machine(machine).build() as node,
            NodeServer(node, listen="127.0.0.1:0") as server,
        ):
            await node.propose(b"5")
            yield server.address

    return host


async def versions_at(target):
    result = await asyncio.to_thread(cli, "status", "--json", "--target", target)
    return json.loads(result.stdout)["shared_log"]["versions"]


async def until_metric(address, expected):
    def scrape():
        with urllib.request.urlopen(f"http://{address}/metrics") as response:
            return response.read().decode()

    async with asyncio.timeout(60):
        while f"\ndengine_sm_switch_awaited {expected}\n" not in await asyncio.to_thread(scrape):
            await asyncio.sleep(0.05)


async def until_versions(target, expected):
    """Wait, because a host announces its version with a record that others read later."""
    async with asyncio.timeout(60):
        while await versions_at(target) != expected:
            await asyncio.sleep(0.05)


@pytest.mark.slow
async def test_the_status_and_the_metric_follow_an_upgrade(host, url):
    async with host("<b>old", Till) as old:
        await until_metric(old, 0.0)
        async with host("new", WithReset) as new:
            for target in (old, new, url):
                await until_versions(target, WAITING)
            for address in (old, new):
                await until_metric(address, 1.0)

        await until_metric(old, 0.0)

    async with host("new", WithReset) as new:
        await until_metric(new, 1.0)
        await cli_async("switch", "till/2", "--target", new)

        switched = {"log": "till/2", "hosts": {"new": "till/2"}}
        for target in (new, url):
            await until_versions(target, {**switched, "switch_to": None, "held_up_by": []})
        await until_metric(new, 0.0)


@pytest.mark.slow
async def test_a_refusal_before_the_switch_has_a_known_outcome(host):
    async with host("<b>old", Till) as old, host("new", WithReset) as new:
        await until_versions(old, WAITING)
        for command in "snapshot", "defrag", "purge --yes":
            result = await cli_async(*command.split(), "--target", new, code=_exit_codes.REQUEST)
            assert "switch" in result.stderr

        await cli_async("snapshot", "--target", f"{new},{old}")


@pytest.mark.slow
async def test_the_status_page_names_the_old_host(host, tmp_path):
    async with host("<b>old", Till), host("new", WithReset) as new:
        await until_versions(new, WAITING)
        page = await page_in_browser(f"http://{new}/", tmp_path)

    assert "The switch to till/2 is waiting" in page
    assert "These hosts hold it up: &lt;b&gt;old" in page
    assert "dengine-sm switch" in page
    assert "<td>The log</td><td>till/1</td>" in page
    assert "<td>new</td><td>till/2</td>" in page


@pytest.mark.slow
async def test_the_status_page_has_the_command_for_a_switch_that_nothing_holds_up(host, tmp_path):
    class Old(Till):
        snapshot_format = "the till's <b>/1"

    class New(Old):
        snapshot_format = "the till's <b>/2"
        readable_formats = same_commands_as = (Old.snapshot_format,)

    async with host("old", Old):
        pass

    async with host("new", New) as new:
        versions = {"log": Old.snapshot_format, "hosts": {"new": New.snapshot_format}}
        await until_versions(new, {**versions, "switch_to": New.snapshot_format, "held_up_by": []})
        page = await page_in_browser(f"http://{new}/", tmp_path)

    assert f"""dengine-sm switch 'the till'"'"'s &lt;b&gt;/2' --target {new}""" in page


@pytest.mark.slow
async def test_the_status_and_its_page_name_a_host_that_has_yet_to_adopt(host, tmp_path):
    async with host("old", wallet(1)):
        pass

    second = wallet(2, same_commands_as=["wallet/1"])
    own = tmp_path / "instance"
    own.mkdir()

    # A machine that is given as an instance adopts only at its next start.
    async with host("new", second) as new, host("<b>late", second(own)):
        await cli_async("switch", "wallet/2", "--target", new)
        hosts = {"<b>late": "wallet/2", "new": "wallet/2"}
        switched = {"log": "wallet/2", "hosts": hosts, "switch_to": None, "held_up_by": []}
        await until_versions(new, {**switched, "yet_to_adopt": ["<b>late"]})
        table = (await cli_async("status", "--target", new)).stdout
        page = await page_in_browser(f"http://{new}/", tmp_path)

    assert ["shared_log.versions.yet_to_adopt", "<b>late"] in map(str.split, table.splitlines())
    assert "Hosts have yet to adopt the common state" in page
    assert "<td>&lt;b&gt;late</td><td>wallet/2, has yet to adopt the common state</td>" in page
