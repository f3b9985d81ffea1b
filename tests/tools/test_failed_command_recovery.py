"""The manual's ways out of a committed command for which a custom machine raises."""

import asyncio
import uuid

import pytest
from support.cli import cli
from support.counter import InMemory
from support.postgres import postgres_dsn  # noqa: F401 - a fixture

from dengine_sm import DEngineError, NodeBuilder, NodeConfig
from dengine_sm.config import LogSection, NodeSection
from dengine_sm.kv import Put, encode_command

pytestmark = pytest.mark.slow


class Buggy(InMemory):
    async def apply_chunk(self, chunk):
        if any(entry.data == b"poison" for entry in chunk):
            raise KeyError("bug")
        return await super().apply_chunk(chunk)


def run(machine, directory, url="", commands=()):
    """Take a snapshot after the first command, send the others at once, and read the last."""

    async def main():
        config = NodeConfig(NodeSection(data_dir=directory), log=LogSection(url=url))
        async with NodeBuilder(config).state_machine(machine).build() as node:
            if commands:
                await node.propose(commands[0])
                await node.take_snapshot()
                await node.propose_many(commands[1:])
            return await node.read(b"last")

    return asyncio.run(main())


@pytest.fixture
def url(postgres_dsn):  # noqa: F811 - the fixture
    return f"{postgres_dsn}?schema=log_{uuid.uuid4().hex}"


@pytest.mark.parametrize("is_cluster", [False, True])
def test_fixed_code_loses_nothing_and_a_restore_only_what_follows(tmp_path, request, is_cluster):
    url = request.getfixturevalue("url") if is_cluster else ""
    data, before, new_url = tmp_path / "data", tmp_path / "before", url and f"{url}_new"
    with pytest.raises(DEngineError):
        run(Buggy, data, url, [b"first", b"earlier", b"poison", b"later"])
    history = cli("history", "--target", url or data).stdout.splitlines()
    [at] = [int(line.split()[0]) for line in history if "poison" in line]

    assert "poison" in cli("history", "--target", url or data, "--since", at, "--until", at).stdout
    cli("restore", url or data, "--until", at - 1, "--target", before)
    if is_cluster:
        cli("cluster", "seed", before, "--machine", f"{__name__}:Buggy", "--target", new_url)

    assert run(Buggy, tmp_path / "new" if is_cluster else before, new_url) == b"earlier"
    assert run(InMemory, data, url) == b"later"


def test_a_seed_replays_the_log_of_restored_keys(tmp_path, url):
    run("file", tmp_path / "data", url, [encode_command(Put(b"last", one)) for one in (b"1", b"2")])

    cli("restore", url, "--target", tmp_path / "before")
    cli("cluster", "seed", tmp_path / "before", "--target", f"{url}_new")

    assert run("file", tmp_path / "new", f"{url}_new") == b"2"


@pytest.mark.parametrize("command", ["move", "cluster seed"])
def test_data_whose_term_is_a_moment_ahead_fills_a_new_log(tmp_path, url, command):
    run("file", tmp_path / "data", url, [encode_command(Put(b"last", b"1"))])
    cli("restore", url, "--target", tmp_path / "0")
    for number in (1, 2):  # each restore begins another term
        cli("restore", tmp_path / str(number - 1), "--target", tmp_path / str(number))

    cli(*command.split(), tmp_path / "2", "--target", f"{url}_new")

    assert run("file", tmp_path / "new", f"{url}_new") == b"1"
