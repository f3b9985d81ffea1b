"""Recognizes the calls and signatures of d706cf8; the `of_` functions are for `old_arguments`."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

from dengine_sm._compat.names import Arguments, removal, warn

_DECLARED = ("durability", "limits", "keeps_state_in_memory", "detects_damage")
_BACKEND = ("options", "durability", "contract_version", "summary", "limits", "workload")


def of_entry(args: tuple[Any, ...], keywords: dict[str, Any]) -> Arguments:
    """Translate `Entry(index, term, timestamp_ms, data)`."""
    if len(args) + len(keywords) == 4:
        given = dict(zip(("index", "term", "timestamp_ms", "data"), args, strict=False)) | keywords
        if "timestamp_ms" in given and not isinstance(given.get("data", 0), int):
            warn("Entry with one timestamp", "pass time_ms and elapsed_ms")
            given["time_ms"] = given["elapsed_ms"] = given.pop("timestamp_ms")
            return (), given
    return args, keywords


def of_backend(args: tuple[Any, ...], keywords: dict[str, Any]) -> Arguments:
    """Translate a `Backend` with an old keyword, the old order, or a factory that needs options."""
    from dengine_sm.plugins import NoOptions

    has_old_order = len(args) > 2 and isinstance(args[2], type)
    if (len(args) > 2 and not has_old_order) or "survives" in keywords:
        return args, keywords
    names = ("name", "factory", *_BACKEND, *_DECLARED[2:])
    given = dict(**dict(zip(names, args, strict=False)), **keywords)
    declared = {name: given.pop(name) for name in _DECLARED if name in given}
    lacks_options = given.get("options", NoOptions) is NoOptions and _needs_two(
        given.get("factory")
    )
    if not (declared or has_old_order or lacks_options):
        return args, keywords
    from dengine_sm._compat.plugins import translate_backend

    warn("a Backend of contract 1", "pass survives=, and take options only if there are any")
    return (), translate_backend(given, declared)


def _needs_two(factory: Callable[..., Any] | None) -> bool:
    try:
        parameters = inspect.signature(factory).parameters.values() if factory else ()
    except (TypeError, ValueError):
        return False
    return sum(p.default is p.empty and p.kind <= p.POSITIONAL_OR_KEYWORD for p in parameters) == 2


def of_node(args: tuple[Any, ...], keywords: dict[str, Any]) -> Arguments:
    """Refuse `Node(machine, log, config)`."""
    if "machine" in keywords or (args and hasattr(args[0], "apply_chunk")):
        advice = "use NodeBuilder(config).state_machine(machine).build()"
        raise TypeError(removal("Node(machine, log, config)", advice))
    return args, keywords


def of_lock(args: tuple[Any, ...], keywords: dict[str, Any]) -> Arguments:
    """Refuse `DirectoryLock(directory, name, fs)`."""
    if len(args) > 1 or "name" in keywords or "fs" in keywords:
        advice = "use DirectoryLock(directory), which locks its file LOCK"
        raise TypeError(removal("DirectoryLock(directory, name, fs)", advice))
    return args, keywords


def of_block(args: tuple[Any, ...], keywords: dict[str, Any]) -> Arguments:
    """Refuse an `EntryBlock` without its columns, or with one timestamp for each entry."""
    times = args[2] if len(args) > 2 else keywords.get("times")
    if times is None or (type(times) is list and times and isinstance(times[0], int)):
        advice = "use EntryBlock.of(entries), or pass times, a list of (time_ms, elapsed_ms)"
        raise TypeError(removal("EntryBlock(first_index, term, timestamps_ms, payloads)", advice))
    return args, keywords


def lacks_max_bytes(scan_prefix: object) -> bool:
    """Tell whether a method has the signature of `SupportsScanPrefix`."""
    code = getattr(scan_prefix, "__code__", None)  # `inspect.signature` is too slow for every read
    if code is None or code.co_flags & inspect.CO_VARKEYWORDS:
        return False
    return "max_bytes" not in code.co_varnames
