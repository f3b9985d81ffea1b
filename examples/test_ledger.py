from __future__ import annotations

from decimal import Decimal

import pytest
from hypothesis import strategies as st
from ledger import Ledger

from dengine_sm.conformance import MachineTests


@pytest.mark.slow
class TestLedger(MachineTests):
    machine = Ledger
    strategies = {Decimal: st.decimals(-1, 100, places=2)}  # noqa: RUF012 - never changed

    def invariant_money_is_neither_made_nor_lost(self, ledger: Ledger) -> None:
        assert sum(ledger.balances.values()) == 0

    def invariant_only_the_bank_has_debts(self, ledger: Ledger) -> None:
        assert {name for name, left in ledger.balances.items() if left < 0} <= {"bank"}
