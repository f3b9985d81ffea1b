"""The search gets a `Machine` past a minimum, and still names a method that never succeeds."""

from __future__ import annotations

from contextlib import closing
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal
from functools import partial

import pytest
from hypothesis import strategies as st

from dengine_sm import Machine, Rejected, Survives, Table, command
from dengine_sm.application import Application
from dengine_sm.conformance._application.sequences import Search
from dengine_sm.conformance._application.suite import machine_workload
from dengine_sm.conformance._subject.probes import Probes
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.conformance._subject.trial import Trial

LEAST_PRICE = Decimal("249.99")


@dataclass(frozen=True)
class Item:
    grams: int


class Counted(Machine):
    calls: int = 0


class Cents(Counted):
    @command
    def pay(self, cents: int) -> None:
        if cents <= 50_000:
            raise Rejected("too little")
        self.calls += 1


class Prices(Counted):
    @command
    def offer(self, price: Decimal) -> None:
        if price < LEAST_PRICE:
            raise Rejected("too little")
        self.calls += 1

    @command
    def bid(self, price: Decimal) -> None:
        if price < Decimal("500.50"):
            raise Rejected("too little")
        self.calls += 1


class Temperatures(Counted):
    @command
    def heat(self, degrees: float) -> None:
        if not 36.5 < degrees < 90:
            raise Rejected("out of range")
        self.calls += 1


class Durations(Counted):
    @command
    def rent(self, duration: timedelta) -> None:
        if duration < timedelta(hours=2):
            raise Rejected("too short")
        self.calls += 1


class Records(Counted):
    @command
    def weigh(self, item: Item) -> None:
        if item.grams < 2000:
            raise Rejected("too light")
        self.calls += 1


class TwoMinimums(Counted):
    @command
    def join(self, password: str, deposit: int) -> None:
        if deposit < 5000:
            raise Rejected("too little")
        if len(password) < 40:
            raise Rejected("too short")
        self.calls += 1


class SecondCommand(Machine):
    balances: Table[int, int]

    @command
    def open(self) -> int:
        return self.balances.add(0)

    @command
    def deposit(self, account: int, cents: int) -> None:
        if account not in self.balances or cents < 2500:
            raise Rejected("not possible")
        self.balances[account] += cents


class Impossible(Cents):
    @command
    def refund(self, cents: int) -> None:
        if cents < 500 or cents > 100:
            raise Rejected("out of range")
        self.calls += 1


class Parcels(Counted):
    @command
    def register(self, grams: int) -> None:
        if grams < 20:
            raise Rejected("too light")
        self.calls += 1


class BriefTrial(Trial):
    def effort(self, quick: int, standard: int, deep: int) -> int:
        return min(quick, 8)


@pytest.fixture
def search_of(tmp_path):
    def search(machine, strategies=None, kind=BriefTrial):
        create = partial(Application, machine)
        subject = Subject(create, Survives.NOTHING, machine_workload(machine))
        trial = kind(subject, "quick", tmp_path)
        trial.probes = Probes([machine])
        return trial, Search(trial, machine, strategies or {})

    return search


def never_succeeded(trial, search):
    with closing(trial):
        search._run_sequences()

    assert trial.findings == {}
    return [method["name"] for method in search.never_succeeded()]


@pytest.mark.slow
@pytest.mark.parametrize(
    "machine", [Cents, Prices, Temperatures, Durations, Records, TwoMinimums, SecondCommand]
)
def test_a_command_with_a_minimum_succeeds(machine, search_of):
    assert never_succeeded(*search_of(machine)) == []


def test_a_command_that_refuses_everything_is_still_named(search_of):
    assert never_succeeded(*search_of(Impossible)) == ["refund"]


def test_the_values_of_a_strategy_are_not_raised(search_of):
    assert never_succeeded(*search_of(Cents, {"pay.cents": st.just(1)})) == ["pay"]


@pytest.mark.slow
def test_a_success_in_a_small_world_counts(search_of):
    trial, search = search_of(Parcels, kind=Trial)

    with closing(trial):
        search._run_worlds()

    assert search.never_succeeded() == []
    assert search.tally.accepted == 1
