"""A custom machine: `watch`, `dengine-sm call`, its own names, and a replay that differs."""

import asyncio
import json
import subprocess
import sys
from contextlib import aclosing, closing

from common import DENGINE_SM, cli
from scripts import has, lines, logged, raises
from served_shop import Sum
from typing_extensions import override

import dengine_sm
from dengine_sm import QueryError, connect, connect_async

assert dengine_sm.__version__ in cli("--version")
KILLED = """
import os, dengine_sm, served_shop
with dengine_sm.connect(served_shop.Sum, "killed/").serve() as total:
    total.execute(b"5")
    os._exit(0)
"""
FLUSHED = []


class Own(Sum):
    """`flush` and `start` are its own methods, and `vars(self)` has only its state."""

    def flush(self):
        self.total = 0

    def start(self, total):
        self.total = total

    def apply(self, command):
        if command == b"again":
            self.flush()
            return self.start(self.total + 100)
        return super().apply(command)

    def save(self, path):
        path.write_text(json.dumps(vars(self)))

    def load(self, path):
        vars(self).update(json.loads(path.read_text()))


class Marked(Sum):
    @override
    def flush(self):
        FLUSHED.append(True)


class Edited(Sum):
    def apply(self, command):
        return super().apply(command + b"0")


async def watch():
    async with connect_async(Sum, "data/") as total, aclosing(total.watch(b"total")) as answers:
        assert await anext(answers) == b"12"
        assert await asyncio.gather(anext(answers), total.execute(b"1")) == [b"13", b"13"]


with connect(Sum, "data/").serve() as total, closing(total.watch(b"total")) as answers:
    assert next(answers) == b"0"
    assert cli("call", "5", "--target", "./data") == "5" and next(answers) == b"5"
    cli("call", "five", "--target", "./data", code=5)
    piped = [*DENGINE_SM, "call", "-", "--target", "./data"]
    assert subprocess.check_output(piped, input=b"7") == b"12" == next(answers)
    raises(QueryError, next, total.watch(b"other"))
    asyncio.run(watch())

for command, expected in ((b"5", b"5"), (b"again", b"100"), (b"1", b"101")):
    with connect(Own, "own/").serve() as total:
        total.execute(command)
        assert total.query(b"total") == expected
with connect(Marked, "marked/").serve() as total:
    FLUSHED.clear()
    total.execute(b"1")
assert FLUSHED

subprocess.run([sys.executable, "-c", KILLED], check=True)
with logged("dengine_sm.node", "WARNING") as warnings, connect(Edited, "killed/").serve() as total:
    difference = total.status()["replay_difference"]
    assert warnings and difference
    has(*lines("status", "--target", "./killed"), replay_difference=difference)
