"""Names the attributes whose loss at a reload has caused a finding.

A correct machine may differ after a reload, as in a cache. So the history is replayed, and each
reloaded replica is *given* attributes of a machine that has only applied the log. An attribute is a
cause if the replicas agree for longer with it than without it, and do so each time.
"""

from __future__ import annotations

import re
import shutil
from ast import literal_eval
from collections.abc import Collection
from contextlib import suppress
from functools import partial

import attrs

from dengine_sm._adapters.capabilities import is_reproducible
from dengine_sm._adapters.simple.adapter import alarm_of
from dengine_sm._adapters.simple.attributes import attributes_of
from dengine_sm._adapters.simple.boundary import authors_object
from dengine_sm.conformance._harness.findings import Finding, Steps
from dengine_sm.conformance._subject import objects
from dengine_sm.conformance._subject.divergence import replay
from dengine_sm.conformance._subject.driver import Reads
from dengine_sm.conformance._subject.replicas import RESTARTED, Replicas
from dengine_sm.conformance._subject.subject import key_reads, query_reads
from dengine_sm.conformance._subject.trial import Case, Trial

_SHORT = 50
_CONFIRMATIONS = 4
"""How often a short history must show the same effect of the attributes again. With a race, or
with randomness in a native library, the replicas may agree by chance.
"""


def with_lost_attributes(trial: Trial, finding: Finding) -> Finding:
    """Return a finding with its `cause`, if that is an attribute which a reload changes."""
    steps = steps_with_reloads(finding)
    is_ours = trial.logs_effects or trial.is_only_an_engine
    if None not in steps or is_ours or finding.cause or finding.has_hung:
        return finding

    reads = reads_named(finding.read)
    changes: dict[str, str] = {}

    def agreed_steps(given: Collection[str]) -> int:
        found, _ = replay(trial, steps, reads, partial(_Aided, finding, given, changes))
        trial.discard()
        return len(found.steps) if found else len(steps) + 1

    if (unaided := agreed_steps(())) > len(steps):
        return finding

    # An attribute without a visible change may be needed too, such as a random number generator.
    suspects = sorted(changes, key=lambda name: (not changes[name], name.startswith("_")))
    for needed in [*filter(changes.get, suspects)], suspects:
        if (best := agreed_steps(needed)) > unaided:
            for name in needed[::-1]:
                fewer = [other for other in needed if other != name]
                needed = fewer if fewer and agreed_steps(fewer) >= best else needed

            for _ in range(_CONFIRMATIONS if len(steps) <= 2 * _SHORT else 1):
                if agreed_steps(()) != unaided or agreed_steps(needed) < best:
                    return finding

            lines = [changes[name] for name in needed if changes[name]]
            cause = "\n".join(lines or (f"self.{name} differs after a reload" for name in needed))
            return attrs.evolve(finding, cause=cause)
    return finding


def steps_with_reloads(finding: Finding) -> Steps:
    """Return the history of a finding, with marks for the reloads that its clause is about."""
    steps = finding.steps
    if None in steps or not finding.clause.startswith(("SNAP", "CRASH")):
        return steps

    # The history does not mark its reloads, so each entry gets one, or each half of a long log.
    size = 1 if len(steps) <= _SHORT else len(steps) // 2
    parts = (steps[start : start + size] for start in range(0, len(steps), size))
    return [step for part in parts for step in (*part, None)]


def reads_named(name: str) -> Reads:
    """Return the query or the `get` with this name, which the workload may lack."""
    if read := re.fullmatch(r"""(handle_query|get)\((b'.*'|b".*")\)""", name):
        with suppress(SyntaxError, ValueError):  # a read of the workload may have any name
            return (key_reads if read[1] == "get" else query_reads)([literal_eval(read[2])])
    return {}


@attrs.define(slots=False)
class _Aided(Replicas):
    """Replicas that are given attributes after each reload. Without any, they fill `changes`."""

    finding: Finding
    given: Collection[str]
    changes: dict[str, str]
    """A line for each attribute, which is empty if no reload has visibly changed it."""
    case: Case
    reads: Reads | None

    def __attrs_post_init__(self) -> None:
        super().__init__(self.case, self.reads)
        twins = self.steady, self.case.open()
        self._unique = objects.changed(*(objects.objects_of(twin.machine) for twin in twins))
        self._is_killed = self.finding.clause.startswith("CRASH") and None not in self.finding.steps

    def renew(self) -> None:
        if self._is_killed:  # the copy lacks what the replica writes when it stops
            self.others[RESTARTED].flush()
            self.directory = shutil.copytree(self.directory, self.case.trial.directory() / "copy")
        super().renew()

    def after_reload(self, name: str) -> None:
        if name != RESTARTED and self.finding.clause.startswith("CRASH"):
            del self.others[name]  # a loss in a snapshot would explain nothing
            return

        machine = self.others[name].machine
        if not self.given:
            event = self._event(name)
            lines = objects.shown_changes(self.steady.machine, machine, event, self._unique)
            self.changes |= {key: line or self.changes.get(key, "") for key, line in lines.items()}
            return

        donor = self.case.open(applied=filter(None, self.steps))
        for attribute, value in attributes_of(authors_object(donor.machine)).items():
            if attribute in self.given:
                object.__setattr__(authors_object(machine), attribute, value)
        if (alarm := alarm_of(machine)) is not None:
            machine.runner.read_as_query(alarm.reset)

    def _event(self, name: str) -> str:
        """Return the words for the reload of the replica `name`."""
        if name == RESTARTED:
            return "a kill" if self._is_killed else "a restart"
        if self.steady.has_four_methods:
            return "save and load"
        return "generate_snapshot_data and apply_snapshot_from_file"

    def compare(self) -> None:
        super().compare()
        if "snapshot" in self.finding.what and is_reproducible(self.steady.machine):
            replicas = self.steady, *self.others.values()
            checksums = {self.case.snapshot(replica)[0].checksum for replica in replicas}
            self.case.expect("the number of distinct snapshots", 1, len(checksums))
