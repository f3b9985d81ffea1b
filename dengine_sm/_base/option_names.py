"""The names of a plugin's options, as a directory, a shared log and a backup file note them.

The values are never stored, because they may be secrets. `node/_state/noted_options.py` has the
rule that these names serve.
"""

from __future__ import annotations

import attrs

_VERSION = 1


@attrs.frozen
class NotedOptions:
    """The options of a backend that were set to other values than their defaults."""

    backend: str = ""
    names: frozenset[str] = frozenset()

    def __bool__(self) -> bool:
        return bool(self.names)

    def __str__(self) -> str:
        noun = "option" if len(self.names) == 1 else "options"
        return f"the {noun} {', '.join(sorted(self.names))} of {self.backend!r}"

    def __or__(self, other: NotedOptions) -> NotedOptions:
        """Return the names of both notes, under the first backend that has any."""
        return NotedOptions(self.backend if self else other.backend, self.names | other.names)

    def as_stored(self) -> list[object]:
        """Return the value that is stored as CBOR."""
        return [_VERSION, self.backend, sorted(self.names)]


def options_from(stored: object) -> NotedOptions | None:
    """Return the note whose `as_stored` is `stored`; None for any other value or version."""
    match stored:
        case [int(version), str(backend), list(names)] if version == _VERSION:
            return NotedOptions(backend, frozenset(map(str, names)))
    return None
