"""The simulated store keeps the contract, or else its findings would show nothing."""

from collections import defaultdict

import pytest
from simulation.store import Servers, Store

from dengine_sm.conformance import LogStoreTests

pytestmark = pytest.mark.slow


class TestSimulatedStore(LogStoreTests):
    can_fork = False
    repeats = "size|nodes"  # NATS has these checks, and every simulation runs nodes on this store

    @pytest.fixture
    def create_store(self):
        logs = defaultdict(Servers)
        return lambda name: Store(logs[name])
