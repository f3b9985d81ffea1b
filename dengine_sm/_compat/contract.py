"""Values and protocols of version 1 of the contract."""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import Protocol

import attrs

from dengine_sm.contract import ScanResult, Survives


class Durability(enum.Enum):
    """When a machine syncs what it has applied."""

    PER_APPLY = "per_apply"
    ON_FLUSH = "on_flush"
    TRANSIENT = "transient"


def survives_of(durability: Durability) -> Survives:
    """Translate a machine's deprecated `Durability` into what its stored state `Survives`.

    The result is at most `KILL`. After a power loss, the node therefore rebuilds the state from the
    log, which is always safe.
    """
    return Survives.NOTHING if Durability(durability) is Durability.TRANSIENT else Survives.KILL


def not_transient(_: object, attribute: attrs.Attribute[Durability], value: Durability) -> None:
    """Refuse `TRANSIENT`, as a validator of attrs."""
    if value is Durability.TRANSIENT:
        text = "expected 'on_flush' or 'per_apply', observed 'transient'"
        raise ValueError(f"{attribute.name}: {text}")


class Outcome(enum.Enum):
    """The deprecated outcome `DUPLICATE`, for an entry that a machine is given a second time.

    A node never does that, so only code that calls `apply_chunk` itself can see this outcome.
    """

    DUPLICATE = "duplicate"


@attrs.frozen
class Limits:
    """The limits of a key-value machine."""

    max_key_bytes: int = 64 << 10
    max_value_bytes: int = 16 << 20
    max_sessions: int = attrs.field(default=4096, validator=attrs.validators.ge(1))


class SupportsGetMulti(Protocol):
    """A machine that reads several keys at one point in time."""

    def get_multi(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return a value or None for each key."""
        ...


class SupportsScanPrefix(Protocol):
    """A machine that lists keys in order."""

    def scan_prefix(
        self, prefix: bytes, *, limit: int | None = None, start_after: bytes | None = None
    ) -> ScanResult:
        """List entries by key."""
        ...


class SupportsQuery(Protocol):
    """A machine that answers requests in its own encoding."""

    def query(self, request: bytes) -> bytes:
        """Answer a request without changing the state."""
        ...
