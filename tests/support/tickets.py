"""A machine for tests of `connect`; as a program, a worker that makes the calls in its input."""

from __future__ import annotations

import json
import os
import sys
from datetime import timedelta
from pathlib import Path

from dengine_sm import Machine, Rejected, after_commit, command, connect, query, task

PRICE = 10


class SoldOut(Rejected):
    left: int


@task
def write_pid(file: str) -> None:
    Path(file + ".new").write_text(str(os.getpid()))
    os.replace(file + ".new", file)


class Tickets(Machine):
    sold: int = 0

    @command
    def sell(self, count: int) -> int:
        if count > 100:
            raise SoldOut(left=100)
        self.sold += count
        return self.sold

    @command
    def price(self) -> int:
        return PRICE

    @command
    def remind(self, file: str, gate: str) -> None:
        """Write the primary worker's pid to a file, once another file exists."""
        if os.path.exists(gate):
            after_commit(write_pid, file)
        else:
            self.call_later(timedelta(milliseconds=50), Tickets.remind, file, gate)

    @query
    def total(self) -> int:
        return self.sold

    @query
    def share(self, people: int) -> int:
        return self.sold // people

    @command
    def primary_pid(self) -> int:
        return os.getpid()


def main() -> None:
    tickets = connect(Tickets, sys.argv[1])
    for line in sys.stdin:
        name, *args = json.loads(line)
        try:
            tickets.serve()  # only now, so that the test decides when each worker starts
            if name == "fork":
                if not (answer := os.fork()):
                    os.read(int(args[0]), 1)  # until the test closes the pipe
                    return
            else:
                call = getattr(Tickets, name)
                answer = (tickets.query if call.is_read_only else tickets.execute)(call, *args)
            print(json.dumps(answer), flush=True)
        except Exception as exc:
            print(json.dumps(type(exc).__name__), flush=True)


if __name__ == "__main__":
    main()
