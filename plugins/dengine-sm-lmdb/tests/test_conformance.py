from __future__ import annotations

import pytest
from dengine_sm_lmdb import LMDBEngine

from dengine_sm import Survives
from dengine_sm.conformance import StateMachineTests
from dengine_sm.kv import KeyValueStateMachine


@pytest.mark.slow
class TestLMDB(StateMachineTests):
    survives = Survives.KILL

    @pytest.fixture
    def open_state_machine(self):
        return lambda directory: KeyValueStateMachine(directory, LMDBEngine(directory))
