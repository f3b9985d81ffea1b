"""Finds stored tasks by their ids, for one command that may cancel many of them."""

from __future__ import annotations

from typing import Any

from dengine_sm.application._containers.table import Table
from dengine_sm.application._model.task_records import StoredTask


class TaskSearch:
    """Finds tasks by id, scanning their tables only as far as needed.

    It remembers the key of each task that it passes, so that many lookups share one scan.
    """

    def __init__(self, *tables: Table[Any, StoredTask]) -> None:
        self.keys: dict[str, Any] = {}
        """The key of each task that the scan has passed or the command has added, by its id."""
        self._unread: list[tuple[Table[Any, StoredTask], Any]] = [(table, None) for table in tables]
        """Each table that is not fully scanned, with the key at which to resume. A key is kept
        instead of an iterator, which would not survive the rollback of an inner command.
        """

    def key_of(self, id: str) -> Any:
        """Return the key under which a task is or was stored; None if there was no such task."""
        while id not in self.keys and self._unread:
            table, start = self._unread[0]
            for key, stored in table.range(start):
                self.keys[stored.id] = key
                if stored.id == id:
                    self._unread[0] = table, key
                    return key
            del self._unread[0]
        return self.keys.get(id)
