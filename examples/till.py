"""A custom state machine that validates its commands, and applies a retried one only once.

The log keeps a command before `apply` sees it. So the caller validates it by building a `Payment`,
and `apply` does so again, because any process can send bytes.
"""

import json
from pathlib import Path

from pydantic import BaseModel, Field, ValidationError

from dengine_sm import Rejected, SimpleStateMachine


class Payment(BaseModel, extra="forbid"):
    """A command. A retry has the same `request_id`."""

    request_id: str = Field(min_length=1, max_length=64)
    cents: int = Field(gt=0, lt=10**9)


class Till(SimpleStateMachine):
    """Adds up payments, and remembers the answers to the last 100,000 of them."""

    snapshot_format = "till/1"

    def __init__(self) -> None:
        self.total = 0
        self.answers: dict[str, int] = {}  # by request id, the oldest first

    def apply(self, command: bytes) -> bytes:
        """Add a payment, unless its id is known; return the total as it was after it."""
        try:
            payment = Payment.model_validate_json(command)
        except ValidationError as exc:
            raise Rejected("expected request_id and cents") from exc
        if payment.request_id not in self.answers:
            self.total += payment.cents
            self.answers[payment.request_id] = self.total
            if len(self.answers) > 100_000:
                del self.answers[next(iter(self.answers))]
        return b"%d" % self.answers[payment.request_id]

    def query(self, query: bytes) -> bytes:
        """Return the total."""
        return b"%d" % self.total

    def save(self, path: Path) -> None:
        """Write the answers too, because a retry may follow a restart."""
        path.write_text(json.dumps([self.total, self.answers]))

    def load(self, path: Path) -> None:
        """Read what `save` wrote."""
        self.total, self.answers = json.loads(path.read_text())
