"""A key-value state that has lost a row gives no snapshot, whatever the kind of that row."""

from contextlib import closing

import pytest
from support.kv_machines import entries_of, machine_on, snapshot_of

from dengine_sm.errors import CorruptionError
from dengine_sm.kv import GrantLease, Put, encode_command
from dengine_sm.kv._state import ATTACHED, DUE, HISTORY, LEASE

COMMANDS = [GrantLease(60_000, 7), Put(b"leased", b"", lease=7), Put(b"plain", b"")]


@pytest.mark.parametrize(
    ("prefix", "text"),
    [
        (b"plain", "2 keys, a scan finds 1"),
        (LEASE, "1 leases, a scan finds 0"),
        (DUE, "1 deadlines, a scan finds 0"),
        (ATTACHED, "1 keys attached to leases, a scan finds 0"),
        (HISTORY, "2 revisions, a scan finds 0"),
    ],
)
async def test_a_snapshot_names_the_kind_of_row_that_is_missing(tmp_path, prefix, text):
    machine = machine_on("memory", tmp_path / "state")
    engine = machine.storage_engine
    try:
        await machine.apply_chunk(
            entries_of([(encode_command(command), 0) for command in COMMANDS])
        )
        await snapshot_of(machine, tmp_path / "sound")
        with closing(engine.view()) as view:
            lost_keys = [key for key, _ in view.scan(b"", None) if key.startswith(prefix)]
        engine.write(dict.fromkeys(lost_keys))

        with pytest.raises(CorruptionError, match=f"the state should have {text}"):
            await snapshot_of(machine, tmp_path / "damaged")
    finally:
        machine.stop()
