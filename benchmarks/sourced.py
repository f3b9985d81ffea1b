"""The shop of `applications.py` on the library eventsourcing: an aggregate for each order."""

from __future__ import annotations

from pathlib import Path

from eventsourcing.application import Application
from eventsourcing.domain import Aggregate


class Placed(Aggregate):
    def __init__(self, email: str, cents: int, note: str) -> None:
        self.email, self.cents, self.note = email, cents, note


def open_application(file: Path) -> Application:
    """Store events in SQLite, which syncs each commit."""
    return Application(
        env={"PERSISTENCE_MODULE": "eventsourcing.sqlite", "SQLITE_DBNAME": str(file)}
    )
