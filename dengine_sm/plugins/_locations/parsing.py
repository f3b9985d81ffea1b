"""Parses a *location*: a text or a path that says where the data is.

`connect`, the configuration and the command line all use this parser.

Parsing looks at the text and at the local file system. It creates nothing, and touches no network.

A text that looks like the address of a database never becomes a new directory: `key=value` pairs, a
JDBC URL, `HOST:PORT/NAME`, an unexpanded `$(NAME)`, or a URL that was made a `Path`. If a directory
with data has such a name, or a literal name such as `~/data`, it opens with a warning. The operator
should then stop the node and rename it.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from enum import Enum
from pathlib import Path
from urllib.parse import unquote, urlsplit

import attrs

from dengine_sm._base.text import inputs
from dengine_sm._base.text.location_text import (
    EMPTY,
    directory_path,
    expanded,
    is_address,
    is_of_a_node,
    is_url,
)
from dengine_sm._base.text.password_masking import shown_location as shown
from dengine_sm.errors import ConfigError
from dengine_sm.files import is_clutter, storage_errors

_BRANCH = "[0-9]" * 8


class Kind(Enum):
    """What a location can be; the values are for messages."""

    DIRECTORY = "a data directory"
    LOG = "the URL of a log"
    BACKUP = "a continuous backup"
    ARCHIVE = "a backup file"
    CONFIG = "a configuration file"
    SERVERS = "the address of a server"


@attrs.frozen
class Location:
    """A place where data is stored, or will be. Neither `str` nor `repr` shows a password."""

    kind: Kind
    text: str = attrs.field(repr=False)
    """The path, the URL or the addresses, with variables and `~` expanded."""

    def __str__(self) -> str:
        return shown(self.text)

    @property
    def path(self) -> Path:
        """The location as a `Path`, which is meaningful only if it is not a URL or an address."""
        return Path(self.text)

    @property
    def is_local(self) -> bool:
        """Whether the location is a path, and not a URL or the address of a server."""
        return self.kind is not Kind.SERVERS and not inputs.scheme(self.text)

    def require_data(self) -> None:
        """Raise `ConfigError` if this is a missing path, or a directory without a node's data."""
        if inputs.scheme(self.text) == "file" and not urlsplit(self.text).netloc:
            path = unquote(urlsplit(self.text).path)
        elif self.is_local:
            path = self.text
        else:
            return

        if not os.path.exists(path):
            advice = "; a server is HOST:PORT" * path.isalnum()
            raise ConfigError(
                f"{shown(path)}: does not exist, and so holds no data. Check the path, and that "
                f"its disk is mounted{advice}"
            )

        if self.kind is Kind.DIRECTORY and not is_of_a_node(self.path):
            with storage_errors(self.path, "open"):
                names = [name for name in os.listdir(self.text) if not is_clutter(name)]
            raise ConfigError(
                f"{no_backup(self, names)}; that is not a data directory of dengine-sm. Check the "
                "path, and that its disk is mounted"
            )


def parse(given: str | os.PathLike[str]) -> Location:
    """Return the `Location` that a text or a path names; only a text has its variables expanded.

    Raises:
        ConfigError: the text is empty or malformed, or has a variable that is not set.
    """
    if not isinstance(given, str):
        return _at(os.fspath(given))

    text = expanded(given)
    if not text.strip():
        raise ConfigError(EMPTY)

    if is_url(text):
        return Location(Kind.BACKUP if _is_backup_scheme(text) else Kind.LOG, text)
    if is_address(text):
        return Location(Kind.SERVERS, text)
    return _at(text)


def _is_backup_scheme(url: str) -> bool:
    from dengine_sm.plugins._loader.discovery import is_backup_scheme

    scheme = inputs.scheme(url).partition("+")[0]
    return scheme == "file" or is_backup_scheme(scheme)


def _at(text: str) -> Location:
    path = directory_path(text)
    if os.path.isdir(path):
        kind = Kind.BACKUP if _is_continuous(path) else Kind.DIRECTORY
    elif path.suffix.lower() == ".toml":
        kind = Kind.CONFIG
    else:
        kind = Kind.ARCHIVE if os.path.exists(path) else Kind.DIRECTORY
    return Location(kind, str(path))


def _is_continuous(path: Path) -> bool:
    if os.path.exists(path / "STATE"):
        return False
    patterns = (f"{kind}/{_BRANCH}" for kind in ("branches", "log", "snapshots"))
    return any(next(path.glob(pattern), None) for pattern in patterns)


def no_backup(place: object, names: Iterable[str]) -> str:
    """Return the error message for a directory or URL that holds neither data nor a backup.

    `names` are the files that were found there. The message lists a few, to help spot a wrong path.
    """
    examples = ", ".join(map(repr, sorted({name.partition("/")[0] for name in names})[:4]))
    contents = f"it holds {examples}" if examples else "it is empty"
    return f"{place}: holds no data, and has no backup: {contents}"
