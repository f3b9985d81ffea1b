from __future__ import annotations

import pytest
from dengine_sm_lmdb import LMDBEngine

from dengine_sm import Survives
from dengine_sm.conformance import StateMachineTests
from dengine_sm.kv import KeyValueStateMachine


@pytest.mark.slow
class TestLMDB(StateMachineTests):
    survives = Survives.KILL
    # These check the key-value machine above the engine, as SQLite's run does.
    repeats = "apply_[15]|det_[23]|snap_5|read_5"

    @pytest.fixture
    def open_state_machine(self):
        return lambda directory: KeyValueStateMachine(directory, LMDBEngine(directory))
