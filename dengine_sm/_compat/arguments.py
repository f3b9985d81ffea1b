"""Recognizes constructor calls that were written for the first 0.1 preview.

The functions whose names begin with `of_` translate or refuse arguments for `old_arguments`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from types import MethodType
from typing import Any

from dengine_sm._base.deprecation import Arguments, removal, warn
from dengine_sm._base.signatures import signature_of

_NONE: Any = object()
_DECLARED = ("durability", "limits", "keeps_state_in_memory", "detects_damage")
_BACKEND = ("options", "durability", "contract_version", "summary", "limits", "workload")


def entry_constructor(current: Callable[..., None]) -> Callable[..., None]:
    """Return an `__init__` that also takes `Entry(index, term, timestamp_ms, data)`."""

    @functools.wraps(current)
    def construct(
        self: object,
        index: int,
        term: int,
        time_ms: Any = _NONE,
        elapsed_ms: Any = _NONE,
        data: Any = _NONE,
        *,
        format: str = "",
        timestamp_ms: Any = _NONE,
    ) -> None:
        if data is _NONE or elapsed_ms is _NONE or time_ms is _NONE or timestamp_ms is not _NONE:
            given = [one for one in (timestamp_ms, time_ms, elapsed_ms, data) if one is not _NONE]
            if len(given) != 2 or isinstance(given[1], int) or given[0] is elapsed_ms:
                raise TypeError("expected Entry(index, term, time_ms, elapsed_ms, data)")
            warn("Entry with one timestamp", "pass time_ms and elapsed_ms")
            time_ms, elapsed_ms, data = given[0], *given
        current(self, index, term, time_ms, elapsed_ms, data, format=format)

    return construct


def key_value_constructor(current: Callable[..., None]) -> Callable[..., None]:
    """Return an `__init__` that also takes `KeyValueStateMachine(store, limits=...)`."""

    @functools.wraps(current)
    def construct(self: Any, *args: Any, **keywords: Any) -> None:
        if "store" in keywords or (args and hasattr(args[0], "get_internal")):
            from dengine_sm._compat.stores import machine_arguments

            args, keywords = machine_arguments(*args, **keywords), {}
        current(self, *args, **keywords)
        if self._external is not None:
            self.apply_chunk = MethodType(_apply_new, self)

    return construct


async def _apply_new(machine: Any, chunk: Any) -> Any:
    """Apply a chunk as the old `apply_chunk` did, for callers other than a node.

    Entries that were applied before get the outcome `DUPLICATE`, and a gap is refused.
    """
    from dengine_sm._compat.application import _DUPLICATE, _first_new
    from dengine_sm.contract import ApplyResult

    apply = type(machine).apply_chunk
    if machine._storage.failure or (chunk and chunk[0].index == machine.last_applied().index + 1):
        return await apply(machine, chunk)
    entries = list(chunk)
    start = _first_new(entries, machine.last_applied())
    results = await apply(machine, entries[start:]) if entries[start:] else []
    return [*(ApplyResult(entry.index, _DUPLICATE) for entry in entries[:start]), *results]


def of_backend(args: tuple[Any, ...], keywords: dict[str, Any]) -> Arguments:
    """Translate the arguments of a `Backend` that was written for version 1 of the contract.

    Such a call has an old keyword, the old order of arguments, or a factory that always takes
    options.
    """
    from dengine_sm.plugins import NoOptions

    has_old_order = len(args) > 2 and isinstance(args[2], type)
    if (len(args) > 2 and not has_old_order) or "survives" in keywords:
        return args, keywords
    names = ("name", "factory", *_BACKEND, *_DECLARED[2:])
    given = dict(**dict(zip(names, args, strict=False)), **keywords)
    declared = {name: given.pop(name) for name in _DECLARED if name in given}
    needs_options = given.get("options", NoOptions) is NoOptions and _needs_two(
        given.get("factory")
    )
    if not (declared or has_old_order or needs_options):
        return args, keywords
    from dengine_sm._compat.plugins import translate_backend

    warn("a Backend of contract 1", "pass survives=, and take options only if there are any")
    return (), translate_backend(given, declared)


def _needs_two(factory: Callable[..., Any] | None) -> bool:
    try:
        parameters = signature_of(factory).parameters.values() if factory else ()
    except (TypeError, ValueError):
        return False
    if sum(p.default is p.empty and p.kind <= p.POSITIONAL_OR_KEYWORD for p in parameters) != 2:
        return False
    from dengine_sm._simple.plain import plain_class_of

    return plain_class_of(factory) is None


def of_node(args: tuple[Any, ...], keywords: dict[str, Any]) -> Arguments:
    """Refuse the removed form `Node(machine, log, config)`; return other arguments unchanged."""
    if "machine" in keywords or (args and hasattr(args[0], "apply_chunk")):
        advice = "use NodeBuilder(config).state_machine(machine).build()"
        raise TypeError(removal("Node(machine, log, config)", advice))
    return args, keywords


def of_lock(args: tuple[Any, ...], keywords: dict[str, Any]) -> Arguments:
    """Refuse the removed form `DirectoryLock(directory, name, fs)`; pass other arguments on."""
    if len(args) > 1 or "name" in keywords or "fs" in keywords:
        advice = "use DirectoryLock(directory), or dengine_sm_legacy.files.DirectoryLock"
        raise TypeError(removal("DirectoryLock(directory, name, fs)", advice))
    return args, keywords
