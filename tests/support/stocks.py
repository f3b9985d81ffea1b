"""A `Machine` whose commands change trees in every way, and a model of it.

As a script, it replays a data directory in chunks of a given size, also with an earlier release.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from random import Random

from dengine_sm import Machine, Rejected, Table, after_commit, command, query, table, task
from dengine_sm._base.concurrency.loop_thread import run_in_new_loop
from dengine_sm._tools.history.replay import replay
from dengine_sm._tools.history.source import InDirectory
from dengine_sm.application import Application
from dengine_sm.contract import LogId
from dengine_sm.plugins._loader.source import snapshot_into

GROUPS = 7
ACTIONS = {"put": 50, "add": 20, "pop": 8, "regroup": 8, "call": 4, "timer": 5, "task": 5}
Step = tuple[str, int, int, int, bool, bool]
"""The arguments of `Stock.step`."""
notified: set[int] = set()


@dataclass
class Item:
    group: int
    code: int


@task
def notify(code: int) -> None:
    notified.add(code)


class Stock(Machine):
    items: Table[int, Item] = table(indexes=["group"], unique=["code"])
    reminders: Table[int, int]

    @command
    def put(self, key: int, item: Item) -> None:
        self.items[key] = item

    @command
    def put_and_fail(self, key: int) -> None:
        self.items[key] = Item(0, -key)
        raise Rejected("no")

    @command
    def remind(self, code: int) -> None:
        self.reminders[code] = 0
        if code % 2:
            raise Rejected("odd")

    @command
    def step(
        self, action: str, key: int, group: int, code: int, looks: bool, fails: bool
    ) -> list[int]:
        if action == "put":
            self.items[key] = Item(group, code)
        elif action == "add":
            self.items.add(Item(group, code))
        elif action == "pop":
            self.items.pop(key, None)
        elif action == "regroup" and key in self.items:
            self.items[key].group = group
        elif action == "call":
            with suppress(Rejected):
                self.put_and_fail(key)
        elif action == "timer":
            self.call_later(timedelta(), Stock.remind, code)
        elif action == "task":
            after_commit(notify, code)
        elif action == "clear":
            self.items.clear()

        found = [*self.items.index("group").find(group).keys()] if looks else []
        if fails:
            raise Rejected("no")
        return found

    @query
    def trees(self) -> list[list[int]]:
        indexes = (self.items.index(name).range().keys() for name in ("group", "code"))
        return [[*self.items], *map(list, indexes), [*self.reminders]]


def random_steps(seed: int, count: int) -> list[Step]:
    """Return calls of `Stock.step`, of which some fail. One in the middle clears the table."""
    random = Random(seed)
    actions = random.choices([*ACTIONS], [*ACTIONS.values()], k=count)
    actions[count // 3] = actions[count // 2] = "clear"

    return [
        (
            action,
            random.randrange(1, count // 2),
            random.randrange(GROUPS),
            random.randrange(count),
            random.random() < 0.05,
            position == count // 2 or (action != "clear" and random.random() < 0.2),
        )
        for position, action in enumerate(actions)
    ]


class Model:
    """What `Stock` has to answer, computed with plain dicts."""

    def __init__(self) -> None:
        self.items: dict[int, Item] = {}
        self.reminders: set[int] = set()
        self.notified: set[int] = set()
        self._highest = 0

    def step(
        self, action: str, key: int, group: int, code: int, looks: bool, fails: bool
    ) -> list[int] | None:
        """Return the command's result, or None if it fails."""
        items = self.items
        key = self._highest + 1 if action == "add" else key
        is_taken = any(item.code == code and other != key for other, item in items.items())
        if fails or (action in ("put", "add") and is_taken):
            return None

        if action in ("put", "add"):
            items[key] = Item(group, code)
            self._highest = max(self._highest, key)
        elif action == "pop":
            items.pop(key, None)
        elif action == "regroup" and key in items:
            items[key].group = group
        elif action == "timer" and not code % 2:
            self.reminders.add(code)
        elif action == "task":
            self.notified.add(code)
        elif action == "clear":
            items.clear()

        return sorted(key for key in items if items[key].group == group) if looks else []

    def trees(self) -> list[list[int]]:
        items = self.items
        by_group = sorted(items, key=lambda key: (items[key].group, key))
        by_code = sorted(items, key=lambda key: items[key].code)
        return [sorted(items), by_group, by_code, sorted(self.reminders)]


def replayed_checksum(data: Path, scratch: Path, chunk_size: int) -> str:
    """Apply a directory's log in chunks to a new state; return the checksum of its snapshot."""
    blocks = InDirectory(data).blocks(LogId.ZERO)
    chunks = (
        block[start : start + chunk_size]
        for block in blocks
        for start in range(0, len(block), chunk_size)
    )

    (snapshot := scratch / "snapshot").mkdir(parents=True)
    application = Application(Stock, scratch / "state")
    application.start()
    try:
        replay(application, None, chunks)
        return run_in_new_loop(snapshot_into(snapshot, application)).checksum.hex()
    finally:
        application.stop()


if __name__ == "__main__":
    print(replayed_checksum(Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3])))
