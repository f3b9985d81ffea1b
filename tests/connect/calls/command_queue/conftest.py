from contextlib import ExitStack
from types import SimpleNamespace

import pytest
from connect.calls.command_queue.scripted import Rig

from dengine_sm._connect.calls import call, command_queue, series


@pytest.fixture
def start(monkeypatch):
    """Return a function that starts a `Rig`."""
    clock = SimpleNamespace(now_s=1024.0, monotonic=lambda: clock.now_s)
    for module in call, command_queue, series:
        monkeypatch.setattr(module, "time", clock)

    def start_rig(node_is="worker", **traits):
        rig = Rig(clock, node_is, **traits)
        stack.callback(rig.finish)
        return rig

    with ExitStack() as stack:
        yield start_rig


@pytest.fixture
def rig(start):
    """A queue that sends one batch at a time to the primary worker, which is another process."""
    return start()
