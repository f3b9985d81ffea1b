"""The machines of the programs of 0.6.0."""

import time

from dengine_sm import (
    Machine,
    Rejected,
    SimpleStateMachine,
    Table,
    after_commit,
    command,
    query,
    task,
)

SENT = []


@task
async def confirm(item: str) -> None:
    SENT.append(item)
    while SENT[-1] == "blocking":
        time.sleep(0.01)


class Shop(Machine, strict=True, needs_serve=True):
    orders: Table[int, str]

    @command
    def place(self, item: str) -> int:
        after_commit(confirm, item)
        return self.orders.add(item)

    @query
    def items(self) -> list[str]:
        return self.orders.range().values()


class Sum(SimpleStateMachine):
    snapshot_format = "sum/1"
    needs_serve = True
    total = 0

    def apply(self, command):
        if not (command.isdigit() and len(command) < 9):
            raise Rejected("expected a number")
        self.total += int(command)
        return b"%d" % self.total

    def query(self, query):
        return {b"total": b"%d" % self.total}[query]

    def save(self, path):
        path.write_text(str(self.total))

    def load(self, path):
        self.total = int(path.read_text())


class Sum2(Sum):
    snapshot_format = "sum/2"
    readable_formats = ("sum/1",)


def workload():
    from hypothesis import strategies as st

    from dengine_sm.conformance import Workload

    commands = st.sampled_from([b"1", b"20", b"300", b"no"])
    return Workload(name="sum", commands=commands, reads={}, queries=[b"total"])
