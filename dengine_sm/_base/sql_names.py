"""Turns the names of users' fields into the names of SQL's tables and columns."""

from collections.abc import Sequence
from itertools import count


def distinct(names: Sequence[str], reserved: str = "\0") -> list[str]:
    """Make names valid and distinct for SQLite, which ignores the case of ASCII letters."""

    def folded(name: str) -> bytes:
        return name.encode().lower()

    valid = [name.replace("\0", "_") for name in names]
    valid = ["_" * folded(name).startswith(reserved.encode()) + name for name in valid]
    wanted, found = {*map(folded, valid)}, dict[bytes, str]()
    for name in valid:
        if folded(name) in found:
            numbered = (f"{name}_{number}" for number in count(2))
            name = next(one for one in numbered if folded(one) not in wanted)
            wanted.add(folded(name))
        found[folded(name)] = name

    return [*found.values()]


def quoted(name: str) -> str:
    """Return a name as an identifier, which no character of the name can end."""
    return '"' + name.replace('"', '""') + '"'
