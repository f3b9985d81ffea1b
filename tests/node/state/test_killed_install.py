"""A kill during or after the installation of a snapshot exposes no part of a state."""

import asyncio
import logging
import os
import signal
import sys
from itertools import count, product
from pathlib import Path

import pytest
from support.nodes import ENGINES, node_on, put
from support.variants import usually

from dengine_sm.log._embedded import FileLog
from dengine_sm.storage import _machine, _rows, _snapshot_file

KEYS = [b"%d" % number for number in range(40)]
MOMENTS = "half", "written", "started"
USUAL = *product(ENGINES, ["half"]), ("rocksdb", "started")


async def start_and_die(directory, backend, moment):
    """Start a node that has to install a snapshot, and kill this process at one of `MOMENTS`."""

    def reach(point):
        if point == moment:
            os.kill(os.getpid(), signal.SIGKILL)

    def install_rows(path, write, *others):
        def write_and_count(rows):
            write(rows)
            if next(blocks) == 3:
                # A large state overflows the engine's buffer, which makes its first rows durable.
                machines[-1].flush()
                reach("half")

        blocks = count(1)
        _snapshot_file.install_rows(path, write_and_count, *others)
        reach("written")

    def note_and_install(machine, *arguments):
        machines.append(machine)
        install(machine, *arguments)

    machines, install = [], _machine.MachineOnEngine._install
    _machine.install_rows, _machine.MachineOnEngine._install = install_rows, note_and_install
    await node_on(Path(directory), backend).start()
    assert machines
    reach("started")


@pytest.mark.slow
@pytest.mark.parametrize("case", usually(product(ENGINES, MOMENTS), *USUAL), ids="-".join)
async def test_a_killed_install_leaves_a_whole_state(tmp_path, case, monkeypatch, caplog):
    backend, moment = case
    monkeypatch.setattr(_rows, "_BLOCK_ROWS", 8)
    async with node_on(tmp_path, "journal") as node:
        await put(node, 0, len(KEYS))
        await node.take_snapshot()
        expected = await node.read_many(KEYS)

    variables = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    words = sys.executable, __file__, tmp_path, backend, moment
    victim = await asyncio.create_subprocess_exec(*words, env=variables)
    assert await victim.wait() == -signal.SIGKILL

    # A replay from entry 1 would mean that the node has taken a part of a state for an empty one.
    def note_and_follow(log, first_index):
        starts.append(first_index)
        return follow(log, first_index)

    starts, follow = [], FileLog.follow
    monkeypatch.setattr(FileLog, "follow", note_and_follow)
    caplog.set_level(logging.INFO, "dengine_sm")
    async with node_on(tmp_path, backend) as node:
        assert expected == await node.read_many(KEYS)
    assert min(starts) > len(KEYS)
    assert ("rebuilding" in caplog.text) == (moment != "started" or backend == "file")


if __name__ == "__main__":
    asyncio.run(start_and_die(*sys.argv[1:]))
