"""A small custom state machine, for the kit."""

from pathlib import Path

from dengine_sm import Rejected, SimpleStateMachine

_MOST_DIGITS = 18


class Wallet(SimpleStateMachine):
    total = 0

    def apply(self, command: bytes) -> bytes:
        if not command.isdigit() or len(command) > _MOST_DIGITS:
            raise Rejected("expected an amount")

        self.total += int(command)
        return b"%d" % self.total

    def query(self, query: bytes) -> bytes:
        return b"%d" % self.total

    def save(self, path: Path) -> None:
        path.write_text(str(self.total))

    def load(self, path: Path) -> None:
        self.total = int(path.read_text())
