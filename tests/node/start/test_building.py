"""What a builder tells a node and its log about the plugins and the machine."""

import pytest
from support.applications import builder
from support.sums import Sum
from support.urls import url as url

from dengine_sm import DEngineError, NodeBuilder, NodeConfig
from dengine_sm.config import LogSection
from dengine_sm.node._internal import build_as, core_of
from dengine_sm.node._role import Role


def on_log(url, **settings):
    return NodeBuilder(NodeConfig(log=LogSection(url=url, **settings))).state_machine(Sum).build()


def test_a_node_names_the_plugin_of_its_log(url):
    plugins = core_of(on_log(url)).plugins

    assert [(plugin.kind, plugin.name) for plugin in plugins] == [("log", "lite")]


async def test_a_shared_log_is_told_that_it_must_not_be_created(url):
    with pytest.raises(DEngineError, match="create"):
        async with on_log(url, create=False):
            pass


def test_a_machine_that_was_checked_is_not_checked_again(tmp_path):
    building = builder(Sum, tmp_path)
    role = Role(checked={})
    given = building.source()

    first = core_of(build_as(role, building)).source

    assert first is not given
    assert core_of(build_as(role, building)).source is first
    assert core_of(build_as(role, building, given)).source is given
