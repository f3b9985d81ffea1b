"""Deletes the chunks of a node's failed uploads, where that breaks no other snapshot.

An *upload* writes the chunks of one snapshot as messages on a subject of its own. All uploads share
one stream, so their messages may be interleaved. Readers of every release treat a gap in the stream
between the first and the last message of an upload as damage. So chunks that lie between the
messages of another upload are kept, unless that other upload has failed too.

An upload ends with an empty message, which has a key (`Nats-Msg-Id`) if the upload has failed. An
upload without that last message may still be under way.
"""

from __future__ import annotations

from contextlib import suppress

from nats.js.api import Header, RawStreamMsg
from nats.js.errors import NotFoundError

from dengine_sm.errors import DEngineError
from dengine_sm_nats.servers import Servers, translated


class FailedUploads:
    """The failed uploads of a node: those for which `write_blob` has never returned a reference."""

    def __init__(self, servers: Servers, stream: str) -> None:
        self._servers = servers
        self._stream = stream
        self._subjects: set[str] = set()

    def add(self, subject: str) -> None:
        """Note a failed upload."""
        self._subjects.add(subject)

    async def delete(self) -> None:
        """Try once to delete each failed upload; the next call tries again for any that remain."""
        for subject in [*self._subjects]:
            with suppress(DEngineError), translated():
                await self._delete(subject)

    async def _delete(self, subject: str) -> None:
        js = self._servers.js
        try:
            last = await js.get_last_msg(self._stream, subject)
        except NotFoundError:
            self._subjects.discard(subject)
            return

        assert last.seq
        if await self._is_apart(subject, last.seq):
            # Purge only up to `last`. A chunk that arrives later was not checked, so it stays.
            await js.purge_stream(self._stream, seq=last.seq + 1, subject=subject)
        elif not _ends_failure(last):
            # Mark the upload as failed. Otherwise, two interleaved failed uploads would each
            # prevent the deletion of the other.
            await self._servers.publish(subject, b"", after=last.seq, key=last.seq)

    async def _is_apart(self, subject: str, last: int) -> bool:
        """Tell whether deleting a failed upload would leave no gap in any other upload.

        The failed upload is the one on `subject`, and only its messages up to the sequence `last`
        are checked. Other failed uploads are ignored, since nobody reads them.
        """
        js = self._servers.js
        state = (await js.stream_info(self._stream, f"{self._stream}.chunk.*")).state
        # An answer that lacks the message `last` is stale: it comes from a deposed leader.
        if state.last_seq < last:
            return False

        for other in (state.subjects or {}).keys() - self._subjects:
            end = await js.get_last_msg(self._stream, other)
            if _ends_failure(end) or (start := await self._next(other, 1)) > last:
                continue

            assert end.seq
            if end.data or await self._next(subject, start) < end.seq:
                return False

        return True

    async def _next(self, subject: str, start: int) -> int:
        """Return the sequence of the first message on a subject, at or after `start`."""
        request = {"seq": start, "next_by_subj": subject}
        answer = await self._servers.api("STREAM.MSG.GET", self._stream, request)
        return int(answer["message"]["seq"])


def _ends_failure(message: RawStreamMsg) -> bool:
    return Header.MSG_ID.value in (message.headers or {})
