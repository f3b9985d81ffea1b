"""Turns the names of users' fields into the names of SQL's tables and columns."""

from collections.abc import Sequence
from itertools import count


def distinct(names: Sequence[str], reserved: str = "\0") -> list[str]:
    """Make names valid and distinct for SQLite, which ignores the case of ASCII letters.

    A name that begins with `reserved`, such as `sqlite_`, gets a leading underscore. A repeated
    name gets a number, such as `_2`.
    """

    def folded(name: str) -> bytes:
        return name.encode().lower()

    valid_names = [name.replace("\0", "_") for name in names]
    valid_names = [
        f"_{name}" if folded(name).startswith(reserved.encode()) else name for name in valid_names
    ]

    taken_names = {*map(folded, valid_names)}
    chosen_names: dict[bytes, str] = {}
    for name in valid_names:
        if folded(name) in chosen_names:
            numbered = (f"{name}_{number}" for number in count(2))
            name = next(candidate for candidate in numbered if folded(candidate) not in taken_names)
            taken_names.add(folded(name))
        chosen_names[folded(name)] = name

    return [*chosen_names.values()]


def quoted(name: str) -> str:
    """Return a name as a quoted SQL identifier, with any quotes in the name escaped."""
    return '"' + name.replace('"', '""') + '"'
