from __future__ import annotations

import subprocess
import sys
import time
from collections import defaultdict
from multiprocessing import Pipe

import pytest
from conformance.plugins.machines import journal_machine

from dengine_sm import Survives
from dengine_sm.conformance._faults.power_loss import _syncs, _trace
from dengine_sm.conformance._harness.fork_server import Process
from dengine_sm.conformance._suite import StateMachineTests


@pytest.mark.slow
class TestJournal(StateMachineTests):
    survives = Survives.POWER_LOSS
    repeats = "^(?!test_crash_3|test_snap_4)"  # the plugins' engines pass the other checks

    @pytest.fixture
    def open_state_machine(self):
        return journal_machine


SYNCS_IN_THREADS = """
import ctypes, os, signal, threading

def sync(name):
    with open(name, "wb", buffering=0) as file:
        for _ in range(200):
            file.write(b"x")
            os.fsync(file.fileno())

ctypes.CDLL(None).prctl(0x59616D61, ctypes.c_ulong(-1))  # allows strace
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
print(flush=True)
signal.sigwait([signal.SIGUSR1])
for name in "abcd":
    threading.Thread(target=sync, args=[name]).start()
"""


@pytest.mark.slow
def test_power_fails_at_each_sync_of_concurrent_threads(tmp_path):
    """RocksDB syncs like this while it compacts."""
    command = [sys.executable, "-c", SYNCS_IN_THREADS]
    sizes = defaultdict(list)

    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE) as process:
        try:
            process.stdout.readline()
            with _trace(process.pid) as log:
                for path in _syncs(log, process.pid):
                    time.sleep(0.001)  # the kit copies files here; no thread may go on meanwhile
                    sizes[path.name].append(path.stat().st_size)
        finally:
            process.kill()

    assert sizes == {name: list(range(1, 201)) for name in "abcd"}


def test_reading_the_last_message_does_not_wait_for_a_stopped_process():
    """strace stops a process whose background thread syncs just before the exit."""
    ours, theirs = Pipe()
    with ours, theirs:
        for message in 0, ("yielded", "flush"), ("returned", None):
            theirs.send(message)

        assert Process(ours, 60).available() == ["flush"]
