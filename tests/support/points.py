"""The plugin `points`, whose option changes its state but none of its answers."""

import asyncio
import json
import shutil
import sys
from pathlib import Path

import pytest

from dengine_sm import NodeBuilder, load_config
from support.toy_plugins import install
from support.wallets import crash

POINTS = """
import attrs
from dengine_sm import ApplyResult, Outcome, SimpleStateMachine
from support.wallets import Wallet

@attrs.frozen
class Options:
    rate: int = 1
    note: str | None = None

class Points(SimpleStateMachine):
    snapshot_format = "points/1"

    def __init__(self, directory, options=Options()):
        self._rate = getattr(options, "rate", 1)
        self.total = 0

    def apply(self, command):
        self.total += self._rate

    def query(self, query):
        return b"%d" % self.total

    def save(self, path):
        path.write_text(str(self.total))

    def load(self, path):
        self.total = int(path.read_text())

class PointsOnDisk(Wallet):
    snapshot_format = "points/1"
    survives = Survives.KILL

    def __init__(self, directory, options):
        super().__init__(directory)
        self._rate = options.rate

    async def apply_chunk(self, chunk):
        rows = self.state[2] + [self._rate for entry in chunk if entry.data]
        self.store([chunk[-1].term, chunk[-1].index, rows])
        return [ApplyResult(entry.index, Outcome.APPLIED) for entry in chunk]

    def handle_query(self, query):
        return b"%d" % sum(self.state[2])
"""


@pytest.fixture
def points(tmp_path, monkeypatch):
    """Installs the plugin into the working directory, which is `tmp_path`."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    install(
        tmp_path, "points", imports=POINTS, returned="Backend('points', Points, options=Options)"
    )
    yield
    sys.modules.pop("toy_points", None)


def edit_plugin(old, new):
    """Replace a text in the installed plugin."""
    module = Path("toy_points.py")
    module.write_text(module.read_text().replace(old, new))
    sys.modules.pop("toy_points", None)


def keep_state_on_disk():
    """Make the plugin a machine with the full protocol, whose state outlasts its process."""
    edit_plugin("Points, options=Options", "PointsOnDisk, options=Options, survives=Survives.KILL")


def configure(place="data", *lines, url="", forget=(), **options):
    """Write `node.toml` for a directory, which may be that of a host of `url`; return it loaded."""
    lines = [f'node.data_dir = "{place}"', 'state_machine.backend = "points"', *lines]
    if url:
        lines.append(f'log.url = "{url}"')
    if forget:
        lines.append(f"state_machine.forget_options = {json.dumps(forget)}")
    lines += [f"state_machine.options.{name} = {json.dumps(one)}" for name, one in options.items()]

    Path("node.toml").write_text("\n".join(lines))
    return load_config("node.toml")


def total_after(config, orders=0, *, is_killed=False):
    """Start a node, send it orders, and return its total."""

    async def main():
        node = NodeBuilder(config).build()
        await node.start()
        try:
            for _ in range(orders):
                await node.propose(b"order")
            return int(await node.query_bytes(b""))
        finally:
            await (crash(node) if is_killed else node.stop())

    return asyncio.run(main())


def empty_as_a_shell_does(directory):
    """Do what `rm -r DIRECTORY/*` does."""
    for path in Path(directory).glob("[!.]*"):
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()
