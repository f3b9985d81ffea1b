import time

import pytest

from dengine_sm._base.concurrency.overload import gate
from dengine_sm._connect.calls import call, command_queue


class Clock:
    """Stands for the module `time` where an overload is measured; no caller's timer sees it."""

    def __init__(self):
        self.now_s = time.monotonic()

    def monotonic(self):
        return self.now_s


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    for module in gate, call, command_queue:
        monkeypatch.setattr(module, "time", clock)
    return clock
