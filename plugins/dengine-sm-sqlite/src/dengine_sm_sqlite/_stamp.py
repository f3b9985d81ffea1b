"""Tells whether another program has changed the database.

If another program puts back an outdated page, that page passes every check. SQLite has no
checksums, and the page's rows match their own old checksums. But the engine changes the database
file only in a checkpoint. So after each checkpoint, the file `stamp` records the database's
*status*: its inode, modification time and change time.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from struct import Struct, error

_RECORD = Struct("<Qqqq")
"""The content of the file `stamp`: the three parts of the status, and a number of writes.

That number tells how many writes the last finished checkpoint of a running engine has copied. It is
-1 if there is none, or if the engine has closed.
"""


class Stamp:
    """Records the status of a database file, and compares the file with that record.

    A missing or outdated record does no harm: it only makes the next start check the database.
    """

    def __init__(self, database: Path) -> None:
        self._database = database
        self._file = database.with_name("stamp")
        self._known = [0, 0, 0]
        """The status as recorded; 0 for a part that another program has changed."""

    def _status(self) -> list[int]:
        status = self._database.stat()
        return [status.st_ino, status.st_mtime_ns, status.st_ctime_ns]

    def matches(self) -> bool:
        """Tell whether the database has the recorded inode, modification time and change time."""
        with suppress(OSError, error):
            return [*_RECORD.unpack(self._file.read_bytes())[:3]] == self._status()
        return False

    def shows_write_since(self, copied: int) -> bool:
        """Tell whether the database was written after the last checkpoint of a killed engine.

        This is known only if the file has the same inode, and the record is that of the checkpoint
        that ended with `copied` writes.
        """
        with suppress(OSError, error):
            inode, modified_ns, _, recorded = _RECORD.unpack(self._file.read_bytes())
            status = self._status()
            return bool((inode, recorded) == (status[0], copied) and modified_ns != status[1])
        return False

    def accept(self, copied: int) -> None:
        """Record the database's present status, and forget other programs' earlier changes."""
        self._known = [1, 1, 1]
        self.renew(copied)

    def look(self) -> None:
        """Check for another program's change, just before the engine writes to the database.

        The engine's own write would hide such a change. So each part of the status that differs
        from the record is set to 0, and `renew` leaves it at 0.
        """
        with suppress(OSError):
            pairs = zip(self._known, self._status(), strict=True)
            self._known = [known if known == now else 0 for known, now in pairs]

    def renew(self, copied: int) -> None:
        """Record the status after the engine's own write, except for the parts that `look` zeroed.

        `copied` is the number of writes that the last finished checkpoint has copied, or -1.
        """
        with suppress(OSError):
            pairs = zip(self._known, self._status(), strict=True)
            self._known = [known and now for known, now in pairs]
            # The file is overwritten, because ext4 syncs a file that was truncated.
            with open(self._file, "r+b" if self._file.exists() else "wb") as file:
                file.write(_RECORD.pack(*self._known, copied))
                file.truncate()
