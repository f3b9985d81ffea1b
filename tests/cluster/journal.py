"""Two releases of a machine; as a program, a service that writes until its input is closed.

    python journal.py URL NAME RELEASE

It prints a line of JSON for each attempt to write.
"""

from __future__ import annotations

import itertools
import json
import logging
import select
import sys
import time
from dataclasses import dataclass

from dengine_sm import ClientError, Machine, Rejected, Table, command, connect, query

_PAUSE_S = 0.25


@dataclass
class Line:
    text: str


@dataclass
class SignedLine:
    text: str
    signature: str = ""


class First(Machine, data_name="Journal"):
    lines: Table[int, Line]

    @command
    def write(self, text: str) -> int:
        return self.lines.add(Line(text))

    @query
    def text(self, number: int) -> str:
        return self.lines[number].text


class Second(Machine, data_name="Journal"):
    """Adds a field to the machine and one to its records, and writes both."""

    lines: Table[int, SignedLine]
    signed: int = 0

    @command
    def write(self, text: str) -> int:
        self.signed += 1
        return self.lines.add(SignedLine(text, text.upper()))

    @query
    def text(self, number: int) -> str:
        return self.lines[number].text

    @query
    def everything(self) -> tuple[dict[int, SignedLine], int]:
        return dict(self.lines.items()), self.signed


def attempt(connection, machine, text, has_key):
    """Write a line, print the outcome, and return the line's number if it was acknowledged."""
    report = {"text": text, "is_signed": machine is Second, "start_s": time.monotonic()}
    try:
        caller = connection.once(text) if has_key else connection
        report["number"] = caller.execute(machine.write, text)
    except (ClientError, Rejected) as error:
        report |= {"error": repr(error), "is_refused": getattr(error, "outcome_known", True)}
    print(json.dumps(report | {"end_s": time.monotonic()}), flush=True)
    return report.get("number")


def main(url, name, release):
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s %(message)s")
    machine = {"1": First, "2": Second}[release]
    with connect(machine, url).serve() as connection:
        for count in itertools.count():
            # Only a write with a key may be repeated. The others must commit at most once, however
            # often the node sends them.
            text, has_key = f"{name}-{release}-{count}", count % 2 == 0
            while not (number := attempt(connection, machine, text, has_key)) and has_key:
                time.sleep(_PAUSE_S)
            if number:
                try:
                    assert text == connection.query(machine.text, number)
                except ClientError as error:
                    logging.warning("the query has failed: %r", error)
            if select.select([sys.stdin], [], [], _PAUSE_S)[0]:
                return


if __name__ == "__main__":
    main(*sys.argv[1:])
