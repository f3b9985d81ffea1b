"""Short series of calls that show the ordinary mistakes of an engine, the simplest first.

Each scenario begins on an empty engine, and relies on what the earlier scenarios have tested. So
the first scenario that fails shows the cause, in a history of a few lines.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import partial

from dengine_sm.storage._model import Changes, ModelledEngine

Scenario = Callable[[ModelledEngine], None]

_ROWS = {b"d": b"4", b"b": b"2", b"f": b"6"}
_CHANGES = {b"b": b"new", b"c": b"3", b"d": None}
_UNUSUAL: list[Changes] = [
    {b"a": b""},
    {b"a": "é".encode(), b"b": b"\xff\x80", b"c": b" \0\r\n", b"d": b"007"},
    {b"\xff": b"1", "é".encode(): b"2", b"\x80": b"3", b"z": b"4"},
    {b"a\0b": b"1", b"a\0": b"2", b"a": b"3", b"\0": b"4"},
    {b"a": b"1", b"B": b"2", b"A": b"3", b"a ": b"4"},
    {b"9": b"1", b"10": b"2", b"09": b"3"},
    {b"a/b": b"1", b"a%": b"2", b"a_": b"3", b"a'": b"4"},
]
_READS = (".get", ".get_many", ".scan")


def scenarios(is_durable: bool) -> list[tuple[str, Scenario]]:
    """Return the scenarios in their order, each with the clause that it tests."""

    def writing(*writes: Changes) -> Scenario:
        return partial(_write_and_read, writes, is_durable)

    return [
        ("APPLY-4", partial(_write_and_read, [{b"a": b"1"}, {b"a": b"2"}, {b"a": None}], False)),
        ("APPLY-4", partial(_write_and_read, [{b"absent": None}, {}], False)),
        ("READ-2", _scan_ranges),
        ("SNAP-1", _hold_views),
        ("CRASH-2" if is_durable else "APPLY-4", writing(_ROWS, _CHANGES, {b"d": b"again"})),
        ("APPLY-4", writing({b"a": b"same", b"b": b"same"}, {b"a": None})),
        *(("READ-3", writing(rows)) for rows in _UNUSUAL),
        ("READ-3", writing({b"large": bytes(range(250)) * 1000})),
        ("READ-2", writing({b"row %d" % number: b"%d" % number for number in range(2500)})),
        ("READ-1", _use_another_thread),
    ]


def short_history(calls: Sequence[str]) -> list[str]:
    """Shorten the list of engine calls that is shown when a test of an engine has failed.

    The last call is the one that failed. Earlier reads are left out, and so are views that only
    served those reads. But a read that equals the failed call is kept, because it may have filled a
    cache.
    """
    kept: list[str] = []
    for call in calls[:-1]:
        if call.endswith(".close()") and kept and kept[-1].endswith(".view()"):
            kept.pop()
        elif call == calls[-1] or not call.partition("(")[0].endswith(_READS):
            kept.append(call)
    return [*kept, *calls[-1:]]


def _write_and_read(writes: Sequence[Changes], reopens: bool, engine: ModelledEngine) -> None:
    keys = [*dict.fromkeys(key for rows in writes for key in rows)][-8:]
    engine.compare(keys)
    for rows in writes:
        engine.write(rows)
        engine.compare(keys)
        if reopens:
            engine.reopen()
            engine.compare(keys)


def _scan_ranges(engine: ModelledEngine) -> None:
    """Scan ranges that begin and end before, at, between and after the stored keys."""
    engine.write(_ROWS)
    bounds = [b"", b"a", b"b", b"c", b"f", b"g"]
    engine.compare(bounds[1:])
    view = engine.view()
    for position, start in enumerate(bounds):
        for stop in (None, *reversed(bounds[position:])):
            view.scan(start, stop)


def _hold_views(engine: ModelledEngine) -> None:
    """Check that a view keeps showing the rows that the engine had when the view was opened.

    This must hold even if the view is first read after a write, and after a newer view is closed.
    """
    engine.write(_ROWS)
    old = engine.view()
    engine.write(_CHANGES)
    old.get([*_CHANGES])
    old.scan()
    new = engine.view()
    engine.write({b"f": None})
    new.scan()
    new.close()
    old.scan()


def _use_another_thread(engine: ModelledEngine) -> None:
    engine.note("then, in another thread:")
    with ThreadPoolExecutor(1) as executor:
        executor.submit(copy_context().run, _write_and_read, [_ROWS], False, engine).result()
