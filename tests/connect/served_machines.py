"""Machines of both kinds, and connections to them."""

from contextlib import ExitStack
from dataclasses import dataclass
from datetime import timedelta

import pytest
from support.sums import Hundreds, Sum

from dengine_sm import Machine, Table, after_commit, command, connect, query, task
from dengine_sm._base.reporting.log_once import warn_once

STEPS = {}
"""What the task does, by its argument."""


@task
def run_step(name: str) -> None:
    STEPS[name]()


@dataclass
class User:
    email: str


class Plain(Machine, data_name="Shop"):
    count: int = 0
    users: Table[int, User]

    @command
    def add(self) -> int:
        self.count += 1
        return self.count

    @command
    def add_later(self, delay_s: float) -> None:
        self.call_later(timedelta(seconds=delay_s), Plain.add)

    @command
    def begin(self, step: str) -> None:
        after_commit(run_step, step)

    @command
    def sign_up(self) -> None:
        self.users.add(User("same@example.org"))

    @query
    def read(self) -> int:
        return self.count


class Shop(Plain):
    pass


class Declared(Sum):
    pass


class DeclaredHundreds(Hundreds):
    pass


@pytest.fixture
def opened(tmp_path, monkeypatch):
    """Makes connections, and closes them. On a URL, each one has a computer of its own."""
    warn_once.cache_clear()
    with ExitStack() as stack:

        def opened(machine, where, connect=connect, **options):
            made.append(None)
            monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / f"computer-{len(made)}"))
            stack.callback((one := connect(machine, where, **options))._opener.close)
            return one

        made = []
        yield opened
