"""The refusals of a user's code that Python could run, but whose meaning is in doubt.

If the right result of such code is known, the node gives that result instead. Only the replay of a
log of `machine NAME/1` refuses nothing, because its calls have to give their earlier results.

The value of a `RefusedCode` is its message, which ends with the remedy. The manual's list of
refusals is generated from the docstrings of the members.
"""

from __future__ import annotations

import inspect
from contextvars import ContextVar
from enum import Enum
from typing import Any

from dengine_sm.application._types.misfits import IS_REPLAYING


class RefusedCode(Enum):
    """The kinds of code that are refused, because they may not do what their author means.

    The line raises `TypeError`, or the class or deploy is refused. That also holds for a test that
    uses the fields of an instance directly, outside of a call.
    """

    TWO_PLACES = (
        "{call} stores one {} object in two places, {}. From the next command on they would be two "
        "objects, so a change of one would not reach the other. Store a key, or a copy.deepcopy"
    )
    """A record is a row or the value of a field, and a command stores it in a second place too.

    Store a key, or a `copy.deepcopy`. Moving a record is no error, and `table.add(table[key])`
    stores a copy. This is checked when the command ends; after a test's direct change, it is
    checked when the next call begins.
    """

    REMOVED_IN_LOOP = (
        "a loop over the list {0} goes on after an item was removed, so it would skip items. Loop "
        "over a copy, as in list(self.{0}), or leave the loop after the removal"
    )
    """A loop over a list field goes on after an item was removed from the list.

    Python would skip items. Loop over a `list(...)` of the field or over `reversed(...)`, or leave
    the loop with `break` or `return`.
    """

    INEXACT_LOOKUP = (
        "a {0} is looked up among {1} values, but 4.99 does not equal Decimal('4.99'). Pass a {1}"
    )
    """A `float` is looked up among a table's keys or indexed values that are `Decimal`s.

    It would miss the row that it seems to name, also as a bound or as a part of a tuple. Pass a
    `Decimal`. Likewise, a `Decimal` that equals no `float` is refused among floats.
    """

    INVALID_ROW = (
        "an index is read while a changed row has an invalid value, so the lookup would find that "
        "row as it was before. Complete the change before the lookup"
    )
    """An index is read while a row that was changed in place has a value of the wrong type.

    The lookup would find the row as it was before the change. Complete the change first.
    """

    UNNAMED_ZONE = (
        "a datetime has a zone with summer time, of the class {}, whose name is not known or "
        "does not fit its offset. Only the offset could be kept, so adding days to it would ignore "
        "a change of the clocks. Use zoneinfo.ZoneInfo"
    )
    """A `datetime` has a zone with daylight saving time, and the zone has no known name.

    Examples are dateutil's `tzlocal()`, and a pytz zone without `localize`. The zone could not be
    stored. Use `ZoneInfo`. A value that is already stored with only its offset stays readable.
    """

    AMBIGUOUS_JSON = (
        "a JSON value matches both {} and {}. Give each record a Literal field with a value of its "
        "own, put str, dict or JSON last, or use separate parameters"
    )
    """A JSON argument matches two members of a union.

    Examples are two records with the same fields, a record that needs defaults before another that
    matches, and `str` before `date` or an enum. The value is refused as a wrong argument. Give each
    record a `Literal` field, and put `str` last. Python callers are not affected, because their
    calls name the member.
    """

    CRASHED_VALIDATOR = (
        "a validator of {} raised {}. Let it accept its own result, and raise ValueError to refuse "
        "a value"
    )
    """A validator of an argument crashes when it runs again before the call.

    For example, it splits `"a,b"` the first time, and gets the list the second time. Its remaining
    checks have not run, so the argument is refused. Let it accept its own result, and raise
    `ValueError` to refuse a value.
    """

    UNSTORED_ATTRIBUTE = (
        "{}. If it is a constant, write its name in capitals, or mark it as a ClassVar"
    )
    """A class has a mutable attribute that is neither a field nor a constant.

    An example is `cache = {}` in the class or in a plain mixin. It is not stored, so its changes
    would be lost at a restart. Annotate it to make it a field. A name in capitals, a `ClassVar` and
    a `cached_property` count as constants. In place of a cache, put `functools.cache` on the method
    that computes its values.
    """

    CRON_WITH_SECONDS = (
        "the cron expression {!r} has six fields, so its first field is the second, not the "
        "minute; its next runs would be {}. Write five fields, or use @every for seconds"
    )
    """A cron expression has six fields.

    Its first field would be the second, not the minute. Write five fields, or use `@every`.
    """

    HIDDEN_SCHEDULE = (
        "the periodic command {} would never run, because a decorator above @every or @cron "
        "hides it. Write that decorator below @command"
    )
    """Another decorator is written above `@every` or `@cron`.

    The class would have no such command, and its schedule would never run. Write that decorator
    below `@command`.
    """

    TASKS_OF_ONE_NAME = (
        "several tasks of this module have the name {}, so the last one would run in place of all. "
        "Define one task, and pass what differs as an argument"
    )
    """A factory makes several tasks of one name.

    A stored task finds its function by name, so `after_commit` refuses all but the last one. A
    command cannot make another, nor can a process that serves pending runs or stands by for them.
    Define one task, and pass what differs as an argument. A test's fixture may define its task
    again after the last test has closed its connection; pending runs then get the new function.
    """

    def text(self, *details: str, function: Any = None) -> str:
        """Return the message, with `details` and the name of `function` filled in."""
        return self.value.format(*details, call=getattr(function, "__qualname__", "this code"))


class RefusedCodeError(TypeError):
    """Code is refused, because it may not do what its author means."""


RUNNING: ContextVar[Any] = ContextVar("scope")
"""The `Scope` of the command or query that is running."""


def refuse(kind: RefusedCode, *details: str, line: str = "") -> None:
    """Raise `RefusedCodeError`, unless the calls in a log of `machine NAME/1` are being replayed.

    Args:
        kind: what is refused.
        *details: the names to fill into its message. They must hold no stored values, which would
            leak into logs.
        line: the file and line of the refused code, if the traceback does not show them.
    """
    if IS_REPLAYING.get():
        return

    function = getattr(RUNNING.get(None), "function", None)
    text = kind.text(*details, function=function)
    raise RefusedCodeError(f"{line}: {text}" if line else text)


def running_name() -> str:
    """Return the name of the outermost running command or query, to show in a warning."""
    function = getattr(RUNNING.get(None), "function", None)
    return getattr(function, "__qualname__", "code outside of a command")


def first_line(function: Any) -> str:
    """Return the file and line of a function's definition, or "" if it has no Python code."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    return f"{code.co_filename}:{code.co_firstlineno}" if code else ""
