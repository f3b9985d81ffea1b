"""Commands that 0.14.0 has stored have no names of options, so a note stands in for them."""

import secrets

import pytest
from releases.processes import RELEASE_0_14, unpacked
from support.points import configure, edit_plugin, points, total_after
from support.postgres import postgres_dsn

from dengine_sm import ConfigError

__all__ = ["points", "postgres_dsn"]
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("points")]

ORDER_AND_DIE = """
import asyncio, os, sys
sys.path.append(".")
from dengine_sm import NodeBuilder, load_config

async def main():
    async with NodeBuilder(load_config("node.toml")).build() as node:
        await node.propose(b"order")
        print(int(await node.query_bytes(b"")), flush=True)
        os._exit(0)

asyncio.run(main())
"""
REFUSED_REPLAY = "replay that ran with the option rate"


@pytest.fixture
def old(tmp_path, points):
    edit_plugin("from support.wallets import Wallet", "Wallet = object")
    return unpacked(tmp_path, RELEASE_0_14)


@pytest.fixture
def url(postgres_dsn):
    return f"{postgres_dsn}?schema=points_{secrets.token_hex(4)}"


def total_after_an_order(release):
    ended = release.run("-c", ORDER_AND_DIE)
    assert ended.returncode == 0, ended.stderr
    assert "not from dengine-sm" not in ended.stderr
    return int(ended.stdout)


def test_its_commands_in_a_log_with_names_count_by_the_standing_note(old, url):
    assert total_after(configure("new", url=url, rate=10), 1) == 10  # the stop leaves a snapshot
    configure("old", url=url, rate=10)
    assert total_after_an_order(old) == 20

    with pytest.raises(ConfigError, match=REFUSED_REPLAY):
        total_after(configure("without-cache", url=url))


def test_its_commands_in_a_log_without_names_count_by_the_note_of_its_directory(old, url):
    configure("host", url=url, rate=10)
    assert total_after_an_order(old) == 10

    with pytest.raises(ConfigError, match=REFUSED_REPLAY):
        total_after(configure("host", url=url))
