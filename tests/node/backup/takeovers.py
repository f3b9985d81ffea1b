"""Machines and nodes that take over the backup in the folder `backup` with `auto_restore`."""

import asyncio
from pathlib import Path

import attrs
from support import counter

from dengine_sm import Machine, NodeBuilder, NodeConfig, Table, command, query
from dengine_sm.config import BackupSection, NodeSection
from dengine_sm.node._backup import layout
from dengine_sm.node._backup.directory import DirectoryTarget
from dengine_sm.node._backup.takeover import Takeover


class Shop(Machine):
    orders: Table[int, str]

    @command
    def place(self, item: str) -> int:
        return self.orders.add(item)

    @query
    def count(self) -> int:
        return len(self.orders)


def config_of(data, target="backup", **node):
    section = BackupSection(target, auto_restore=True)
    return NodeConfig(NodeSection(data_dir=Path(data), **node), backup=section)


def node_on(data, machine=counter.InMemory, **changes):
    return NodeBuilder(attrs.evolve(config_of(data), **changes)).state_machine(machine).build()


def plain_node_on(data):
    return node_on(data, backup=BackupSection("backup"))


def file_for(data):
    text = f'node.data_dir = "{data}"\nserver.enabled = false\n'
    (path := Path(f"{data}.toml")).write_text(
        f'{text}[backup]\ntarget = "backup"\nauto_restore = true\n'
    )
    return path


async def count_up(node):
    return int((await node.propose(b"one more")).value)


async def life(node, commands=1):
    """Run a node, and return the number of commands that its state has seen."""
    async with node:
        return [await count_up(node) for _ in range(commands)][-1]


def branches():
    return [*layout.list_branches(DirectoryTarget(Path("backup")))]


def before_branch(monkeypatch, number, work):
    """Await something on this loop, right before a takeover first creates a certain record."""
    loop, original, left = asyncio.get_running_loop(), Takeover._open_branch, [work]

    def open_branch(self, *arguments):
        if arguments[0] == number and left:
            asyncio.run_coroutine_threadsafe(left.pop()(), loop).result()
        original(self, *arguments)

    monkeypatch.setattr(Takeover, "_open_branch", open_branch)
