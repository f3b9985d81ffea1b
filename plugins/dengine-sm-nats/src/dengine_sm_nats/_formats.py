"""The format versions of the streams, which their metadata names."""

from __future__ import annotations

import attrs
from nats.js.api import StreamConfig, StreamInfo

from dengine_sm.errors import CommitLogError

FORMAT_KEY = "dengine-sm-format"
CREATED_KEY = "dengine-sm-created"
FIRST_ID_KEY = "dengine-sm-id"
"""Only in a stream that was created with the format `nats-log/1`."""


@attrs.frozen
class StreamFormat:
    """What a stream holds."""

    name: str
    subjects: tuple[str, ...]
    """Without the name of the stream."""

    def subjects_of(self, stream: str) -> list[str]:
        """Return the subjects in full."""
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
        "another program wrote it; it was left unchanged"
    )


def is_from_first_release(config: StreamConfig) -> bool:
    """Tell whether a stream was created as `nats-log/1`; it may have been migrated since."""
    return FIRST_ID_KEY in (config.metadata or {})


def identity_of(info: StreamInfo) -> str:
    """Return when a stream was made; a restore changes `created`, as may an update on 2.12.3."""
    return (info.config.metadata or {}).get(CREATED_KEY) or str(info.created)
