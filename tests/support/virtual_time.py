"""Runs an ordinary async test in the simulation's world; see the fixture `virtual_time`."""

import asyncio
import time
from collections import defaultdict
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
from simulation.store import Servers, Store

_LIMIT_S = 300
"""As pytest's limit in real time, so that a test cannot pass by sitting out a long timeout."""


class VirtualStore(Store):
    """A store for tests in virtual time. Those with the same path share a log."""

    logs = None

    def __init__(self, path):
        assert self.logs is not None, "this store needs the fixture `virtual_time`"
        super().__init__(self.logs[path], distance_s=0.001)


@contextmanager
def simulated():
    from simulation import world  # which skips the test on a Python without greenlet

    def new_event_loop(real=asyncio.new_event_loop):
        return world.Loop() if world.current() else real()

    def limit():
        world.sleep(_LIMIT_S)
        pytest.fail(f"the test still runs after {_LIMIT_S} s of virtual time")

    with world.World(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio.events, "new_event_loop", new_event_loop)
        patch.setattr(
            "support.polling.time", SimpleNamespace(monotonic=world.now, sleep=world.sleep)
        )
        patch.setattr(
            VirtualStore, "logs", defaultdict(lambda: Servers(world.wall_s, world.dice()))
        )
        world.current().process.skew_s = time.time() - world.EPOCH_S  # files have real times
        world.Thread(limit).start()
        yield world
