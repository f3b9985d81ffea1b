"""Lists the Python objects of a machine, to find those that a restart or a snapshot changes."""

from __future__ import annotations

import re
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property, lru_cache
from itertools import islice
from types import ModuleType

from dengine_sm._adapters.simple.attributes import attributes_of, slots_of
from dengine_sm._adapters.simple.boundary import authors_object
from dengine_sm.conformance._harness.findings import shown_apart

_NO_STATE = {"dengine_sm", "asyncio", "concurrent", "logging", "pathlib", "threading"}
"""The packages whose objects are not part of a machine's state."""
_NO_HIDDEN_STATE = _NO_STATE | {"_asyncio", "_thread", "queue", "_queue"}
"""The packages whose objects hide no state. A lock is of `_thread`, and a future of `_asyncio`. A
queue either shows its items, or feeds a thread.
"""
_SCALARS = {"datetime", "decimal"}
"""The packages whose objects show their whole value in their `repr`."""
_slots_of: Callable[[type], list[str]] = lru_cache(maxsize=256)(slots_of)


def objects_of(machine: object, most_items: int = 200) -> dict[str, str]:
    """Return the value or the type of each object of a machine, by a path like `self.jobs[3].name`.

    Outer objects come first. A key also has a path with its position, such as
    `self.jobs.keys()[0]`, so that a changed order is a difference. `most_items` is the limit for
    one container.
    """
    objects: dict[str, str] = {}
    seen: dict[int, str] = {}
    with suppress(Exception):  # a thread of the machine may change a container meanwhile
        queue = deque(
            (f"self.{name}", value)
            for name, value in attributes_of(authors_object(machine)).items()
        )
        while queue and len(objects) < 10 * most_items:
            path, value = queue.popleft()
            if isinstance(value, (str, bytes, int, float, bytearray)) or value is None:
                objects[path] = repr(value)
                continue

            package = _package_of(value)
            kind = type(value).__name__
            objects[path] = repr(value) if package in _SCALARS else f"of type {kind}"
            if package in _NO_STATE | _SCALARS or callable(value) or isinstance(value, ModuleType):
                continue

            if seen.setdefault(id(value), path) != path and not isinstance(value, tuple):
                objects[path] += f", the same object as {seen[id(value)]}"
                continue

            if isinstance(value, (dict, list, tuple, set, frozenset, deque)):
                container = f"{path}.keys()" if isinstance(value, dict) else path
                queue += [
                    (f"{container}[{position}]", item)
                    for position, item in enumerate(islice(value, most_items))
                ]
                if len(value) > most_items:
                    queue.append((f"len({path})", len(value)))

            if isinstance(value, dict):
                queue += [
                    (f"{path}[{key!r}]", item)
                    for key, item in islice(dict.items(value), most_items)
                ]

            slots = _slots_of(type(value)) if hasattr(value, "__slots__") else []
            slots = ["maxlen"] if isinstance(value, deque) else slots
            for name in (*getattr(value, "__dict__", ()), *slots):
                if not isinstance(getattr(type(value), name, None), cached_property):
                    queue.append((f"{path}.{name}", getattr(value, name, None)))

    return objects


def changed(old: dict[str, str], new: dict[str, str]) -> list[str]:
    """Return the paths that differ between two results of `objects_of`."""
    return [] if old == new else [path for path in old | new if old.get(path) != new.get(path)]


def shown_changes(one: object, other: object, event: str, ignored: list[str]) -> dict[str, str]:
    """Return a line for each attribute that says how `event` has changed it, or else is empty.

    The paths in `ignored` are left out, and so is an attribute that differs only in them. An
    unchanged attribute that cannot hide any state, such as a lock or a path, is left out too.
    """
    old, new = (objects_of(machine, 20_000) for machine in (one, other))
    paths = defaultdict(list)
    for path in changed(old, new):
        if path not in ignored and not _is_beyond_the_listing(path, old, new):
            paths[_attribute_of(path)].append(path)

    def rank(path: str) -> tuple[bool, bool, bool]:
        """Put a changed value first. A correct machine may sort keys, or load a tuple as a list."""
        is_absent = path not in old or path not in new
        has_other_type = not is_absent and old[path].startswith("of type")
        return is_absent, has_other_type, ".keys()" in path

    unique = {*map(_attribute_of, ignored)}
    lines = {
        name: ""
        for name, value in attributes_of(authors_object(one)).items()
        if name not in unique and _package_of(value) not in _NO_HIDDEN_STATE
    }
    for name, differing in paths.items():
        # If a key is missing, the later keys have only moved up.
        missing = [path for path in differing if ".keys()" in path and path not in new]
        items = [path for path in differing if ".keys()" not in path]
        path = min(items if missing and items else differing, key=rank)
        was, now = shown_apart(old.get(path, "absent"), new.get(path, "absent"))
        is_reordered = Counter(map(old.get, differing)) == Counter(map(new.get, differing))
        how = " in its order" if is_reordered and "absent" not in (was, now) else ""
        part = "it" if path == f"self.{name}" else path
        lines[name] = f"self.{name} differs{how} after {event}: {part} was {was}, and is {now}"
    return lines


def _package_of(value: object) -> str:
    return type(value).__module__.partition(".")[0]


def _attribute_of(path: str) -> str:
    return re.split(r"\W", path.partition("self.")[2])[0]


def _is_beyond_the_listing(path: str, old: dict[str, str], new: dict[str, str]) -> bool:
    """Tell whether an item may only seem absent, because its container has too many to list."""
    length = f"len({path.partition('[')[0]})"
    return any(path not in objects and length in objects for objects in (old, new))
