"""The digests by which a node tells the retry of a call from another call with the same key."""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import sha256
from itertools import takewhile
from typing import Any

import attrs

from dengine_sm._base.codec import encode
from dengine_sm.application._types.values import Type
from dengine_sm.application._types.wire_compat import (
    canonical,
    plainest_arguments,
    without_defaults,
    without_zones,
)


@attrs.frozen
class EncodedArguments:
    """The encoded arguments of a call, in the order in which a digest covers them."""

    command: str
    names: Sequence[str]
    types: Sequence[Type]
    values: Sequence[Any]
    """The arguments that the caller has sent. It may lack the last parameters."""
    defaults: dict[int, Any]
    """The encoded default of each parameter that has one, by position."""
    plain: list[Any]
    """The arguments without their default values; see `Operation.plainest`."""

    def digest(self) -> bytes:
        """Return the digest of the command's name and the arguments.

        Trailing arguments that equal their defaults are left out, so that a retry still matches
        after a parameter was added.
        """
        values = [*self.values]
        for position, default in reversed(self.defaults.items()):
            if values[position:] == [default]:
                del values[position]
        return _digest_of(self.command, values)

    def canonical_digests(self) -> list[bytes]:
        """Return two digests by which a retry is recognised after its argument types were edited.

        The first digest covers the call's name and the values of its arguments. The second covers
        which union member each value is, such as `int` in `int | str`, and is empty without unions.
        """
        tags: list[str] = []
        plain = zip(self.types, self.plain, strict=False)
        values = [canonical(type_, data, tags) for type_, data in plain]
        return [_digest_of(self.command, values), _digest_of(self.command, tags) if tags else b""]

    def digests_of_0_2(self) -> list[bytes]:
        """Return the digests that 0.2.0 may have stored for this call."""
        zoneless = attrs.evolve(self, values=[*map(without_zones, self.types, self.values)])
        return [zoneless.digest(), _digest_of(self.command, self.plain)]

    def in_order(self, names: Sequence[str]) -> EncodedArguments | None:
        """Return the arguments as a command with the parameters `names` would have got them.

        The result is None if such a command cannot have got this call, because it has no place for
        an argument that differs from its default.
        """
        values = {**self.defaults, **dict(enumerate(self.values))}
        position_of = {self.names[position]: position for position in values}

        # A removed parameter ends the list, or the later arguments would move into its place.
        kept_names = [*takewhile(position_of.__contains__, names)]
        kept = [position_of[name] for name in kept_names]
        if not all(self._is_default(at, values[at]) for at in values if at not in kept):
            return None

        types = [self.types[position] for position in kept]
        kept_values = [values[position] for position in kept]
        defaults = {new: self.defaults[old] for new, old in enumerate(kept) if old in self.defaults}
        plain = plainest_arguments(types, defaults, kept_values)
        return EncodedArguments(self.command, kept_names, types, kept_values, defaults, plain)

    def without_inner_defaults(self) -> EncodedArguments | None:
        """Return the arguments that differ from their defaults, or None if these come first."""
        values = enumerate(self.values)
        names = [self.names[at] for at, value in values if not self._is_default(at, value)]
        if names == [*self.names[: len(names)]]:
            return None
        return self.in_order(names)

    def _is_default(self, position: int, value: object) -> bool:
        if position not in self.defaults:
            return False
        type_ = self.types[position]
        default = without_defaults(type_, self.defaults[position])
        return bool(without_defaults(type_, value) == default)


def _digest_of(name: str, values: list[Any]) -> bytes:
    return sha256(encode([name, _sorted(values)])).digest()[:16]


def _sorted(data: Any) -> Any:
    if type(data) is dict:
        return {key: _sorted(data[key]) for key in sorted(data, key=repr)}
    return [*map(_sorted, data)] if type(data) is list else data
