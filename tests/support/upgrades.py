"""Hosts of `wallets.py` on a shared log in virtual time, for the tests of upgrades."""

import asyncio
import itertools
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager

from dengine_sm import DEngineError, Survives
from dengine_sm.config import NodeConfig, NodeSection
from dengine_sm.log.shared import SharedLog
from dengine_sm.node import NodeBuilder
from dengine_sm.node._internal import build_as, core_of
from dengine_sm.node._role import DEFAULT_ROLE, Purpose, Role
from support.virtual_time import VirtualStore
from support.wallets import Wallet, crash, wallet

CLIENT = Role(purpose=Purpose.TEMPORARY)
_drawn_ids = itertools.count()


@asynccontextmanager
async def named_hosts(root):
    """Yield a function that starts a node with a name, in the directory of that name."""

    async def start(name, machine, role=DEFAULT_ROLE, accept=0):
        log = SharedLog(root / name / "log", VirtualStore(root / "log"))
        section = NodeSection(name=name, data_dir=root / name, accept_replay_until=accept)
        builder = NodeBuilder(NodeConfig(node=section)).state_machine(machine).commit_log(log)
        node = build_as(role, builder)
        stack.push_async_callback(crash, node)
        await node.start()
        return node

    async with AsyncExitStack() as stack:
        yield start


def careless(survives=Survives.NOTHING, **members):
    """Return a version 2 that negates each amount, also under version 1. No answer shows that."""

    async def apply_chunk(self, chunk):
        count = len(self.state[2])
        results = await Wallet.apply_chunk(self, chunk)
        *last_id, stored = self.state
        negated = [[-amount, version] for amount, version in stored[count:]]
        self.store([*last_id, stored[:count] + negated])
        return results

    return wallet(2, survives, same_commands_as=["wallet/1"], apply_chunk=apply_chunk, **members)


def drawing(survives=Survives.NOTHING, **members):
    """Return a version 2 without the old rules, which draws an id for each row that it converts."""

    async def install(self, metadata, path):
        *last_id, stored = Wallet.load(self, path / "state")
        if metadata.format == "wallet/1":
            stored = [[amount, next(_drawn_ids)] for amount, _ in stored]
        self.store([*last_id, stored])

    return wallet(2, survives, apply_snapshot_from_file=install, **members)


def slow(method, seconds):
    """Return a method of the wallet that takes longer, except on the loader's empty state."""

    async def run(self, *arguments):
        result = await getattr(Wallet, method)(self, *arguments)
        if self.len():
            await asyncio.sleep(seconds)
        return result

    return run


@asynccontextmanager
async def load_on(hosts):
    """Send a command to each host ten times a second, and yield the count of each outcome."""
    outcomes = Counter()
    has_ended = False

    async def send(name):
        while not has_ended:
            try:
                await hosts[name].propose(b"1")
                outcomes["ok"] += 1
            except DEngineError as exc:
                outcomes[type(exc).__name__] += 1
            await asyncio.sleep(0.1)

    senders = [asyncio.create_task(send(name)) for name in hosts]
    try:
        yield outcomes
    finally:
        has_ended = True
        await asyncio.gather(*senders)


async def versions_at(node):
    """Return `shared_log.versions` of a node's status, once it has caught up."""
    await node.wait_ready()
    return (await node.describe_log())["versions"]


async def published_format(node):
    newest = await core_of(node).log.newest_published()
    return newest and newest.format
