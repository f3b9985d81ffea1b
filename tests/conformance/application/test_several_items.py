"""`MachineTests` gives a command several items at once, and one item twice."""

from dataclasses import dataclass
from functools import partial
from random import Random

import pytest
from hypothesis import strategies as st

from dengine_sm import Machine, Rejected, Survives, command
from dengine_sm.application import Application
from dengine_sm.conformance._application.arguments import Replacer, unchanged
from dengine_sm.conformance._application.sequences import Search
from dengine_sm.conformance._application.suite import machine_workload
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.conformance._subject.trial import Trial


@dataclass
class Line:
    lot: str
    shelf: str
    owner: str
    count: int


@dataclass
class Order:
    lines: tuple[Line, ...]


class Depot(Machine):
    lots: dict[str, Line]
    most_lots: int = 0

    @command
    def receive(self, shelf: str, owner: str, count: int) -> None:
        lot = f"L-{len(self.lots)}"
        self.lots[lot] = Line(lot, shelf, owner, max(count, 1))

    @command
    def ship(self, order: Order) -> None:
        for line in order.lines:
            if self.lots.get(line.lot) != line or line.count < 1:
                raise Rejected("not in stock")

        for line in order.lines:
            self.lots[line.lot].count -= line.count
        self.most_lots = max(self.most_lots, len({line.lot for line in order.lines}))


@pytest.mark.slow
def test_an_order_gets_one_lot_twice_and_more_lots_than_are_drawn(tmp_path, monkeypatch):
    invariants = {
        "stock": lambda depot: all(one.count >= 0 for one in depot.lots.values()),
        "few": lambda depot: depot.most_lots < 4,
    }
    subject = Subject(partial(Application, Depot), Survives.NOTHING, machine_workload(Depot))
    trial = Trial(subject, "quick", tmp_path)
    monkeypatch.setattr(Search, "_shrink", lambda _, finding, steps: finding)

    Search(trial, Depot, {}, invariants).run()

    assert sorted(trial.findings) == ["few()", "stock()"]


@pytest.mark.parametrize(
    ("key", "count"), [(Line, 2), (tuple[Line, ...], 1), (Order, 1), ("ship.order", 1), ("ship", 1)]
)
def test_a_container_from_a_strategy_of_the_user_keeps_its_length(key, count):
    line = Line("L-0", "a", "b", 1)
    replacer = Replacer(Depot.operations["ship"], {key: st.nothing()})

    longer = replacer.lengthened({"order": Order((line,))}, unchanged, Random(1), may_repeat=True)

    assert longer == {"order": Order((line,) * count)}
