"""What a record holds in an added field until a migration fills it; see `holes.py`."""

from collections.abc import Callable
from typing import NoReturn, Self


class UnfilledError(Exception):
    """A migration has used a place that it must not use, such as a field without a value."""


class Unfilled:
    """The placeholder in a record's added field, until a migration gives the field a value.

    It may only be copied, and stored in the same field again. Applying an operator, converting it
    or reading a public attribute calls `on_use`, and raises `UnfilledError`. A use that calls no
    method, such as `is None`, is not noticed here.
    """

    __slots__ = ("_on_use",)

    def __init__(self, on_use: Callable[[], None]) -> None:
        self._on_use = on_use

    def __copy__(self) -> Self:
        return self

    def __deepcopy__(self, memo: object) -> Self:
        return self

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):  # Libraries probe for such names.
            raise AttributeError(name)
        self._refuse()

    def _refuse(self, *_: object) -> NoReturn:
        # Report the use before raising, because the migration may catch the error.
        self._on_use()
        raise UnfilledError


_BINARY = "add sub mul truediv floordiv mod divmod pow and or xor lshift rshift"
_OTHERS = (
    "bool eq ne lt le gt ge hash repr str format bytes int float index round trunc neg pos abs "
    "invert len iter reversed contains getitem setitem delitem"
)
for _name in (*_OTHERS.split(), *_BINARY.split(), *(f"r{name}" for name in _BINARY.split())):
    setattr(Unfilled, f"__{_name}__", Unfilled._refuse)
