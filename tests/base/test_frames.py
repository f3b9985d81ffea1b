"""Both watchdogs read the stacks of running threads."""

from __future__ import annotations

import gc
import subprocess
import sys

import pytest

from dengine_sm._base.concurrency.frames import current_frames

SAMPLING = """
import gc, sys, threading, time
from dengine_sm.application._runtime.watchdog import _stack_of
from dengine_sm.conformance._harness.watchdog import Watchdog

class ReleasesTheGil:
    def __del__(self):
        time.sleep(0.0002)

def watch():
    for number in range(300):
        gc.collect(0)
        gc.set_threshold(5 + number %% 40)
        garbage = [ReleasesTheGil()]
        garbage.append(garbage)
        del garbage
        %s
        time.sleep(0.0001)
    print("survived")

def deep(n):
    return deep(n - 1) if n else sum(range(50))

def other(n, a=1, b=2, c=3):
    return other(n - 1) if n else 0

gc.freeze()
sys.setswitchinterval(0.0002)
thread = threading.Thread(target=watch)
thread.start()
while thread.is_alive():
    deep(100), other(70)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "call", ["Watchdog().sample()", "_stack_of(threading.main_thread().ident)"]
)
def test_a_finalizer_during_a_sample_does_not_crash_python(call):
    command = [sys.executable, "-c", SAMPLING % call]

    finished = subprocess.run(command, capture_output=True, text=True, timeout=120)

    assert (finished.returncode, finished.stdout) == (0, "survived\n"), finished.stderr


@pytest.mark.parametrize("is_enabled", [False, True])
def test_the_collector_is_left_as_it_was(is_enabled, request):
    request.addfinalizer(gc.enable if gc.isenabled() else gc.disable)
    (gc.enable if is_enabled else gc.disable)()

    with current_frames():
        assert not gc.isenabled()

    assert gc.isenabled() == is_enabled
