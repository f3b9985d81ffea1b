"""Adds a unique index to the machine of `support.site`, and holds its build partway through."""

from __future__ import annotations

import threading

import pytest

from dengine_sm.application._deploy.progress import CheckProgress
from dengine_sm.application._runtime import dry_run

UNIQUE = "table()", "table(unique=['name'])"

FILL = "for n in range(50): self.users[n] = User(f'user {n}')"


class Gate:
    """Holds each check of a whole table at its tenth row, and counts the rows that are checked."""

    def __init__(self, monkeypatch):
        self.is_reached, self.is_open, self.checked = threading.Event(), threading.Event(), []
        report, check = CheckProgress.__call__, dry_run._Scan._check

        def held(progress, *args):
            report(progress, *args)
            self.is_reached.set()
            assert self.is_open.wait(30)

        monkeypatch.setattr(dry_run, "_REPORTED_ROWS", 10)
        monkeypatch.setattr(dry_run, "_SHORT_ROUND_S", 0)
        monkeypatch.setattr(CheckProgress, "__call__", held)
        monkeypatch.setattr(
            dry_run._Scan, "_check", lambda *args: self.checked.append(args[1]) or check(*args)
        )
        for module in (
            "application._deploy.row_check",
            "_connect.application.preparation",
        ):
            monkeypatch.setattr(f"dengine_sm.{module}.SHOW_S", 0.01)


@pytest.fixture
def gate(monkeypatch):
    yield (gate := Gate(monkeypatch))
    gate.is_open.set()
