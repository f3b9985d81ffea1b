"""The format versions of the streams, which their metadata names.

`_store.py` lists the subjects. The manifest refers to a blob by its subject and the sequences of
its first and last message.

A node migrates a stream of the format `nats-log/1` when it starts. In a migrated stream, a message
on the subject `fence` marks the end of the old messages. Streams of the second 0.1 preview have no
`FORMAT_KEY`, and are version 2.

`CREATED_KEY` holds the log's identity, which is the time at which the stream was created. That time
in Unix seconds is the term of all log entries. Without the key, nodes use the creation time that
the servers report.

A node refuses any other format, a stream that holds only another program's subjects, a message that
starts with `DSM` and a digit other than 2, 3 or 5, and a snapshot record of another shape. It skips
any other stray message with a warning, because a stream of the second 0.1 preview may hold one.
"""

from __future__ import annotations

import attrs
from nats.js.api import StreamConfig, StreamInfo

from dengine_sm.errors import CommitLogError

FORMAT_KEY = "dengine-sm-format"
CREATED_KEY = "dengine-sm-created"
FIRST_ID_KEY = "dengine-sm-id"
"""A metadata key that only a stream created with the format `nats-log/1` has."""


@attrs.frozen
class StreamFormat:
    """The name of a stream's format, and the subjects that the format uses."""

    name: str
    subjects: tuple[str, ...]
    """The subjects, without the stream's name as their prefix."""

    def subjects_of(self, stream: str) -> list[str]:
        """Return the subjects with the name of a stream as their prefix."""
        return [f"{stream}.{subject}" for subject in self.subjects]


LOG = StreamFormat("nats-log/2", ("log.*", "mark", "state", "barrier", "fence"))
SNAPSHOTS = StreamFormat("nats-snapshots/2", ("chunk.*", "newest"))


def declared_format(config: StreamConfig) -> str | None:
    """Return the format in a stream's metadata; releases before 0.2.0 wrote none."""
    return (config.metadata or {}).get(FORMAT_KEY)


def unknown_format(what: str, observed: object, expected: str) -> CommitLogError:
    """Return the error for a format that this release cannot read."""
    return CommitLogError(
        f"{what} has the format {observed!r:.80}, expected {expected!r}: a newer release or "
        "another program wrote it; it was left unchanged",
        is_lasting=True,
    )


def is_from_first_release(config: StreamConfig) -> bool:
    """Tell whether a stream was created as `nats-log/1`; it may have been migrated since."""
    return FIRST_ID_KEY in (config.metadata or {})


def identity_of(info: StreamInfo) -> str:
    """Return a stream's identity, which is the time of its creation.

    The time in the metadata takes precedence over `info.created`. Restoring a stream changes
    `info.created`, and so may an update of the stream on nats-server 2.12.3.
    """
    return (info.config.metadata or {}).get(CREATED_KEY) or str(info.created)
