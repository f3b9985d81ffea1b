"""What a builder tells a node and its log about the plugins and the machine."""

import pytest
from support.applications import builder
from support.sums import Sum
from support.urls import url as url

from dengine_sm import DEngineError, NodeBuilder, NodeConfig
from dengine_sm.config import LogSection
from dengine_sm.node._internal import build_as, core_of
from dengine_sm.node._role import Role


def on_log(url, machine=Sum, **settings):
    config = NodeConfig(log=LogSection(url=url, **settings))
    return NodeBuilder(config).state_machine(machine).build()


def test_a_node_names_the_plugin_of_its_log(url):
    plugins = core_of(on_log(url)).plugins

    assert [(plugin.kind, plugin.name) for plugin in plugins] == [("log", "lite")]


async def test_a_configuration_can_forbid_a_new_shared_log(url):
    node = on_log(url, create=False)

    with pytest.raises(DEngineError, match="creating a log is forbid"):
        await node.start()


async def test_a_shared_log_refuses_another_machine(url, tmp_path, monkeypatch):
    class Other(Sum):
        snapshot_format = "other/1"

    async with on_log(url):
        pass
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "another host"))

    with pytest.raises(DEngineError, match="a log of its own"):
        await on_log(url, Other).start()


def test_a_machine_that_was_checked_is_not_checked_again(tmp_path):
    building = builder(Sum, tmp_path)
    role = Role(checked={})
    given = building.source()

    first = core_of(build_as(role, building)).source

    assert first is not given
    assert core_of(build_as(role, building)).source is first
    assert core_of(build_as(role, building, given)).source is given
