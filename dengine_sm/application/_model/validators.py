"""Decides what the error of a validator means when it runs again on an argument.

A record's validators ran when the record was built, and run again when it is passed to a method. A
validator may convert its input, and then crash on its own result: one that splits text gets a list
the second time. Such a crash says nothing about the value, so it is only a warning.
"""

from __future__ import annotations

import sys
from collections.abc import Hashable
from opcode import opmap
from traceback import walk_tb
from types import CodeType
from typing import Any

import attrs

from dengine_sm.application._code_warnings import Code, StrictError, WarningKind, warn
from dengine_sm.application._types import pydantic_support, records
from dengine_sm.application._types.pydantic_rules import is_pydantic
from dengine_sm.application.failures import Rejected

_REFUSALS = ValueError, AssertionError, Rejected, StrictError
_WRONG_KIND = TypeError, AttributeError
"""What Python raises when code meets a kind of value that it does not expect."""


def judge(code: Code, record: object, error: Exception, *, was_sent: bool) -> None:
    """Decide what an error from validating an argument means: refuse the call, or only warn.

    An error in `_REFUSALS`, or one caused by such an error, says that the value is invalid, and is
    raised. Any other error may only mean that a validator cannot handle its own output. It is a
    warning if `_may_be_of_own_result` finds that plausible. It is also a warning if the caller is
    in the node's process (`was_sent` is False), since earlier releases ran such calls.

    An attrs class without a post-init method only checks values and converts none, so its errors
    always refuse the call.
    """
    if isinstance(error, _REFUSALS) or isinstance(error.__cause__, _REFUSALS):
        raise error

    cls = type(record)
    only_checks = attrs.has(cls) and not records.post_init_of(cls)
    if only_checks or (was_sent and not _may_be_of_own_result(record, error)):
        # As a ValueError, the error also refuses the records that contain this record.
        raise ValueError(f"{cls.__name__}: {type(error).__name__}: {error}") from error

    frames = [*walk_tb(error.__traceback__)]
    user_lines = [
        f"{frame.f_code.co_filename}:{line}" for frame, line in frames if _is_users(frame, cls)
    ]
    name = type(error).__name__
    warn(
        WarningKind.CRASHED_VALIDATOR,
        cls.__qualname__,
        name,
        code=code,
        line=user_lines[-1] if user_lines else "",
    )


def _may_be_of_own_result(record: object, error: Exception) -> bool:
    """Tell whether an error may only mean that a validator cannot handle its own output."""
    cls = type(record)
    if isinstance(error, (*_WRONG_KIND, LookupError)) and _is_immutable(record):
        return True  # An immutable record still has the values that its validators have left.
    if _is_own_raise(cls, error):
        return False
    if not is_pydantic(cls):  # a post-init method
        return isinstance(error, _WRONG_KIND)
    traceback_codes = {frame.f_code for frame, _ in walk_tb(error.__traceback__)}
    return isinstance(error, (*_WRONG_KIND, LookupError)) and traceback_codes.isdisjoint(
        _after_validators(cls)
    )


def _is_immutable(value: Any) -> bool:
    """Tell whether neither a storable value nor anything in it can change."""
    cls = type(value)
    if records.has_fields(cls):
        return records.is_record(cls) and _is_immutable((*records.values_of(value).values(),))
    if pydantic_support.is_model(cls):
        fields = vars(value) | (value.model_extra or {})
        return bool(cls.model_config.get("frozen")) and _is_immutable((*fields.values(),))
    if isinstance(value, tuple | frozenset):
        return all(map(_is_immutable, value))
    return isinstance(value, Hashable)


def _is_own_raise(cls: type, error: Exception) -> bool:
    """Tell whether an error comes from a `raise` in the user's code, not Python or a library."""
    last = error.__traceback__
    assert last is not None
    while last.tb_next is not None:
        last = last.tb_next
    frame = last.tb_frame
    return _is_users(frame, cls) and frame.f_code.co_code[last.tb_lasti] == opmap["RAISE_VARARGS"]


def _is_users(frame: Any, cls: type) -> bool:
    package = (frame.f_globals.get("__name__") or "").partition(".")[0]
    if package == cls.__module__.partition(".")[0]:
        return True
    is_installed = "-packages" in frame.f_code.co_filename
    return not (is_installed or package in sys.stdlib_module_names or package == "dengine_sm")


def _after_validators(cls: Any) -> set[CodeType | None]:
    """Return the code objects of a pydantic class's "after" validators.

    These validators always get values of the annotated types, also when they run again.
    """
    decorators = cls.__pydantic_decorators__
    declared = [*decorators.field_validators.values(), *decorators.model_validators.values()]
    functions = [decorator.func for decorator in declared if decorator.info.mode == "after"]
    for field in cls.__pydantic_fields__.values():
        functions += [
            item.func for item in field.metadata if type(item).__name__ == "AfterValidator"
        ]
    return {getattr(function, "__code__", None) for function in functions}
