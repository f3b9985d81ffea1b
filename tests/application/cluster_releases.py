"""Releases of one `Machine` that differ in fields, indexes or tasks, and a cluster to run them."""

from __future__ import annotations

import pytest
from support.applications import application_of, program
from support.shared_nodes import Cluster

from dengine_sm.application._model.task_tables import Tasks
from dengine_sm.storage._overlay import Overlay


def release(*, fields=(), indexes=(), body="", bases=""):
    """Return a program whose users have some more fields; `put` writes a number to each."""
    return program(f"""
        from dengine_sm import DeployPending, after_commit, every, task

        @dataclasses.dataclass
        class User:
            name: str
            {"; ".join(f"{one}: int = 0" for one in fields)}

        class Site(Machine{bases}):
            users: Table[int, User] = table(indexes={[*indexes]})

            @command
            def put(self, id: int, name: str, number: int = 0) -> None:
                self.users[id] = User(name, *[number] * {len(fields)})

            @command
            def save(self, id: int, user: User) -> None:
                self.users[id] = user

            @query
            def all(self) -> dict[int, User]:
                return dict(self.users.items())

            @query
            def find(self, index: str, value: int | str) -> list[int]:
                return [*self.users.index(index).find(value).keys()]
        {body}
    """)


def state_of(node):
    return application_of(node).state


@pytest.fixture
async def cluster(tmp_path):
    async with Cluster(tmp_path) as cluster:
        yield cluster


def with_task(name, code="pass", options=""):
    """Return a program whose command `order` schedules a task, which notes its calls in `RUNS`."""
    body = f"""
            @command
            def order(self, numbers: list[int]) -> None:
                for number in numbers:
                    after_commit({name}, number)

        import threading
        RUNS, GO_ON = [], threading.Event()

        @task({options})
        def {name}(number: int) -> None:
            RUNS.append(number)
            {code}
    """
    return release(body=body)


def tasks_of(node):
    return Tasks(Overlay(state_of(node).rows))
