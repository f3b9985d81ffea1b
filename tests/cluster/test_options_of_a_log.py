"""On a shared log, a custom machine replays no command without an option that it ran with."""

import shutil
from pathlib import Path

import pytest
from support.cli import cli
from support.points import configure, edit_plugin, keep_state_on_disk, points, total_after
from support.polling import until_async
from support.urls import url
from support.wallets import crash

from dengine_sm import ConfigError, NodeBuilder, connect
from dengine_sm.node._internal import core_of

__all__ = ["points", "url"]
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("points")]

REFUSED_REPLAY = r"replay that ran with the option rate of 'points'.*forget_options"
CONFIGURED = "--target", "node.toml"


def host(name, url, **settings):
    return NodeBuilder(configure(name, url=url, **settings)).build()


def assert_has_note(directory):
    with pytest.raises(ConfigError, match="written with the option rate of 'points'"):
        total_after(configure(directory))


@pytest.mark.parametrize("name", [pytest.param("a", marks=pytest.mark.exhaustive), "new"])
def test_a_replay_is_refused_and_the_earlier_options_start_again(url, name):
    total_after(configure("a", url=url, rate=10), 2, is_killed=True)

    for forget in ([], ["rate"]):
        with pytest.raises(ConfigError, match=REFUSED_REPLAY):
            total_after(configure(name, url=url, forget=forget))

    assert total_after(configure(name, url=url, rate=10)) == 20
    assert total_after(configure(name, url=url, forget=["rate"]), 1, is_killed=True) == 21
    assert total_after(configure("last", url=url)) == 21


def test_a_state_on_disk_is_refused_the_commands_that_it_has_missed(url):
    keep_state_on_disk()
    total_after(configure("a", url=url, rate=10), 1)
    total_after(configure("b", url=url, rate=10), 2, is_killed=True)

    with pytest.raises(ConfigError, match=REFUSED_REPLAY):
        total_after(configure("a", url=url))

    assert total_after(configure("a", url=url, rate=10)) == 30


def test_clients_and_tools_are_refused_a_replay(url):
    total_after(configure("a", url=url, rate=10), 2, is_killed=True)
    from toy_points import Points

    with pytest.raises(ConfigError, match=REFUSED_REPLAY), connect(Points, url) as client:
        client.query(b"")

    configure("tool", url=url)
    for words in (["query", "total"], ["backup", "monday.tar"], ["verify", "--replay"]):
        assert "the option rate of" in cli(*words, *CONFIGURED, code=3).stderr
    cli("status", *CONFIGURED)


async def test_an_option_is_added_host_by_host(url):
    async with host("a", url) as first:
        await first.propose(b"order")
        async with host("b", url, note="new") as second:
            await second.propose(b"order")
            await first.propose(b"order")

            assert await first.query_bytes(b"") == await second.query_bytes(b"") == b"3"


async def test_the_option_of_a_new_version_counts_from_its_switch_on(url, monkeypatch):
    first = 'snapshot_format = "points/1"'
    second = 'snapshot_format = "points/2"; readable_formats = same_commands_as = ["points/1"]'
    old, restarted = host("a", url), host("c", url)
    await old.start()
    edit_plugin(first, second)

    async with host("b", url, note="new") as canary:
        await canary.propose(b"order")
        async with restarted:
            assert await restarted.query_bytes(b"") == b"1"

        monkeypatch.setattr("dengine_sm.node._switch._GRACE_S", 0)
        await old.stop()
        await until_async(lambda: core_of(canary).log.option_notes().standing.options)
        await until_async(lambda: canary.status().snapshot)
        await canary.propose(b"order")

        with pytest.raises(ConfigError, match="replay that ran with the option note"):
            await host("d", url).start()


async def test_an_idle_start_without_the_option_does_not_unprotect_later_commands(url):
    async with host("a", url, rate=10) as first:
        async with host("b", url, forget=["rate"]):
            pass
        await first.propose(b"order")

        with pytest.raises(ConfigError, match=REFUSED_REPLAY):
            await host("c", url).start()


async def test_the_names_survive_trims(url):
    node = host("a", url, rate=10)
    await node.start()
    for _ in range(4):
        await node.propose(b"order")
        await node.take_snapshot()
    assert node._core.log.first_index > 1

    async with host("idle", url) as without_option:
        assert without_option._core.log.option_notes().standing.options.names == {"rate"}

    await node.propose(b"order")
    await crash(node)
    with pytest.raises(ConfigError, match=REFUSED_REPLAY):
        await host("new", url).start()


@pytest.mark.parametrize(
    "words", [["move", "data/"], ["cluster", "seed", "data/"], ["cluster", "seed", "monday.tar"]]
)
def test_the_names_go_into_a_new_log_and_back(url, words):
    total_after(configure(rate=10), 2)
    cli("backup", "monday.tar", *CONFIGURED)
    configure("a", url=url, rate=10)
    cli(*words, *CONFIGURED)

    cli("move", url, "--target", "back/")

    assert_has_note("back")
    assert total_after(configure("back", rate=10)) == 20


def test_an_omission_keeps_the_note_for_backups_and_forget_options_drops_it(url):
    def back_up_and_restore():
        shutil.rmtree("restored", ignore_errors=True)
        configure("tool", url=url)
        cli("backup", "monday.tar", *CONFIGURED)
        cli("restore", "monday.tar", "--target", "restored/")

    total_after(configure("a", url=url, rate=10), 2)

    assert total_after(configure("a", url=url), 1) == 21
    back_up_and_restore()
    assert_has_note("restored")

    total_after(configure("a", url=url, forget=["rate"]))
    back_up_and_restore()
    assert total_after(configure("restored")) == 21
    assert not Path("restored/.options").read_bytes().count(b"rate")
