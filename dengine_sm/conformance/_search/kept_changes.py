"""Finds the `sqlite3` connection in which a rejected command has kept a change."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import attrs

from dengine_sm._adapters.simple.adapter import Adapter
from dengine_sm._adapters.simple.attributes import slots_of
from dengine_sm._adapters.simple.sqlite import connections_of
from dengine_sm.conformance._harness.findings import Steps
from dengine_sm.conformance._subject.trial import Case, Trial

_BEGIN = (
    'put the statements of a command into "with self.{name}:", and run BEGIN as the first of them. '
    "A rejected command has kept a change in self.{name}, because the node rolls back only an open "
    "transaction. Python opens none for WITH or CREATE, or in autocommit mode, and commit and "
    "executescript end it"
)


def advice_to_begin(trial: Trial, steps: Steps) -> str:
    """Return the advice to run `BEGIN` if a rejected command changes a database; or else empty."""
    if not isinstance(trial.unstarted, Adapter):
        return ""

    with Case(trial) as case:  # an exception is another finding
        driver = case.open()
        read = driver.machine.runner.read
        for index, step in enumerate(filter(None, steps), 1):
            may_change = driver.is_due(step.elapsed_ms)
            before = read(_contents_of)
            (result,) = driver.apply([attrs.evolve(step, index=index)])
            if result.succeeded or may_change:
                continue

            for name, contents in read(_contents_of).items():
                if contents != before.get(name, contents):
                    return _BEGIN.format(name=name)
    return ""


def _contents_of(machine: object) -> dict[str, list[str]]:
    """Return the SQL that rebuilds each database among a machine's attributes."""
    contents = {}
    for name, db in connections_of(machine, slots_of(type(machine))).items():
        # A copy has none of the author's authorizer and row factory.
        with closing(sqlite3.connect(":memory:")) as copy:
            db.backup(copy)
            contents[name] = [*copy.iterdump()]
    return contents
