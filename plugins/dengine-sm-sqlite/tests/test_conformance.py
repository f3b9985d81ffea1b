from __future__ import annotations

import pytest
from dengine_sm_sqlite import SQLiteEngine

from dengine_sm import Survives
from dengine_sm.conformance import StateMachineTests
from dengine_sm.kv import KeyValueStateMachine


@pytest.mark.slow
class TestSQLite(StateMachineTests):
    survives = Survives.KILL

    @pytest.fixture
    def open_state_machine(self):
        return lambda directory: KeyValueStateMachine(directory, SQLiteEngine(directory))
