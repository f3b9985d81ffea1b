"""The contract of a backup target: a place that stores immutable objects under names.

The conformance kit tests these clauses:

    TARGET-1: an object of any allowed size outlives its writer, and every reader gets it whole.
    TARGET-2: `create` overwrites nothing.
    TARGET-3: of several concurrent calls of `create` with one name, one succeeds.
    TARGET-4: `list` returns all names with a prefix, sorted; `list_from` the later ones.
    TARGET-5: no call shows or changes another backup in the same store, whatever its name.
    TARGET-6: `delete` removes one object, and frees its name; `delete_many` several.
    TARGET-7: a forked child can use the target, and so can its parent afterwards.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol, runtime_checkable

from dengine_sm.errors import StorageError

MAX_OBJECT_BYTES = 16 << 20
"""The size of the largest object, so that a target never has to stream."""
MAX_DELETED_NAMES = 1000
"""The most names in one call of `delete_many`."""


class ObjectExistsError(StorageError):
    """An object has this name already, and was left as it is."""


class ObjectMissingError(StorageError):
    """The target answered, and has no object of this name."""


class TargetUnavailableError(StorageError):
    """The target failed or did not answer; a retry may succeed.

    The caller repeats the request with growing pauses until its deadline, so a target need not.
    Setting `is_lasting` prevents that; a running node still tries again in its next round.
    A `create` or `delete` that raised this may still have taken effect.
    """


class BackupTarget(Protocol):
    """Stores the objects of one backup.

    A name consists of segments joined by `/`. A segment has ASCII lower-case letters, digits, `-`,
    `_` and `.`, and does not start with a dot. No object has the name of another's folder.

    The methods block, for a bounded time. Several threads may call them at once, and so may a
    forked child. Each raises `TargetUnavailableError` if a retry may succeed, and another
    `StorageError` if the target is set up wrongly. None takes an unreachable store for an empty
    one, or returns before the store has the change. No message contains a secret.

    A restore calls `read` from up to eight threads. Under gevent, those threads and the writer's
    are greenlets, so a call that blocks in native code stops the whole process. Run such a call in
    gevent's thread pool.

    The optional methods of `SupportsListFrom` and `SupportsBulkDelete` count only if the target
    defines them itself, and not if it forwards them with `__getattr__`.
    """

    @property
    def name(self) -> str:
        """The path or URL, without secrets, for messages and the status."""
        ...

    def create(self, name: str, data: bytes) -> None:
        """Store an object of at most `MAX_OBJECT_BYTES`, atomically and durably.

        Of several callers with one name, in any processes, at most one succeeds.

        Raises:
            ObjectExistsError: the name is taken. If an answer was lost, that may be by an earlier
                attempt to store the same data, so the caller compares the content.
        """
        ...

    def read(self, name: str) -> bytes:
        """Return the content of an object.

        Raises:
            ObjectMissingError: there is no such object.
        """
        ...

    def list(self, prefix: str) -> Sequence[str]:
        """Return the whole names that start with `prefix`, sorted; it may end inside a segment.

        The result reflects every `create` and `delete` that has returned.
        """
        ...

    def delete(self, name: str) -> None:
        """Delete an object, if it exists."""
        ...

    def close(self) -> None:
        """Release connections, without waiting for the network; it may be called twice."""
        ...


@runtime_checkable
class SupportsListFrom(Protocol):
    """A target that can begin a listing at a name. Otherwise the caller filters `list`."""

    def list_from(self, prefix: str, after: str) -> Sequence[str]:
        """Return the names of `list(prefix)` that are greater than `after`, which may be unused."""
        ...


@runtime_checkable
class SupportsBulkDelete(Protocol):
    """A target that deletes several objects in one request. Otherwise each gets a `delete`."""

    def delete_many(self, names: Sequence[str]) -> None:
        """Delete those of 1 to `MAX_DELETED_NAMES` objects that exist, in any order.

        After an error, any of them may be gone.
        """
        ...
