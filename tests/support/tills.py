"""Editions of a custom machine that takes a fee from each deposit, and answers with its total."""

import os
import sys

from dengine_sm import Rejected, SimpleStateMachine, connect


class Till(SimpleStateMachine):
    snapshot_format = "till/1"
    fee, total = 1, 0

    def apply(self, command):
        if command == b"refuse":
            raise Rejected(os.urandom(8).hex())  # only the outcome is compared
        if command == b"nothing":
            return None
        self.total += int(command) - self.fee
        return b"%d" % self.total

    def query(self, query):
        return b"%d" % self.total

    def save(self, path):
        path.write_text(str(self.total))

    def load(self, path):
        self.total = int(path.read_text())


class Dearer(Till):
    """A till with a higher fee, whose author has forgotten to raise the version."""

    fee = 10


class Picky(Till):
    """A till with a new general check, under the same version."""

    def apply(self, command):
        if not command.isdigit():
            raise Rejected("expected an amount")
        return super().apply(command)


class Mistyped(Till):
    def apply(self, command):
        return super().apply(command) if self.total < 100 else self.totl


class Raised(Dearer):
    snapshot_format, readable_formats = "till/2", ("till/1",)


class WithReset(Till):
    """A version of the till that only adds a command."""

    snapshot_format = "till/2"
    readable_formats = same_commands_as = ("till/1",)

    def apply(self, command):
        if command != b"refuse":
            return super().apply(command)
        self.total = 0
        return b"0"


if __name__ == "__main__":
    with (till := connect(globals()[sys.argv[1]], sys.argv[2], timeout_s=100)).serve():
        for line in sys.stdin:
            print(int(till.execute(line.strip().encode())), flush=True)
