"""The warnings about a user's code that can run, but may not do what its author means.

If the right result of such code is known, the node gives that result. If data would be lost, the
node refuses the call. Every other case goes through `warn`, which warns, or raises if the machine
is strict. A warning goes to `logging` and not to `warnings`, so that `-W error` stops no program.

The value of a `WarningKind` is its message, which ends with the remedy. The manual's list of
warnings is generated from the docstrings of the members.
"""

from __future__ import annotations

import inspect
import sys
from contextvars import ContextVar
from enum import Enum
from types import FrameType
from typing import Any, NamedTuple, Protocol

from dengine_sm._base.log_once import warn_once


class WarningKind(Enum):
    """The warnings about code that can run, but may not do what its author means.

    Such code runs, and logs one warning with your line and the remedy. For a command, the warning
    is in the log of the process that runs the node.

    In a machine with `strict=True`, each is an error unless its description says otherwise: the
    line raises `TypeError`, or the class or deploy is refused. A test that uses the fields of an
    instance directly, outside of a call, gets only warnings.
    """

    TWO_PLACES = (
        "{call} stores one {} object in two places, {}. From the next command on they are two "
        "objects, so a change of one does not reach the other. Store a key, or a copy.deepcopy"
    )
    """A command stores one mutable object in two places.

    They are two objects in the next command. Store a key, or a `copy.deepcopy`.
    """

    NONE_IN_RANGE = (
        "this range of {} includes rows with None, which sorts before all values. Pass "
        "include_none=False to leave them out, or include_none=True to keep them"
    )
    """A range with a bound meets a row that has `None` in the field.

    The range includes the row, because `None` sorts first. Pass `include_none=False` or
    `include_none=True`.
    """

    SECOND_LOOP = (
        "a second loop over one {0}() of a selection continues where the first one stopped. To "
        "start again, keep list(selection.{0}()), or use strict=True; to continue, keep "
        "iter(selection.{0}())"
    )
    """A second loop runs over one `keys()` or `values()` of a selection.

    It continues where the first loop stopped, unless `len`, `list` or `sorted` has been applied to
    the view. Keep a `list(...)` to loop again, or an `iter(...)` to continue. In a call of a strict
    machine this is no error: each loop starts at the first row.
    """

    GROWN_LIST = (
        "a loop over the list {} has not visited the items that were added in the loop. To visit "
        "them, use 'while' with an index; otherwise loop over a copy"
    )
    """A loop adds items to the list that it runs over.

    The loop misses them. Use `while`, or loop over a copy.
    """

    INVALID_ROW = (
        "an index is read while a changed row has an invalid value, so the lookup finds that row "
        "as it was before. Complete the change before the lookup"
    )
    """An index is read while a row that was changed in place has a value of the wrong type.

    The lookup finds the row as it was before the change. Complete the change first.
    """

    UNNAMED_ZONE = (
        "a datetime has a zone with summer time, of the class {}, whose name is not known or "
        "does not fit its offset. Only the offset is kept, so adding days to it ignores a change "
        "of the clocks. Use zoneinfo.ZoneInfo"
    )
    """A `datetime` has a zone with daylight saving time, and the zone has no known name.

    Examples are dateutil's `tzlocal()`, and a pytz zone without `localize`. The instant and the
    offset are kept, but not the zone. Use `ZoneInfo`.
    """

    AMBIGUOUS_JSON = (
        "a JSON value matches both {} and {}, and is read as the first. Give each record a Literal "
        "field with a value of its own, put str, dict or JSON last, or use separate parameters"
    )
    """A JSON argument matches two members of a union.

    Examples are two records with the same fields, a record that needs defaults before another that
    matches, and `str` before `date` or an enum. The value is read as the first member; a strict
    machine refuses it as a wrong argument. Give each record a `Literal` field, and put `str` last.
    Python callers are not affected, because their calls name the member.
    """

    CRASHED_VALIDATOR = (
        "a validator of {} raised {} when it ran again on an argument, so its remaining checks "
        "were skipped. Let it accept its own result, and raise ValueError to refuse a value"
    )
    """A validator of an argument crashes when it runs again before the call.

    For example, it splits `"a,b"` the first time, and gets the list the second time. Its remaining
    checks are skipped. Let it accept its own result, and raise `ValueError` to refuse a value.

    These errors count as such a crash, and all others refuse the call:

    - A `TypeError` or `AttributeError` from Python or a library, in `__post_init__` or in a
      pydantic validator whose mode is not `after`. In such a validator, a `LookupError` counts too.
    - Any `TypeError`, `AttributeError` or `LookupError` of a frozen record whose values are all
      immutable, because that record cannot have changed.
    - In a `Node`, an in-memory instance or a local query, any error but `ValueError`,
      `AssertionError`, `Rejected` or that of an attrs validator.

    An attrs class without `__attrs_post_init__` converts nothing the second time, so its errors
    always refuse the call.
    """

    UNSTORED_ATTRIBUTE = "{}. If it is a constant or a cache, mark it as a ClassVar"
    """A class has a mutable attribute that is neither a field nor a `ClassVar`.

    An example is `cache = {}` in the class or in a plain mixin. It is not stored, so its changes
    are lost at a restart. Annotate it, or mark it as a `ClassVar`. Attributes are checked when the
    class is defined, and the value of a `cached_property` when it is computed.
    """

    CRON_WITH_SECONDS = (
        "the cron expression {!r} has six fields, so its first field is the second, not the "
        "minute; its next runs are {}. Write five fields, or use @every for seconds"
    )
    """A cron expression has six fields.

    Its first field is then the second, not the minute. Write five fields, or use `@every`.
    """

    HIDDEN_SCHEDULE = (
        "the periodic command {call} never runs, because a decorator above @every or @cron hides "
        "it. Write that decorator below @command"
    )
    """Another decorator is written above `@every` or `@cron`.

    The class then has no such command, and its schedule never runs. Write that decorator below
    `@command`. This is only a warning in a strict machine too.
    """

    TASKS_OF_ONE_NAME = (
        "several tasks of this module have the name {}, so the last one runs in place of all. "
        "Define one task, and pass what differs as an argument"
    )
    """A factory makes several tasks of one name.

    A stored task finds its function by name, so the last one runs in place of all. Define one task,
    and pass what differs as an argument. This is only a warning in a strict machine too.
    """

    SHARED_DEFAULT = (
        "{}: existing rows, and rows that older code inserts, share one value of its factory. "
        "Deploy the field with a constant default, and set it with a command"
    )
    """A deploy adds a field whose default comes from a factory, such as `uuid4`.

    All existing rows share one value. Add the field with a constant default, and then set it with a
    command.
    """

    OMITTED_KEY = (
        "{}: an older caller omits this optional key, so storing its argument removes the key. "
        "Keep the value in a field of its own"
    )
    """A deploy adds a `NotRequired` key to a `TypedDict`.

    An older caller omits the key, so storing its argument removes the key. Use a field of a record
    instead.
    """

    UNFIT_EXTRA = (
        "{}: a row has an extra key of that name with a value of another type. The field has its "
        "default there, and model_extra has the stored value. Give the field another name"
    )
    """A stored model has an extra key with the name of a new field, but with another type.

    The field has its default in that row. Give the field another name.
    """

    MAY_BE_COPY = (
        "{call} is missing the field {}, and has stored a record that may be a copy of another. A "
        "copy does not get the original's value in that field. Store the original instead"
    )
    """Old code overwrites or removes a record, and stores what may be a copy of it.

    The copy does not get the fields that newer code has added to the original. Store the original.
    This also holds when a record was read with `at=`, from a backup or from a restored directory,
    and the same process stores a copy.
    """

    EQUALS_PAST = (
        "{call} is missing the field {}, and has stored a record that may be a copy of one that "
        "was read in the past, because they are equal. Unless it is new, store the original"
    )
    """Old code stores a record that equals one that it has read in the past.

    Unless it is new, store the original. This is only a warning in a strict machine too.
    """

    MAY_BE_RESENT = (
        "{call} removes a record with a value in {}, and inserts a similar one from a caller that "
        "is missing this field. If that is the same record, move the stored one instead"
    )
    """A command removes a record, and inserts a similar one from an older caller.

    The caller does not know the newer fields, so the new record has their defaults. Move the stored
    record instead.
    """

    MAY_BE_MOVED = (
        "{call} removes a record with a value in {}, and stores another without that value. If "
        "that is the same record, move the stored one and then change it"
    )
    """A command removes a record that has a newer field, and stores another without it.

    The value of that field is gone, which is right only if the records are unrelated. Otherwise,
    move the stored record, and then change it. This is only a warning in a strict machine too.
    """

    MAY_BE_DEFAULT = (
        "{call} has changed {} for an older caller, whose argument has only the default in that "
        "field. If the new value depends on it, read the stored value instead"
    )
    """A command changes a field of an argument, and its older caller has omitted that field.

    The new value may depend on the field's default. Compute it from the stored value instead.
    """

    UNDEPLOYED_CODE = (
        "{call} runs in a process that is not the service, and whose code is not the deployed "
        "code: {}. Run the script from the deployed code; other code is deployed by the service, "
        "when it calls serve()"
    )
    """A command runs outside the service, with code that is not the deployed code.

    This happens when a script from an edited checkout sends a command on a shared log: the script's
    code runs the command. A strict machine raises `CodeNotDeployed` instead. Run the script from
    the deployed code.
    """

    UNENFORCED_INDEX = (
        "a command writes values of the unique index {!r}, whose deploy has to wait or has failed, "
        "so nothing refuses a duplicate. Deploy the index alone, before the code that relies on it"
    )
    """A command writes a value of a new unique index, whose deploy waits or has failed.

    Nothing refuses a duplicate. A strict machine raises `DeployPending` instead. Deploy the index
    alone, before the code that relies on it.
    """

    def text(self, *details: str, function: Any = None) -> str:
        """Return the warning's message, with `details` and the name of `function` filled in."""
        return self.value.format(*details, call=getattr(function, "__qualname__", "this code"))


