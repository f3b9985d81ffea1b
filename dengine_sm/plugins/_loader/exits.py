"""Turns a plugin's `sys.exit()` into an error if its exit code would make a check look passed."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from traceback import walk_tb

from dengine_sm._base.reporting.source_lines import running_at
from dengine_sm.errors import ContractViolationError


@contextmanager
def refusing_exits(name: str) -> Iterator[None]:
    """Raise `ContractViolationError` if the block exits with a code that means success."""
    try:
        yield
    except SystemExit as exc:
        # The system keeps only the lowest byte of an exit code.
        if not (exc.code is None or (isinstance(exc.code, int) and exc.code % 256 == 0)):
            raise

        # The innermost place is named, because libraries such as click may have called the plugin.
        places = [running_at([call]) for call in walk_tb(exc.__traceback__)]
        place = next(filter(None, reversed(places)), "")

        finding = f"raised {exc!r}{place}, expected a result or an Exception"
        text = f"{name!r} breaks the contract: {finding}"
        raise ContractViolationError(text, name=name, findings=[finding]) from exc
