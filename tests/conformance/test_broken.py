"""Every clause has a machine that breaks it, and its check says so."""

from __future__ import annotations

import re

import pytest
from conformance.plugins.broken import BROKEN, broken_subject
from conformance.plugins.custom import BANKS
from conformance.trials import ShortTrial

from dengine_sm import StateMachine
from dengine_sm.conformance._harness.findings import CLAUSES
from dengine_sm.conformance._stages import NEEDS
from dengine_sm.conformance._suite import CHECKS


@pytest.mark.slow
@pytest.mark.parametrize("name", BROKEN)
def test_fails(name, tmp_path, fork_server):
    trial = ShortTrial(broken_subject(name), tmp_path, fork_server)
    clause = BROKEN[name].clause

    with pytest.raises(pytest.fail.Exception, match=rf"^{re.escape(clause)} is broken"):
        CHECKS[clause](None, trial)


def test_every_clause_has_a_check_and_a_broken_machine():
    assert set(CLAUSES) == set(CHECKS)
    assert set(CLAUSES) == {one.clause for one in [*BROKEN.values(), *BANKS.values()]} - {""}


def test_no_promise_for_a_class_with_four_methods_names_a_method_of_its_adapter():
    """A failure quotes its clause. Such a class keeps no state, so `NEEDS` does not apply to it."""
    of_the_adapter = {*vars(StateMachine), "last_included"} - {"start", "stop"}
    promises = " ".join(text for clause, text in CLAUSES.items() if clause not in NEEDS)

    assert of_the_adapter & {*re.findall(r"`(\w+)", promises)} == set()
