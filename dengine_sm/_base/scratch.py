"""A temporary directory for code that usually writes nothing to it."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory


@contextmanager
def scratch_directory(prefix: str = "dengine-sm-") -> Iterator[Path]:
    """Yield a temporary directory; if none can be made, a path under which every write fails."""
    with ExitStack() as stack:
        try:
            path = stack.enter_context(TemporaryDirectory("", prefix, ignore_cleanup_errors=True))
        except OSError:
            path = f"{os.devnull}/no temporary directory can be made, set TMPDIR"
        yield Path(path)
