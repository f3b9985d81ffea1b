"""Key-value machines that tests call directly, without a node."""

from __future__ import annotations

from pathlib import Path

from dengine_sm.contract import Entry, SnapshotMetadata
from dengine_sm.kv import KeyValueStateMachine
from support.nodes import source_of


def machine_on(backend: str, directory: Path) -> KeyValueStateMachine:
    directory.mkdir()
    machine = source_of(backend).create(directory)
    assert isinstance(machine, KeyValueStateMachine)
    machine.start()
    return machine


async def snapshot_of(machine: KeyValueStateMachine, directory: Path) -> SnapshotMetadata:
    directory.mkdir()
    checksum = await machine.generate_snapshot_data(directory, machine.last_applied())
    return SnapshotMetadata(machine.last_applied(), checksum)


def entries_of(log: list[tuple[bytes, int]]) -> list[Entry]:
    now, entries = 0, []
    for index, (data, step_ms) in enumerate(log, 1):
        now += step_ms
        entries.append(Entry(index, 1 + index // 9, 1000 + now, now, data))
    return entries
