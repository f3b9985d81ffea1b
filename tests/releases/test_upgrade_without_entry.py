"""0.15.0 has upgraded to code with `same_commands_as` without a version entry."""

import json
from pathlib import Path

import pytest
from conformance.plugins.stores import Unsynced
from releases.processes import RELEASE_0_15, unpacked
from support.wallets import node_of, rows, wallet

from dengine_sm.log.shared import SharedLog

UPGRADES_AND_DIES = """
import asyncio, json, os, sys
from pathlib import Path
sys.path.append(sys.argv[1])
from conformance.plugins.stores import Unsynced
from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm.config import NodeSection
from dengine_sm.log.shared import SharedLog
from support.wallets import core_of, rows, wallet

async def start(name, version, **members):
    machine = wallet(version, has_reproducible_snapshots=False, **members)
    config = NodeConfig(node=NodeSection(data_dir=Path(name)))
    log = SharedLog(Path(name, "log"), Unsynced(Path("log.db")))
    node = NodeBuilder(config).state_machine(machine).commit_log(log).build()
    await node.start()
    return node

async def main():
    old = await start("old", 1)
    new = await start("new", 2, same_commands_as=["wallet/1"])
    await old.propose(b"1")
    await new.propose(b"2")
    await old.stop()
    await new.propose(b"3")
    assert (await core_of(new).log.newest_published()).format == "wallet/1"
    await asyncio.sleep(2)  # the host repeats its duty record with its next heartbeat
    print(json.dumps(await rows(new)), flush=True)
    os._exit(0)

asyncio.run(main())
"""


@pytest.mark.slow
async def test_the_commands_after_an_old_hosts_snapshot_replay_as_they_ran(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tests = Path(__file__).parents[1]
    finished = unpacked(tmp_path, RELEASE_0_15).run("-c", UPGRADES_AND_DIES, tests)
    assert finished.returncode == 0, finished.stderr
    machine = wallet(2, has_reproducible_snapshots=False, same_commands_as=["wallet/1"])
    log = SharedLog(tmp_path / "fresh/log", Unsynced(Path("log.db")))

    async with node_of(machine, tmp_path / "fresh", log) as node:
        assert (await rows(node))[-1] == json.loads(finished.stdout)[-1] == [3, "wallet/2"]
