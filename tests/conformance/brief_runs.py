"""Shortens a run of the kit for a test that looks at one part of it.

A run with a `DENGINE_SM_EFFORT` above 1 does all the work. The names of the stages are those that
`matrix.py --stages` prints, and the name of a clause stands for all of its stages.

This module is also the pytest plugin that shortens a run in another process.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from support.effort import EFFORT

FEW_SEQUENCES = 10
SEARCHES = "test_commands_do_not_fail", "test_invariants_hold"


@contextmanager
def only_stages(*names: str) -> Iterator[None]:
    """Switch off all other stages in this process. Without names, all stages stay."""
    # The controller of pytest-xdist loads this plugin too, and does not need the kit.
    from dengine_sm.conformance import _stages

    unknown = {*names}.difference(*map(_names_of, _stages.STAGES))
    assert not unknown, f"there are no such stages: {unknown}"

    with pytest.MonkeyPatch.context() as patch:
        if names and EFFORT == 1:
            kept = [stage for stage in _stages.STAGES if _names_of(stage) & {*names}]
            patch.setattr(_stages, "STAGES", kept)
        yield


def name_of(stage) -> str:
    """Return the name of a row of the table, such as `APPLY-5/look_for_traces`."""
    run = getattr(stage.run, "func", stage.run)
    return f"{stage.clause}/{getattr(run, '__name__', run)}"


def _names_of(stage) -> set[str]:
    return {stage.clause, name_of(stage)}


def briefly(*stages: str, shrinks: bool = True, has_few_sequences: bool = False) -> str:
    """Return pytest's arguments for a shorter run in a process that has `tests/` on its path.

    Args:
        stages: the only stages to run; by default, all run.
        shrinks: whether a failing history is shrunk.
        has_few_sequences: whether to cut the search of a `Machine` short. That suits a machine
            whose outcomes do not depend on earlier calls.
    """
    arguments = [f"-p {__name__}", *(f"--only-stage={name}" for name in stages)]
    if not shrinks:
        arguments.append("--no-shrinking")
    if has_few_sequences:
        arguments.append("--few-sequences")

    return " ".join(arguments) if EFFORT == 1 else ""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--only-stage", action="append", default=[])
    parser.addoption("--no-shrinking", action="store_true")
    parser.addoption("--few-sequences", action="store_true")


@pytest.fixture(autouse=True, scope="session")
def _brief_run(pytestconfig: pytest.Config) -> Iterator[None]:
    from dengine_sm.conformance._subject import trial

    options = pytestconfig.option

    with pytest.MonkeyPatch.context() as patch, only_stages(*options.only_stage):
        if options.no_shrinking:
            patch.setattr(trial, "SHRINKING_STEPS", 0)
        yield


@pytest.fixture(autouse=True)
def _few_sequences(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    from dengine_sm.conformance._subject.trial import Trial

    if request.config.option.few_sequences and request.node.name in SEARCHES:
        monkeypatch.setattr(Trial, "effort", lambda _, quick, *__: min(quick, FEW_SEQUENCES))
