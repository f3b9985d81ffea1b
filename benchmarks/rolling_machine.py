"""Two versions of the custom state machine that `rolling.py` upgrades, also with forks."""

from __future__ import annotations

import hashlib
import json
import os
import time
import uuid
from pathlib import Path

from dengine_sm import SimpleStateMachine

PAY = b"pay"
FILL = b"fill"
"""Adds one megabyte to the state."""
OLD_FEE = 1
NEW_FEE = 2
SAVES_VARIABLE = "BENCHMARK_SAVES"
"""Names a file, to which each `save` appends the monotonic times of its start and its end."""

_ROWS_PER_FILL = 1000
_ROW_DIGITS = 988
"""With its key and punctuation, a row then takes about 1,000 bytes of the saved file."""


class Fees(SimpleStateMachine):
    """Books a fee for each payment, and answers with the payment's number and that fee."""

    snapshot_format = "fees/1"

    def __init__(self) -> None:
        self.payments = 0
        self.fees = 0
        self.rows: dict[str, str] = {}
        self.ledger_id = ""

    def fee(self) -> int:
        return OLD_FEE

    def apply(self, command: bytes) -> bytes | None:
        if command == FILL:
            self._fill()
            return None

        fee = self.fee()
        self.payments += 1
        self.fees += fee
        return b"%d %d" % (self.payments, fee)

    def _fill(self) -> None:
        first = len(self.rows)
        for number in range(first, first + _ROWS_PER_FILL):
            digest = hashlib.shake_128(b"%d" % number)
            self.rows[str(number)] = digest.hexdigest(_ROW_DIGITS // 2)

    def query(self, query: bytes) -> bytes:
        return f"{self.payments} {self.fees} {len(self.rows)} {self.ledger_id}".encode()

    def save(self, path: Path) -> None:
        began_s = time.monotonic()
        path.write_text(json.dumps([self.payments, self.fees, self.rows, self.ledger_id]))
        ended_s = time.monotonic()

        with Path(os.environ[SAVES_VARIABLE]).open("a") as saves:
            print(began_s, ended_s, file=saves)

    def load(self, path: Path) -> None:
        self.payments, self.fees, self.rows, self.ledger_id = json.loads(path.read_text())


class RaisedFees(Fees):
    """Books a higher fee from the switch on."""

    snapshot_format = "fees/2"
    readable_formats = ("fees/1",)
    same_commands_as = ("fees/1",)

    def fee(self) -> int:
        return OLD_FEE if self.entry.format == Fees.snapshot_format else NEW_FEE

    def load(self, path: Path) -> None:
        """Draw the id that an old snapshot lacks, so that hosts differ until they have adopted."""
        super().load(path)
        self.ledger_id = self.ledger_id or uuid.uuid4().hex


class ForkableFees(Fees):
    has_forkable_state = True


class ForkableRaisedFees(RaisedFees):
    has_forkable_state = True
