"""The search of a `Machine` goes deep on few rows, and a pass says how far it went."""

from __future__ import annotations

import json
import re
from contextlib import closing
from datetime import timedelta
from functools import partial

import pytest
from conformance.command_lines import run
from conformance.plugins import deep_mistakes
from support.effort import EFFORT

from dengine_sm import Machine, Survives, command
from dengine_sm.application import Application
from dengine_sm.conformance._application.sequences import CallSequence, Search
from dengine_sm.conformance._application.suite import machine_workload
from dengine_sm.conformance._search import reach
from dengine_sm.conformance._subject.probes import Probes
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.conformance._subject.trial import Trial


@pytest.fixture
def search_of(tmp_path):
    def search(machine, invariants=None, seed=0):
        subject = Subject(
            partial(Application, machine), Survives.NOTHING, machine_workload(machine)
        )
        trial = Trial(subject, "quick", tmp_path, seed)
        trial.probes = Probes([machine])
        return trial, Search(trial, machine, {}, invariants)

    return search


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "calls"),
    [
        ("ClearsByPrefix", 2),
        ("JoinsInAnotherCase", 3),
        ("JoinsKeys", 2),
        ("KeepsTwoBids", 6),
        ("CutsLongMonths", 1),
    ],
)
def test_a_deep_mistake_is_found_and_shrunk(name, calls, search_of):
    machine = getattr(deep_mistakes, name)

    for seed in range(EFFORT):
        trial, search = search_of(machine, {"is_sound": machine.is_sound}, seed)
        with closing(trial):
            search.run()

        assert len(trial.findings["is_sound()"].history) == calls


@pytest.mark.slow
def test_a_correct_machine_passes_after_many_calls_on_one_row(search_of):
    machine = deep_mistakes.Members
    trial, search = search_of(machine, {"is_sound": machine.is_sound})

    search.run()

    assert trial.findings == {}
    assert 20 < trial.reach["calls_with_one_argument"] <= trial.reach["calls"]
    assert trial.reach["text_length"] > 1


class Tags(Machine):
    names: set[str]

    @command
    def add(self, name: str) -> None:
        self.names.add(name)


class DatedTags(Tags, version=2):
    year: int = 0

    @command
    def stamp(self) -> None:
        self.year = self.now.year


class ExpiringTags(Tags, version=2):
    @command
    def expire(self, name: str) -> None:
        self.call_later(timedelta(seconds=7), ExpiringTags.remove, name)

    @command
    def remove(self, name: str) -> None:
        self.names.discard(name)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("machine", "uses_time"), [(Tags, False), (DatedTags, True), (ExpiringTags, True)]
)
def test_only_a_machine_that_uses_time_gets_many_waits(machine, uses_time, search_of, monkeypatch):
    waits = []
    wait = CallSequence._wait
    monkeypatch.setattr(CallSequence, "_wait", lambda *args: waits.append(wait(*args)))
    _, search = search_of(machine)

    search._run_sequences()

    assert (len(waits) > 120) == uses_time


@pytest.mark.slow
def test_timers_run_in_a_small_world(search_of):
    class Expired(Machine):
        due: dict[str, int]
        is_late: bool = False

        @command
        def begin(self, name: str) -> None:
            self.due[name] = int(self.now.timestamp()) + 7
            self.call_later(timedelta(seconds=7), Expired.end, name)

        @command
        def end(self, name: str) -> None:
            self.is_late |= self.due.pop(name, None) == int(self.now.timestamp())

    trial, search = search_of(Expired, {"is_early": lambda machine: not machine.is_late})

    search._run_worlds()

    history = trial.findings["is_early()"].history
    assert [re.match(r"\w+", line)[0] for line in history] == ["begin", "wait"]


def test_the_lines_of_a_pass_show_the_largest_figures():
    figures = reach.merged([{"entries": 2600, "chain": 0}, {"entries": 40, "varied": 31}])

    assert reach.lines(figures, "standard", is_command=False) == [
        "reached: logs of up to 2,600 entries, 31 accepted commands in one varied history",
        "never reached: a longer log outside the tests of crashes, a longer varied history, "
        "a chain in which each item names the previous",
        "to go further: --dengine-sm-profile=deep; for a chain, an example that links two items",
    ]


@pytest.mark.slow
def test_a_pass_says_how_far_the_search_went(tmp_path):
    options = "--profile quick --json report.json -- -k commands_do_not_fail"

    output = run(
        f"dengine-sm conformance conformance.plugins.deep_mistakes:Members {options}", tmp_path
    )

    figures = json.loads((tmp_path / "report.json").read_text())["reach"]
    section = re.search(r"= how far the search went =+\n(.*?)\n=", output.stdout, re.S)
    reached, missed, further = section[1].splitlines()
    assert f"{figures['states']:,} states, up to {figures['calls']} commands in a row" in reached
    assert missed.endswith(f"text of over {figures['text_length']} characters")
    assert further.startswith("to go further: --profile standard; ")
