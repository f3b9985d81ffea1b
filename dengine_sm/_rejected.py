"""`Rejected`, with which any state machine refuses a command."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, dataclass_transform

import attrs

from dengine_sm._base.codec import decode_pair
from dengine_sm._base.lazy import LazyModule
from dengine_sm.errors import DEngineError

if TYPE_CHECKING:
    from dengine_sm.application import _internal
else:
    _internal = LazyModule("dengine_sm.application._internal")

_STORED_MODULE = "dengine_sm.application.failures"
"""Stored answers and pickles name this module for `Rejected` and `DeployPending`."""
REJECTIONS: dict[tuple[str, str], type[Rejected]] = {}
"""The subclasses, by module and name."""


@dataclass_transform(eq_default=False, kw_only_default=True, field_specifiers=(attrs.field,))
class _FieldsError(DEngineError):
    """Type checkers see the fields of its subclasses, but would not see its own."""


class Rejected(_FieldsError):  # noqa: N818 - says what happened
    """Raised by a command that refuses; the state stays as it was.

    Annotated fields of a subclass reach the caller:

        class OutOfStock(Rejected):
            left: int

        raise OutOfStock(left=3)
    """

    message: str = attrs.field(default="", kw_only=False)

    # At run time, annotations are resolved in `_STORED_MODULE`, which need not be loaded.
    if TYPE_CHECKING:
        kinds: ClassVar[dict[str, type[Rejected]]]
        _names: ClassVar[Mapping[str, Any]]
    else:
        kinds, _names = {}, {}

    def __init_subclass__(cls) -> None:
        if "__init__" in vars(cls):
            raise TypeError(f"{cls.__name__}: expected annotated fields, not __init__")
        attrs.define(cls, slots=False, kw_only=True, eq=False, repr=False)
        cls.kinds[cls.__qualname__] = REJECTIONS[cls.__module__, cls.__qualname__] = cls
        cls._names = sys._getframe(1).f_locals

    def encoded(
        self, codec_of: Callable[[_internal.Type], _internal.Codec] | None = None
    ) -> dict[str, Any]:
        """Return the fields for an answer of a `Machine`."""
        from dengine_sm.application.failures import encode_fields

        return encode_fields(self, codec_of) if codec_of else encode_fields(self)

    @staticmethod
    def decoded(
        kind: str,
        fields: dict[str, Any],
        names: Mapping[str, Any],
        module: str = "",
        *bases: Sequence[str],
    ) -> Rejected:
        """Return an exception of a class by its name; of a base if that is not known here.

        Args:
            kind: name of the class.
            fields: encoded.
            names: those that the command sees.
            module: of the class, where it was raised.
            bases: name and module of each, the nearest first.
        """
        from dengine_sm.application.failures import decode_rejection

        return decode_rejection(kind, fields, names, module, *bases)

    def __str__(self) -> str:
        fields = fields_of(self)
        message = fields.pop("message")
        details = ", ".join(f"{name}={value!r}" for name, value in fields.items())
        return (message and details and f"{message} ({details})") or message or details

    def __reduce__(self) -> Any:
        return partial(type(self), **fields_of(self)), ()


attrs.define(Rejected, slots=False, eq=False, repr=False)
Rejected.__module__ = _STORED_MODULE


def field_names(cls: Any) -> list[str]:
    """Return the names of the annotated fields of a class of rejections."""
    return [field.name for field in attrs.fields(cls)]


def fields_of(rejection: Rejected) -> dict[str, Any]:
    """Return the values of a rejection's annotated fields."""
    return {name: getattr(rejection, name) for name in field_names(type(rejection))}


def names_in_scope(cls: type[Rejected]) -> dict[str, Any]:
    """Return the local names at the place where a subclass was defined."""
    return dict(cls._names)


def is_deploy_pending(answer: bytes | None) -> bool:
    """Tell whether a rejected call's answer is a `DeployPending`, or one of a subclass."""
    if not answer or b"DeployPending" not in answer:
        return False
    (kind, _), origin = decode_pair(answer)
    classes = [[kind, origin[0]], *origin[1:]] if kind and origin else []
    return ["DeployPending", _STORED_MODULE] in classes
