"""A custom state machine that adds numbers, in several versions, and as the backend `sum`."""

import json
import os
import signal
import sys

import attrs

from dengine_sm import Backend, Rejected, SimpleStateMachine, StorageError, connect, hookimpl


class Sum(SimpleStateMachine):
    snapshot_format = "sum/1"
    factor = 1

    def __init__(self, directory, start=0):
        self.total = start

    def apply(self, command):
        word, _, rest = command.partition(b" ")
        if word == b"reject":
            raise Rejected(rest.decode())
        if word == b"echo":
            return rest
        if word == b"kill" and __name__ == "__main__":  # after the commit, before the answer
            os.kill(os.getpid(), signal.SIGKILL)
        if word == b"divide":
            self.total //= int(rest)
        elif word in (b"add", b"kill"):
            self.total += int(rest) * (1 if self.entry.format == "sum/1" else self.factor)
        else:
            return None
        return b"%d" % self.total

    def query(self, query):
        return {b"total": b"%d" % self.total, b"code": self.snapshot_format.encode()}[query]

    def save(self, path):
        path.write_text(str(self.total))

    def load(self, path):
        self.total = int(path.read_text())


class Hundreds(Sum):
    snapshot_format, readable_formats = "sum/2", ("sum/1",)
    factor = 100


@attrs.frozen
class Options:
    start: int = 0


@hookimpl
def dengine_sm_backends():
    return [Backend("sum", lambda path, options: Sum(path, options.start), options=Options)]


if __name__ == "__main__":
    with connect(Sum, sys.argv[1]).serve():
        print("primary", flush=True)
        sys.stdin.read()


class Brittle(Sum):
    """It has a command for each kind of exception that would fill a log."""

    def apply(self, command):
        match command.split()[0]:
            case b"deep":
                self.descend()
            case b"chained":
                self.chain(20)
            case b"group":
                raise ExceptionGroup("many", [*map(KeyError, range(50))])  # group
            case b"wordy":
                raise ValueError("a line\n" * 10_000)  # wordy
            case b"secret":
                int(command)  # secret
            case b"storage":
                raise StorageError("a line\n" * 10_000)  # storage
        return super().apply(command)

    def descend(self, depth=100):
        return [self.descend(depth - 1) for _ in "x"] if depth else json.loads("")  # deep

    def chain(self, depth):
        try:
            self.chain(depth - 1) if depth else self.descend()
        except ValueError as exc:
            raise ValueError(depth) from exc  # chained