class StrictError(TypeError):
    """A machine with `strict=True` refuses code that would otherwise only get a warning."""


class Code(Protocol):
    """The user's code that a warning is about."""

    @property
    def is_strict(self) -> bool:
        """Whether the code's machine has `strict=True`, which turns warnings into errors."""

    @property
    def function(self) -> Any:
        """The command or query that the warning is about, or None.

        For a warning about the definition of a machine's class, this is that class.
        """


class Definition(NamedTuple):
    """The subject of a warning that is about the definition of a class, and not about a call."""

    is_strict: bool
    function: Any


RUNNING: ContextVar[Any] = ContextVar("scope")
"""The `Scope` of the command or query that is running."""
CALLED: ContextVar[Code] = ContextVar("called")
"""The command or query whose arguments are being checked."""
_UNKNOWN = Definition(False, None)


def warn(kind: WarningKind, *details: str, code: Code | None = None, line: str = "") -> None:
    """Log a warning once for each line of the user's code, or raise `StrictError` if strict.

    The kinds `MAY_BE_MOVED` and `EQUALS_PAST` are only logged, in a strict machine too.

    Args:
        kind: which warning to give.
        *details: the names to fill into its message. They must hold no stored values, which would
            leak into logs.
        code: what the warning is about. The default is the command or query whose arguments are
            being checked, or else the one that is running.
        line: the result of `user_line`, if the cause was noticed earlier.
    """
    code = code or CALLED.get(None) or RUNNING.get(_UNKNOWN)
    function = code.function
    text = kind.text(*details, function=function)
    # Two kinds never raise, because correct code causes them too. Such code may evict one record to
    # make room for another, or build a new record that equals an earlier one.
    if code.is_strict and kind not in (WarningKind.MAY_BE_MOVED, WarningKind.EQUALS_PAST):
        raise StrictError(f"{line and f'{line}: '}{refusal(text)}")
    line = line or getattr(function, "defined_at", "") or user_line() or first_line(function)
    warn_once("dengine_sm.application", "%s%s", line and f"{line}: ", text, source=function)


def is_strict() -> bool:
    """Tell whether a command or query of a strict machine is running."""
    return bool(RUNNING.get(_UNKNOWN).is_strict)


def running_name() -> str:
    """Return the name of the outermost running command or query, to show in a warning."""
    return getattr(RUNNING.get(_UNKNOWN).function, "__qualname__", "code outside of a command")


def refusal(text: str) -> str:
    """Return the error message of a strict machine, given the text of the warning."""
    return f"{text} (refused because of strict=True)"


def user_line() -> str:
    """Return the file and line of the user's innermost frame in the running command or query.

    A frame counts as the user's if it is neither in this package nor in the standard library. The
    result is empty if the user's method has already returned.
    """
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        module = frame.f_globals.get("__name__") or ""
        package = module.partition(".")[0]
        if package != "dengine_sm" and package not in sys.stdlib_module_names:
            return f"{frame.f_code.co_filename}:{frame.f_lineno}"
        if frame.f_code.co_qualname == "Scope.run":  # outer frames are the node's or the caller's
            break
        frame = frame.f_back
    return ""


def first_line(function: Any) -> str:
    """Return the file and line of a function's definition, or "" if it has no Python code."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    return f"{code.co_filename}:{code.co_firstlineno}" if code else ""
