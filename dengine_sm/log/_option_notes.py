"""What a shared log says about the options of a custom machine's plugin.

A record of commands names the options of the node that has proposed them, after its CBOR item. So
a replay knows each command's options, wherever it begins and whichever hosts run side by side.

The *standing note* is a `state` record with the options that the services have had. Hosts repeat it
after each snapshot mark. It goes with the data into a backup or a directory, also if no command is
retained. It also stands in for the names of a record without a trailer, which is how 0.14.0 and
earlier releases have stored commands.
"""

from __future__ import annotations

from typing import NamedTuple

import attrs

from dengine_sm._base.codec import decode_pair, encode
from dengine_sm._base.option_names import NotedOptions, options_from

TOPIC = "options/1"


class StandingNote(NamedTuple):
    """The options that the services of a log have had."""

    number: int = -1
    """How far the note's first writer had read the log; the note with the highest number counts."""
    options: NotedOptions = NotedOptions()


def pack_standing(node: str, note: StandingNote) -> bytes:
    """Return the `state` record of a standing note."""
    return encode([node, TOPIC, [note.number, note.options.as_stored()]])


def pack_trailer(options: NotedOptions) -> bytes:
    """Return the bytes that follow the commands in each record of a custom machine's node."""
    return encode(options.as_stored() if options else [])


@attrs.define
class OptionNotes:
    """Collects the names of options from the records that a decoder reads."""

    standing: StandingNote = attrs.Factory(StandingNote)
    reads_commands: bool = False
    """Whether `read_commands` is called. It decodes a record again, so only a replay sets this."""
    _last_index: dict[NotedOptions | None, int] = attrs.Factory(dict)
    """The last command that has run with each set of options; None stands for unknown options."""

    def read_standing(self, value: object) -> None:
        """Note the value of a `state` record with a standing note."""
        match value:
            case [int(number), stored] if number >= self.standing.number:
                self.standing = StandingNote(number, options_from(stored) or NotedOptions())

    def read_commands(self, body: bytes, last_index: int) -> None:
        """Note the options in the verified body of a record whose commands end at `last_index`."""
        _, trailer = decode_pair(body)
        if trailer is None:
            self._last_index[self.standing.options or None] = last_index
        elif options := options_from(trailer):
            self._last_index[options] = last_index

    def of_commands(self, first_index: int, unknown: NotedOptions) -> list[NotedOptions]:
        """Return the options of the commands that were read, from a log index on.

        `unknown` is returned for commands of which the log says nothing.
        """
        return [
            unknown if options is None else options
            for options, last_index in self._last_index.items()
            if last_index >= first_index
        ]
