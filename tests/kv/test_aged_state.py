"""The machine's work does not grow with the rows that it has deleted, or with differing times."""

from __future__ import annotations

import pytest
from support.kv_machines import entries_of
from support.nodes import JournalEngine, JournalView

from dengine_sm.kv import GrantLease, KeepAlive, KeyValueStateMachine, Put, Range, encode_command
from dengine_sm.kv._execution import Execution
from dengine_sm.kv._state import DEADLINES


class Graveyard(JournalEngine):
    """Counts the deleted rows that scans pass, as an engine like RocksDB has to."""

    has_checksums = True
    passed = 0

    def open(self):
        super().open()
        self.deleted = set()

    def write(self, rows):
        super().write(rows)
        self.deleted |= {key for key, value in rows.items() if value is None}

    def view(self):
        return GraveyardView(self)


class GraveyardView(JournalView):
    def __init__(self, engine):
        super().__init__(engine)
        self._engine = engine

    def scan(self, start, stop):
        for key in sorted({*self._places, *self._engine.deleted}):
            if start <= key and (stop is None or key < stop):
                if key in self._places:
                    yield key, self.get(key)
                else:
                    self._engine.passed += 1


@pytest.fixture
def machine(tmp_path):
    machine = KeyValueStateMachine(tmp_path, Graveyard(tmp_path))
    machine.start()
    yield machine
    machine.stop()


def log_of(steps):
    return entries_of([(encode_command(command), step_ms) for command, step_ms in steps])


async def test_reads_pass_no_deadline_of_a_renewed_lease(machine):
    steps = [(GrantLease(50, 1), 0), (Put(b"a", b"1", lease=1), 0), *[(KeepAlive(1), 10)] * 40]
    for entry in log_of(steps):
        await machine.apply_chunk([entry])
    assert machine.storage_engine.passed <= 40
    machine.storage_engine.passed = 0

    assert machine.scan_prefix(b"a").entries == ((b"a", b"1"),)
    assert machine.get_many([b"a"]) == [b"1"]
    assert machine.range(Range(b"a")).count == 1

    assert machine.storage_engine.passed == 0


async def test_short_leases_do_not_pass_the_renewals_of_a_long_one_again(machine):
    renewals = [(GrantLease(10**6, 1), 0), *[(KeepAlive(1), 1)] * 300]
    expiring = [(Put(b"short", b"", 5), 0), (Put(b"other", b""), 10)] * 20

    for entry in log_of(renewals + expiring):
        await machine.apply_chunk([entry])

    assert machine.len() == 1
    assert machine.storage_engine.passed <= 300
    assert machine.next_deadline() == 10**6 + 300


async def test_expiry_scans_once_for_a_page_of_deadlines(machine, monkeypatch):
    puts = [(Put(b"%d" % number, b"", 1000), 1) for number in range(500)]
    log = log_of([*puts, *[(KeepAlive(1), 10)] * 100])
    await machine.apply_chunk(log[:500])
    scans, scan = [], DEADLINES.scan
    monkeypatch.setattr(DEADLINES, "scan", lambda *given: scans.append(given) or scan(*given))

    for entry in log[500:]:
        await machine.apply_chunk([entry])

    assert machine.len() == 0
    assert len(scans) == 2


async def test_puts_with_different_times_run_together_until_a_deadline(machine, monkeypatch):
    runs, put_many = [], Execution._put_many
    monkeypatch.setattr(
        Execution, "_put_many", lambda *all: runs.append(put_many(*all)) or runs[-1]
    )
    puts = [(Put(b"%d" % number, b""), 1) for number in range(100)]

    await machine.apply_chunk(log_of([(Put(b"short", b"", 31), 0), *puts, (Put(b"a", b""), -9)]))

    assert runs == [30, 71]
    assert machine.times() == (1100, 100)
    assert [one.revision for one in machine.events(0, b"short", b"")[1]] == [2, 33]
