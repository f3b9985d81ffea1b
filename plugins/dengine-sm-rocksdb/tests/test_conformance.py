from __future__ import annotations

import pytest
from dengine_sm_rocksdb import RocksDBEngine

from dengine_sm import Survives
from dengine_sm.conformance import StateMachineTests
from dengine_sm.kv import KeyValueStateMachine


@pytest.mark.slow
class TestRocksDB(StateMachineTests):
    survives = Survives.POWER_LOSS

    @pytest.fixture
    def open_state_machine(self):
        return lambda directory: KeyValueStateMachine(directory, RocksDBEngine(directory))
