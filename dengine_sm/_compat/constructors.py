"""The old `KeyValueStateMachine(store, limits=...)`; its adapters are imported on demand."""

from __future__ import annotations

import functools
import pkgutil
from typing import Any, cast

from dengine_sm._compat.names import Decorated


def accepts_store(constructor: Decorated) -> Decorated:
    """Make the constructor accept a `KeyValueStore` in place of directory and engine."""

    @functools.wraps(constructor)
    def construct(self: object, *args: Any, **keywords: Any) -> None:
        if "store" in keywords or (args and hasattr(args[0], "get_internal")):
            translate = pkgutil.resolve_name("dengine_sm._compat.stores:machine_arguments")
            args, keywords = translate(*args, **keywords), {}
        constructor(self, *args, **keywords)

    return cast("Decorated", construct)


async def apply_new(machine: Any, chunk: Any) -> list[Any]:
    """Skip entries that were applied before, and refuse gaps, for callers other than a node."""
    from dengine_sm._compat.application import _DUPLICATE, _first_new
    from dengine_sm.contract import ApplyResult

    entries = list(chunk)
    start = _first_new(entries, machine.last_applied())
    results = await machine.apply_chunk(entries[start:]) if entries[start:] else []
    return [*(ApplyResult(entry.index, _DUPLICATE) for entry in entries[:start]), *results]
