"""`dengine-sm switch` at each kind of target, and the clients' method behind it."""

import asyncio
import json
from contextlib import asynccontextmanager

import pytest
from support.cli import cli, cli_async, cli_json
from support.ports import free_port
from support.tills import Raised, Till, WithReset
from support.urls import Counter
from support.urls import url as url

from dengine_sm import ClientError, NodeBuilder, NodeConfig, UpgradeRequiredError, connect
from dengine_sm.cli import _exit_codes
from dengine_sm.client import BlockingClient, Client
from dengine_sm.config import LogSection, NodeSection
from dengine_sm.server import NodeServer

NEW_CODE = "--machine", "support.tills:WithReset"


@pytest.fixture
def host(url, tmp_path):
    @asynccontextmanager
    async def host(machine):
        section = NodeSection(name=machine.__name__, data_dir=tmp_path / machine.__name__)
        config = NodeConfig(node=section, log=LogSection(url=url))
        async with (
            NodeBuilder(config).state_machine(machine).build() as node,
            NodeServer(node, listen="127.0.0.1:0") as server,
        ):
            await node.propose(b"5")
            yield server.address

    return host


@pytest.fixture
def no_wait_for_rejoining_hosts(monkeypatch):
    monkeypatch.setattr("dengine_sm.node._switch.REJOIN_S", 0)


def deposit(machine, where):
    with connect(machine, where).serve() as till:
        return till.execute(b"5")


@pytest.mark.slow
async def test_an_old_host_holds_the_switch_up_until_it_stops(host, url):
    async with host(Till) as old, host(WithReset) as new:
        for target in [new], [old], [url, *NEW_CODE], [url, "--machine", "support.tills:Raised"]:
            result = await cli_async(
                "switch", "till/2", "--target", *target, code=_exit_codes.REQUEST
            )
            assert "Nothing was changed" in result.stderr
            assert "may or may not" not in result.stderr

    async with host(WithReset) as new:
        first = await cli_async("switch", "till/2", "--target", new)
        again = await cli_async("switch", "till/2", "--target", new, "--json")

    assert (first.stdout, json.loads(again.stdout)) == ("till/2\n", {"version": "till/2"})


@pytest.mark.slow
@pytest.mark.usefixtures("no_wait_for_rejoining_hosts")
@pytest.mark.parametrize("kind", ["url", "url in a file", "directory", "directory in a file"])
def test_switches_where_no_node_runs(kind, url, tmp_path):
    where = target = url if kind.startswith("url") else tmp_path / "data"
    deposit(Till, where)
    if kind.endswith("file"):
        key = "log.url" if where is url else "node.data_dir"
        (target := tmp_path / "node.toml").write_text(f'{key} = "{where}"\n')

    for _ in range(2):
        printed = cli_json("switch", "till/2", "--target", target, *NEW_CODE)
        assert printed == [{"version": "till/2"}]

    with pytest.raises(UpgradeRequiredError):
        deposit(Till, where)
    assert deposit(WithReset, where) == b"8"


@pytest.mark.slow
def test_a_running_directory_keeps_the_version_of_its_node(tmp_path):
    with connect(Till, tmp_path).serve():
        assert cli("switch", "till/1", "--target", tmp_path).stdout == "till/1\n"
        result = cli("switch", "till/2", "--target", tmp_path, *NEW_CODE, code=_exit_codes.REQUEST)

    assert "till/1" in result.stderr


@pytest.mark.slow
async def test_the_status_with_code_without_the_old_rules_still_shows_the_versions(host, url):
    async with host(Till):
        words = "status", "--json", "--target", url, "--machine", "support.tills:Raised"
        result = await cli_async(*words)

    assert "lacks the rules" in result.stderr
    assert json.loads(result.stdout)["shared_log"]["versions"]["hosts"] == {"Till": "till/1"}


@pytest.mark.slow
@pytest.mark.usefixtures("no_wait_for_rejoining_hosts")
def test_a_refusal_leaves_the_log_to_the_old_code(url):
    deposit(Till, url)

    for version, machine in ("till/3", WithReset), ("2", WithReset), ("till/2", Raised):
        code = "--machine", f"support.tills:{machine.__name__}"
        result = cli("switch", version, "--target", url, *code, code=_exit_codes.REQUEST)
        assert "'till/2'" in result.stderr

    assert "--machine" in cli("switch", "till/2", "--target", url, code=_exit_codes.CONFIG).stderr
    assert deposit(Till, url) == b"8"


@pytest.mark.parametrize("words", [[], [""], [" "], ["till/2\n"], ["till/\udcff"]])
def test_requires_a_version(words, tmp_path):
    result = cli("switch", *words, "--target", tmp_path, code=_exit_codes.USAGE)

    assert "VERSION" in result.stderr


@pytest.mark.slow
def test_a_stopped_machine_has_no_version_to_switch(tmp_path):
    with connect(Counter, tmp_path).serve() as counter:
        counter.execute(Counter.add)

    result = cli("switch", "till/2", "--target", tmp_path, code=_exit_codes.REQUEST)

    assert "custom state machine" in result.stderr


async def test_a_server_without_the_method_has_to_be_upgraded(tmp_path):
    config = NodeConfig(node=NodeSection(data_dir=tmp_path))
    async with NodeBuilder(config).state_machine(Till).build() as node, NodeServer(node) as server:
        del server._unary["/dengine_sm.v1.NodeService/SwitchVersion"]  # as in 0.16.0

        result = await cli_async(
            "switch", "till/1", "--target", server.address, code=_exit_codes.REQUEST
        )

    assert "upgrade dengine-sm on that server" in result.stderr


@pytest.mark.slow
async def test_a_client_gets_a_lasting_refusal_although_its_other_server_is_down(host):
    def switch_blocking(*addresses):
        with BlockingClient(*addresses) as client:
            return client.switch_version("till/2", timeout_s=60)

    async with host(Till), host(WithReset) as new:
        addresses = new, f"127.0.0.1:{free_port()}"
        async with Client(*addresses) as client:
            calls = [client.switch_version(version) for version in ("till/2", "")]
            calls.append(asyncio.to_thread(switch_blocking, *addresses))
            errors = await asyncio.gather(*calls, return_exceptions=True)
            with pytest.raises(TypeError, match="observed None"):
                await client.switch_version(None)

    for error in errors:
        assert isinstance(error, ClientError)
        assert (error.code, error.is_lasting, error.outcome_known) == ("INVALID_ARGUMENT", 1, 1)

    async with host(WithReset) as new:
        assert await asyncio.to_thread(switch_blocking, new) == "till/2"
