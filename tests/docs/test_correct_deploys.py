"""Correct deploys of the manual and the examples get no warning."""

import re
import time
from datetime import timedelta
from decimal import Decimal
from pathlib import Path

import pytest
from recipes.versions import NewPantry, Pantry
from support.applications import program
from support.migrations import deployed, edited

from dengine_sm import Rejected, connect
from dengine_sm.application._model import periodic

ROOT = Path(__file__).parents[2]
FORWARDING = """def take_back(self, number: int) -> None:
        self.reclaim(number)

    @command
    def reclaim(self, job_number: int) -> None:
        number = job_number"""
OLD_SITE = """
@dataclass
class OldUser:
    bio: str
    credit: int
    fax: str = ""

class OldSite(Machine, data_name="Site"):
    users: Table[int, OldUser]

    @command
    def put(self, id: int, user: OldUser) -> None:
        self.users[id] = user
"""
PAGE = (ROOT / "docs/applications/deploy.md").read_text()


@pytest.fixture(scope="module")
def guide():
    return program(*re.findall(r"(?s)```python\n(.*?)```", PAGE), OLD_SITE)


def warnings_of(old, new):
    scope = old.__scope__
    periodic.adopt(scope.rows, type(old), time.time_ns() // 10**6, set())
    return deployed(new, scope.commit()).warnings


def test_the_deploys_of_the_guide(guide):
    site = guide.OldSite()
    site.put(1, guide.OldUser("likes tea", 5))
    pantry = Pantry()
    pantry.call_later(timedelta(days=1), Pantry.put, "flour", "2")

    assert warnings_of(site, guide.Site) == []
    assert warnings_of(guide.Site(), guide.Fix) == []
    assert warnings_of(pantry, NewPantry) == []


def test_the_guide_edits_a_user_and_refunds_once(guide, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    [script] = re.findall(r"(?s)```py\n(fix = .*?)```", PAGE)
    names = vars(guide) | {"connect": connect}
    with connect(guide.OldSite, "data/") as site, site.serve():
        site.execute(guide.OldSite.put, 1, guide.OldUser("likes tea", 5, "555-0100"))
    with connect(guide.Site, "data/") as site, site.serve():
        assert site.query(guide.Site.user, 1) == guide.User("likes tea", Decimal(5))

    exec(script, names)

    with pytest.raises(Rejected, match="user 1 has 15"):
        exec(script, names)


@pytest.mark.parametrize(
    "edit",
    [
        ("MAX_ATTEMPTS = 3", "MAX_ATTEMPTS = 4"),
        ("take_back(self, number: int", "take_back(self, number: int, reason: str = ''"),
        ("def take_back(self, number: int) -> None:", FORWARDING),
    ],
    ids=["body", "default", "new command"],
)
def test_editing_the_command_of_a_pending_timer(edit):
    source = (ROOT / "examples/jobs.py").read_text()
    source = source.replace("from __future__ import annotations", "")
    jobs = program(source).Jobs()
    jobs.add("work")
    jobs.take("ada", timedelta(days=1))

    assert warnings_of(jobs, edited(source, edit).Jobs) == []


def test_sending_the_daily_reminders_an_hour_later():
    source = (ROOT / "examples/tickets/shop.py").read_text()

    assert warnings_of(program(source).Shop(), edited(source, ("0 9 *", "0 10 *")).Shop) == []
