"""Every clause has a machine that breaks it, and its check says so."""

from __future__ import annotations

import re

import pytest
from conformance.plugins.broken import BROKEN, broken_subject
from conformance.plugins.custom import BANKS
from conformance.trials import ShortTrial

from dengine_sm.conformance._harness.findings import CLAUSES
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
