"""Recognises the old call `KeyValueStateMachine(store, limits=...)`."""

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
