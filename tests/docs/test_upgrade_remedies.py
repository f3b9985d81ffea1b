"""The manual's remedies for timers whose parameter was renamed.

A shop books late fees by timers. Its first release passes cents, and the later ones pass euros.
"""

import re
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path
from textwrap import indent

import pytest
from support.applications import builder, program
from support.cli import cli_async

from dengine_sm import ManualClock
from dengine_sm.application._model import timers

PAGE = Path(__file__).parents[2] / "docs/api/application.md"
DAY_S = timedelta(days=1).total_seconds()
YEAR_2100_MS = 4_102_444_800_000
"""`plan` uses the real clock, on which no timer should be overdue."""

SHOP = """
from dataclasses import dataclass
from datetime import datetime, timedelta
from dengine_sm import Machine, Timer, command, migration, query

@dataclass
class Invoice:
    due: datetime
    fee_euros: int

class Shop(Machine):
    invoices: dict[int, Invoice]
    {timers}: dict[int, Timer]
    booked: list[int]

    @command
    def issue(self, id: int, euros: int) -> None:
        due = self.now + timedelta(days=2)
        self.invoices[id] = Invoice(due, euros)
        self.{timers}[id] = self.call_at(due, {call})

    @query
    def booked_cents(self) -> list[int]:
        return sorted(self.booked)
"""
IN_CENTS = """
@command
def late_fee(self, cents: int) -> None:
    self.booked.append(cents)
"""
IN_EUROS = """
@command
def late_fee(self, euros: int) -> None:
    self.booked.append(100 * euros)
"""
IN_BOTH = """
@command
def late_fee(self, cents: int = 0, euros: int = 0) -> None:
    self.booked.append(cents + 100 * euros)
"""
NEW_COMMAND = IN_EUROS.replace("late_fee", "late_fee_euros")
[MIGRATION] = re.findall(r"^```py\n(@migration.*?)^```", PAGE.read_text(), re.S | re.M)


def release(call, methods, field="fees"):
    return SHOP.format(call=call, timers=field) + indent(methods, "    ")


FIRST = release("Shop.late_fee, 100 * euros", IN_CENTS)
RENAMED = release("Shop.late_fee, euros", IN_EUROS)
RESTORED = release("Shop.late_fee_euros, euros", IN_CENTS + NEW_COMMAND)
BOTH_NAMES = release("Shop.late_fee_euros, euros", IN_BOTH + NEW_COMMAND)
MIGRATED = release("Shop.late_fee, euros", IN_EUROS + MIGRATION, field="fee_timers")


class Service:
    """A data directory, on which each step starts a release and stops it again."""

    def __init__(self, directory):
        self.directory = directory
        self.clock = ManualClock(YEAR_2100_MS)
        self.invoices = 0

    @asynccontextmanager
    async def running(self, source):
        shop = program(source).Shop
        async with builder(shop, self.directory).clock(self.clock).build() as node:
            yield shop, node

    async def deploy(self, source, fees=()):
        async with self.running(source) as (shop, node):
            for euros in fees:
                self.invoices += 1
                await node.execute(shop.issue, self.invoices, euros)

    async def booked_after(self, source, days):
        async with self.running(source) as (shop, node):
            self.clock.advance(days * DAY_S)
            await node.tick()
            return await node.query(shop.booked_cents)

    async def plan(self, source, code=0):
        machine = f"{program(source).__name__}:Shop"
        words = "plan", "--machine", machine, "--target", self.directory, "--fail-on-warning"
        return (await cli_async(*words, code=code)).output


@pytest.fixture
async def service(tmp_path):
    """A shop that has booked a fee of 1 euro, and has a timer for one of 5."""
    service = Service(tmp_path)
    await service.deploy(FIRST, fees=[1])
    await service.booked_after(FIRST, days=2)
    await service.deploy(FIRST, fees=[5])
    return service


@pytest.mark.parametrize("remedy", [RESTORED, BOTH_NAMES, MIGRATED], ids=["add", "both", "migrate"])
async def test_a_remedy_ends_the_refusal_and_books_each_fee_once(service, remedy):
    later = f"{remedy}\n    note: str = ''\n"
    assert "Accept both names" in await service.plan(RENAMED, code=1)

    await service.plan(remedy)
    await service.deploy(remedy, fees=[9])
    assert await service.booked_after(remedy, days=1) == [100]

    await service.plan(later)
    assert await service.booked_after(later, days=1) == [100, 500, 900]


@pytest.mark.parametrize("remedy", [BOTH_NAMES, MIGRATED], ids=["both", "migrate"])
async def test_a_remedy_books_the_fees_that_an_earlier_rename_has_left(
    service, remedy, monkeypatch
):
    with monkeypatch.context() as patch:
        patch.setattr(timers, "_renaming_in", lambda *_: "")  # As in release 0.14.0.
        await service.deploy(RENAMED, fees=[7])
    assert "'cents', which the command no longer has" in await service.plan(RENAMED, code=1)
    assert "'euros', which the command no longer has" in await service.plan(RESTORED, code=1)

    await service.plan(remedy)
    await service.deploy(remedy, fees=[9])

    assert await service.booked_after(remedy, days=2) == [100, 500, 700, 900]


async def test_the_earlier_command_can_go_after_its_last_timer(service):
    without = release("Shop.late_fee_euros, euros", NEW_COMMAND)
    await service.deploy(RESTORED)
    await service.plan(without, code=1)

    await service.booked_after(RESTORED, days=2)

    await service.plan(without)
