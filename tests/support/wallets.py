"""The versions of a custom machine that sums amounts. From version 2 on, it rejects large ones."""

import json
import re

from dengine_sm import (
    ApplyResult,
    BaseStateMachine,
    LogId,
    NodeBuilder,
    NodeConfig,
    NotRunningError,
    Outcome,
    Survives,
)
from dengine_sm.config import NodeSection
from dengine_sm.node._internal import build_as, core_of
from dengine_sm.node._role import DEFAULT_ROLE
from dengine_sm.snapshots import checksum_of


class Wallet(BaseStateMachine):
    """Its state is the last log id, and `[amount, Entry.format]` of each accepted command."""

    has_reproducible_snapshots = True
    state = None

    def start(self):
        path = self.directory / "state"
        self.state = json.loads(path.read_text()) if path.exists() else [0, 0, []]

    def stop(self):
        self.state = None

    def store(self, state):
        if self.survives is not Survives.NOTHING:
            (self.directory / "state").write_text(json.dumps(state))
        self.state = state

    def last_applied(self):
        if self.state is None:
            raise NotRunningError("the wallet is stopped")
        return LogId(*self.state[:2])

    def accepts(self, entry):
        return int(entry.data) < 1000 or self.snapshot_format in ("", "wallet/1")

    async def apply_chunk(self, chunk):
        accepted = [one for one in chunk if one.data and self.accepts(one)]
        rows = self.state[2] + [[int(one.data), one.format] for one in accepted]
        self.store([chunk[-1].term, chunk[-1].index, rows])
        outcomes = {True: Outcome.APPLIED, False: Outcome.REJECTED}
        return [ApplyResult(one.index, outcomes[not one.data or one in accepted]) for one in chunk]

    def get(self, key):
        return json.dumps(self.state[2]).encode()

    def len(self):
        return len(self.state[2])

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        (new_snapshot_dir / "state").write_text(json.dumps(self.state))
        return checksum_of(new_snapshot_dir)

    async def apply_snapshot_from_file(self, metadata, snapshot_path):
        self.store(self.load(snapshot_path / "state"))

    def load(self, path):
        return json.loads(path.read_text())


def wallet(version, survives=Survives.NOTHING, **members):
    """Return a version of the machine; by default it reads all earlier ones."""
    earlier = [f"wallet/{one}" for one in range(1, version)]
    declared = {"snapshot_format": f"wallet/{version}", "readable_formats": earlier}
    return type("Wallet", (Wallet,), {**declared, "survives": survives, **members})


def node_of(machine, path, log="embedded", role=DEFAULT_ROLE, accept=0, **sections):
    config = NodeConfig(node=NodeSection(data_dir=path, accept_replay_until=accept), **sections)
    return build_as(role, NodeBuilder(config).state_machine(machine).commit_log(log))


def accepted_index(error):
    """Return the value of `accept_replay_until` that a refusal prints."""
    return int(re.search(r"accept_replay_until = (\d+)", str(error))[1])


async def rows(node):
    return json.loads(await node.read(b"rows"))


async def total(node):
    return sum(amount for amount, _ in await rows(node))


async def crash(node):
    """Stop a node without what a clean stop leaves."""
    core_of(node)._fail(RuntimeError("killed"))
    await node.stop()
