"""Each kind of call stays within a tenth of its budget of function calls and logged bytes."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.kernel

ROOT = Path(__file__).parents[1]
BUDGET = json.loads((ROOT / "benchmarks/budget.json").read_text())
REWRITE = "`python -m benchmarks.budget --write`"


def deviations(costs, unit):
    found = []
    for kind, budgeted in BUDGET["costs"].items():
        counted, allowed = costs[kind][unit], budgeted[unit]
        if counted != allowed and abs(counted - allowed) * 10 >= allowed:
            advice = "make it cheaper, or raise" if counted > allowed else "lower"
            found.append(f"{kind}: {counted} {unit}, not {allowed}; {advice} the budget")
    return found


@pytest.mark.slow
def test_costs_are_within_a_tenth_of_the_budget():
    # A process of its own has no threads, tracers or warm caches from other tests.
    command = [sys.executable, "-m", "benchmarks.budget"]
    counted = json.loads(subprocess.check_output(command, cwd=ROOT))
    assert counted["costs"].keys() == BUDGET["costs"].keys()
    is_comparable = counted["environment"] == BUDGET["environment"]

    found = deviations(counted["costs"], "bytes")
    if is_comparable:
        found += deviations(counted["costs"], "calls")

    assert not found, "\n".join([*found, f"{REWRITE} rewrites the budget."])
    if not is_comparable:
        pytest.skip(f"the bytes match; the calls are budgeted only for {BUDGET['environment']}")


@pytest.mark.parametrize("package", ["pydantic", "uvloop"])
def test_the_budget_is_for_the_locked_version(package):
    """Otherwise an upgrade of the lock would turn the check of the calls into a skip."""
    lock = (ROOT / "requirements/dev.txt").read_text()

    locked = re.findall(rf"^{package}==(\S+)", lock, re.M)

    assert BUDGET["environment"][package] in locked, f"run {REWRITE}"
