"""A command of a `Machine` on its way through a connection."""

from __future__ import annotations

from typing import Any

from dengine_sm._base.codec import encode
from dengine_sm._connect.calls.call import Call


class MachineCall(Call):
    """One command of a `Machine`, which is sent as a CBOR array.

    The array ends with the call's idempotency key, or with its session and sequence number, if the
    call has either.

    Args:
        fields: the first items of the array, which begin with the version of the caller's class.
        suffix: the bytes after the array, which carry the caller's decimal and trace contexts.
        key: the idempotency key, or empty.
    """

    is_typed = True

    def __init__(self, fields: list[Any], suffix: bytes, key: str) -> None:
        self._fields = [*fields, key] if key else fields
        self._suffix = suffix
        self.has_key = bool(key)
        super().__init__(encode(self._fields) + suffix)

    def encoded(self) -> bytes:
        """Return the bytes to send, with the call's session, if any."""
        if self.session is None:
            return self.command
        return encode([*self._fields, *self.session]) + self._suffix
