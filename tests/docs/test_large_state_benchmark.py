"""The benchmark of a large state goes through all its steps, and notices a wrong value."""

import importlib
from pathlib import Path

import pytest


@pytest.fixture
def steps(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2])
    return importlib.import_module("benchmarks.large_state_steps")


@pytest.mark.slow
def test_a_small_state_lives_through_all_steps(steps, tmp_path, capsys):
    case = steps.Case(str(tmp_path), "sqlite", "kv", rows=100, value_bytes=1000)

    costs = importlib.import_module("benchmarks.large_state").run_case(case, [*steps.STEPS])

    assert 100_000 < costs["rebuild"].snapshot_bytes < costs["rebuild"].peak_bytes["disk"]
    printed = capsys.readouterr().out
    assert "[large_state] `sqlite`, 100 values of 1,000 bytes | Start after a kill: " in printed
    assert "[disk] `sqlite`, 100 values of 1,000 bytes, embedded log | One snapshot: " in printed


@pytest.mark.slow
@pytest.mark.parametrize("machine", ["kv", "table"])
async def test_lost_overwrites_are_noticed(steps, tmp_path, machine):
    case = steps.Case(str(tmp_path), "file", machine, rows=100, value_bytes=1000)
    await steps.load(case)
    await steps.snapshot(case)

    with pytest.raises(AssertionError):
        await steps.restart(case)  # the overwrites of the step `kill` are missing
