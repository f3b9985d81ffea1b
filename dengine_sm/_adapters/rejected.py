"""`Rejected`, with which any state machine refuses a command."""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, dataclass_transform

import attrs

from dengine_sm._base.codec import decode_pair
from dengine_sm.errors import DEngineError

_STORED_MODULES = {
    "Rejected": "dengine_sm.application.failures",
    "CodeNotDeployed": "dengine_sm.application.failures",
    "DeployPending": "dengine_sm.application.failures",
    "_MigrationPending": "dengine_sm.application.failures",
    "IndexNotReady": "dengine_sm.application._containers.table",
    "UniqueViolation": "dengine_sm.application._containers.table",
    "IdempotencyKeyReused": "dengine_sm.application._runtime.idempotency",
    "CustomRejected": "dengine_sm._connect.custom_connection",
}
"""The `__module__` of each built-in class of rejections, wherever the class is defined.

An answer names the module of its rejection, and sessions and idempotency keys store answers. So
these strings are part of the format `machine NAME/2`, and must not change when a class moves.
"""
_NOT_DEPLOYED = re.compile(
    r"no command .+ of version \d+: \d+ is in force"
    r"|.+ runs in a process that is not the service, and whose code is not the deployed code: .+"
)
REJECTIONS: dict[tuple[str, str], type[Rejected]] = {}
"""The subclasses of `Rejected`, by their module and qualified name."""


@dataclass_transform(eq_default=False, kw_only_default=True, field_specifiers=(attrs.field,))
class _FieldsError(DEngineError):
    """The base of `Rejected`, which makes type checkers treat annotations as fields.

    It is a separate class because `dataclass_transform` applies only to the subclasses of the class
    that it decorates.
    """


class Rejected(_FieldsError):  # noqa: N818 - says what happened
    """Raised by a command that refuses; the state stays as it was.

    Annotated fields of a subclass reach the caller:

        class OutOfStock(Rejected):
            left: int

        raise OutOfStock(left=3)
    """

    message: str = attrs.field(default="", kw_only=False)

    # These annotations are hidden at run time, when they would be resolved in the stored module.
    # That module may not be imported yet.
    if TYPE_CHECKING:
        kinds: ClassVar[dict[str, type[Rejected]]]
        _names: ClassVar[Mapping[str, Any]]
    else:
        kinds = {}
        _names = {}

    def __init_subclass__(cls) -> None:
        if "__init__" in vars(cls):
            raise TypeError(f"{cls.__name__}: expected annotated fields, not __init__")
        if cls.__module__.startswith("dengine_sm."):
            cls.__module__ = _STORED_MODULES[cls.__qualname__]

        attrs.define(cls, slots=False, kw_only=True, eq=False, repr=False)
        cls.kinds[cls.__qualname__] = REJECTIONS[cls.__module__, cls.__qualname__] = cls
        cls._names = sys._getframe(1).f_locals

    def __str__(self) -> str:
        fields = fields_of(self)
        message = fields.pop("message")
        details = ", ".join(f"{name}={value!r}" for name, value in fields.items())
        return (message and details and f"{message} ({details})") or message or details

    def __reduce__(self) -> Any:
        return partial(type(self), **fields_of(self)), ()


attrs.define(Rejected, slots=False, eq=False, repr=False)
Rejected.__module__ = _STORED_MODULES["Rejected"]


def field_names(cls: Any) -> list[str]:
    """Return the names of the annotated fields of a class of rejections."""
    return [field.name for field in attrs.fields(cls)]


def fields_of(rejection: Rejected) -> dict[str, Any]:
    """Return the values of a rejection's annotated fields."""
    return {name: getattr(rejection, name) for name in field_names(type(rejection))}


def names_in_scope(cls: type[Rejected]) -> dict[str, Any]:
    """Return the variables of the scope in which a subclass of `Rejected` was defined.

    They are needed to resolve its fields' annotations, which may name a function's local classes.
    """
    return dict(cls._names)


def is_not_deployed(answer: bytes | None) -> bool:
    """Tell whether a rejected call's answer stands for `CodeNotDeployed`.

    Nodes send that error as a plain `Rejected`, so that callers and nodes of any two releases
    understand each other. It is recognized by its message, and by the fact that the answer names no
    module, whereas the rejection of a command does.
    """
    if not answer or not answer.startswith(b"\x82hRejected"):
        return False
    (_, fields), origin = decode_pair(answer)
    return not origin and bool(_NOT_DEPLOYED.fullmatch(fields.get("message", "")))


def is_deploy_pending(answer: bytes | None, name: str = "DeployPending") -> bool:
    """Tell whether a rejected call's answer is a `DeployPending`, or its subclass `name`."""
    if not answer or b"DeployPending" not in answer:
        return False
    (kind, _), origin = decode_pair(answer)
    classes = [[kind, origin[0]], *origin[1:]] if kind and origin else []
    return [name, _STORED_MODULES[name]] in classes


def awaits_migration(result: Any) -> bool:
    """Tell whether an `ApplyResult` refuses a call because a field waits for a migration."""
    return not result.succeeded and is_deploy_pending(result.value, "_MigrationPending")
