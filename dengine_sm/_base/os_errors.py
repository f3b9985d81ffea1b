"""The text of an `OSError`, for a message that begins with a path."""

from __future__ import annotations

import os
from pathlib import Path


def reason_of(error: OSError, path: Path) -> str:
    """Return the text of an `OSError` with the files that it names, unless it names only `path`."""
    named = (error.filename, error.filename2)
    files = [os.fsdecode(one) for one in named if isinstance(one, str | bytes | os.PathLike)]
    if not error.strerror or files in ([], [str(path)]):
        return str(error.strerror or error)
    return f"{error.strerror}: {' -> '.join(map(repr, files))}"
