"""`backup`, `restore` and `verify --replay` work before, across and after a switch."""

import asyncio
import re
import shutil
from itertools import count

import pytest
from support.cli import cli_async, cli_json
from support.departures import prompt_departures  # noqa: F401 - a fixture
from support.tills import Till
from support.urls import url as url
from support.wallets import crash

from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm.config import BackupSection, HistorySection, LogSection, NodeSection

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("prompt_departures")]
HISTORY = HistorySection(max_age_s=10**6)


class Second(Till):
    snapshot_format = "till/2"
    readable_formats = same_commands_as = ("till/1",)

    @property
    def fee(self):
        return 1 if self.entry.format == "till/1" else 10


NEW_CODE = "--machine", f"{__name__}:Second"


def node_of(machine, path, **sections):
    config = NodeConfig(node=NodeSection(data_dir=path), history=HISTORY, **sections)
    return NodeBuilder(config).state_machine(machine).build()


@pytest.fixture
def restored(tmp_path):
    """Restore a source, and return the total that the code finds, and that after a deposit."""
    numbers = count()

    async def restored(machine, source, *options):
        copy = tmp_path / f"copy-{next(numbers)}"
        await cli_async("restore", source, "--target", copy, *options)
        async with node_of(machine, copy) as node:
            return int(await node.query_bytes(b"")), int((await node.propose(b"100")).value)

    return restored


@pytest.fixture
def backup(tmp_path):
    async def backup(target):
        await cli_async("backup", tmp_path / "file", "--overwrite", "--target", target, *NEW_CODE)
        return tmp_path / "file"

    return backup


async def compared(where):
    words = "verify", "--replay", "--target", where, *NEW_CODE
    (found,) = await asyncio.to_thread(cli_json, *words, code=None)
    assert (found["difference"], found["left_out_until"]) == (None, None)
    return found["compared"]


async def until_compared(where, commands):
    """Wait until the answers are recorded, which takes a shared log and a backup a moment."""
    async with asyncio.timeout(60):
        while await compared(where) != commands:
            await asyncio.sleep(0.2)


async def test_on_a_shared_log(url, tmp_path, restored, backup):
    log = LogSection(url=url)
    async with (
        node_of(Till, tmp_path / "old", log=log) as old,
        node_of(Second, tmp_path / "new", log=log) as new,
    ):
        await new.propose(b"100")
        assert await restored(Till, await backup(url)) == (99, 198)

        before = (await new.propose(b"100")).index
        await until_compared(url, 2)
        await crash(old)
        assert await restored(Second, await backup(url)) == (198, 288)
        assert await restored(Till, url) == (198, 297)

        await new.switch_version()
        across = (await new.propose(b"100")).index
        await until_compared(url, 3)
        assert await restored(Second, url) == (288, 378)

        await new.propose(b"100")
        assert await restored(Second, await backup(url)) == (378, 468)
        await until_compared(url, 4)
        assert await restored(Till, url, "--until", before) == (198, 297)
        assert await restored(Second, url, "--until", before) == (198, 288)
        assert await restored(Second, url, "--until", before + 1) == (198, 288)
        assert await restored(Second, url, "--until", across) == (288, 378)


@pytest.mark.parametrize(
    ("auto_restore", "is_killed"),
    [
        pytest.param(False, False, marks=pytest.mark.exhaustive),
        (False, True),
        (True, False),
        (True, True),
    ],
)
async def test_on_a_directory_with_a_continuous_backup(
    tmp_path, restored, backup, auto_restore, is_killed
):
    data = tmp_path / "data"
    (continuous := tmp_path / "continuous").mkdir()
    section = BackupSection(str(continuous), auto_restore=auto_restore)
    async with node_of(Till, data, backup=section) as old:
        await old.propose(b"100")
        before = (await old.propose(b"100")).index
        await until_compared(continuous, 2)
        assert await restored(Second, await backup(data)) == (198, 288)
        if is_killed:
            await crash(old)

    for source in data, continuous:
        assert await restored(Second, await backup(source)) == (198, 288)
        assert await restored(Till, source) == (198, 297)
    if auto_restore:
        shutil.rmtree(data)

    async with node_of(Second, data, backup=section) as new:
        after = (await new.propose(b"100")).index
        await until_compared(continuous, 3)
        await crash(new)

    for source in [continuous] if auto_restore else [continuous, data]:
        assert await restored(Second, await backup(source)) == (288, 378)
        assert await restored(Till, source, "--until", before) == (198, 297)
        assert await restored(Second, source, "--until", before + 1) == (198, 288)
        assert await restored(Second, source, "--until", after) == (288, 378)

    if auto_restore:
        async with node_of(Second, tmp_path / "next", backup=section) as new:
            assert (await new.propose(b"100")).value == b"378"


async def test_tools_with_new_code_leave_a_directory_to_the_old_code(tmp_path, url):
    data = tmp_path / "data"
    async with node_of(Till, data) as old:
        await old.propose(b"100")
        await crash(old)

    for tool in "snapshot", "defrag", ("purge", "--yes"):
        words = [tool] if isinstance(tool, str) else tool
        refused = await cli_async(*words, "--target", data, *NEW_CODE, code=None)
        assert refused.exit_code and "code of 'till/1'" in refused.stderr
    async with node_of(Till, data) as old:
        assert (await old.propose(b"100")).value == b"198"

    await cli_async("move", data, "--target", url, *NEW_CODE)

    async with node_of(Second, tmp_path / "new", log=LogSection(url=url)) as new:
        assert (await new.propose(b"100")).value == b"288"


@pytest.mark.parametrize("place", ["directory", "url"])
async def test_a_purge_follows_the_switch_that_its_refusal_names(place, tmp_path, url):
    data = tmp_path / "data"
    target, sections = (url, {"log": LogSection(url=url)}) if place == "url" else (data, {})
    async with node_of(Till, data, **sections) as old:
        await old.propose(b"100")
    options = "--target", target, *NEW_CODE

    refused = await cli_async("purge", "--yes", *options, code=None)
    await cli_async(*re.search("'dengine-sm (switch .*?)'", refused.stderr)[1].split(), *options)
    await cli_async("purge", "--yes", *options)

    async with node_of(Second, data, **sections) as new:
        assert (await new.propose(b"100")).value == b"189"
