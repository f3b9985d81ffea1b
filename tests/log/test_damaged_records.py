"""No flipped bit makes a reader skip a command, and the records of other programs stay ignored."""

import zlib

import pytest

from dengine_sm import CommitLogError, CorruptionError
from dengine_sm._base.codec import encode
from dengine_sm._base.system.clock import LogClock, ManualClock
from dengine_sm.log._records import SEAL, Position, RecordDecoder, pack_commands, pack_mark
from dengine_sm.log._version_entries import VersionEntry
from dengine_sm.log.contract import Committed
from dengine_sm.log.store import Record
from dengine_sm.plugin_support import check_record

BATCHES = {
    "DSM2": pack_commands(7, (1, 2), [b"pay"]),
    "DSM3": pack_commands(7, (1, 2), [bytes(16) + b"pay"], [0]),
    "DSM5": pack_commands(7, (1, 2), [VersionEntry(b"pay")]),
}


def commands_in(record):
    decoder = RecordDecoder(Position(), 1, 5, "node", LogClock(ManualClock(0)), {})
    blocks = [one.entries for one in decoder.read([record]) if isinstance(one, Committed)]
    return [(type(one), one) for block in blocks for one in block.payloads]


def record_of(data, kind="log"):
    return Record(1, 1, kind, data, 0)


def flips(data):
    return [(int.from_bytes(data) ^ 1 << bit).to_bytes(len(data)) for bit in range(8 * len(data))]


def framed(body):
    return b"ACME" + zlib.crc32(body).to_bytes(4) + body


@pytest.mark.parametrize("read", [commands_in, check_record])
@pytest.mark.parametrize("magic", BATCHES)
def test_each_flipped_bit_is_refused_or_changes_nothing(read, magic):
    for data in flips(BATCHES[magic]):
        if {data[:4], magic.encode()} == {b"DSM2", b"DSM3"}:
            assert read(record_of(BATCHES[magic])) == read(record_of(data))
            continue

        seems_newer = data[:3] == b"DSM" and data[3] in b"01467"
        with pytest.raises(CommitLogError if seems_newer else CorruptionError, match="record 1 "):
            read(record_of(data))


@pytest.mark.parametrize("read", [commands_in, check_record])
@pytest.mark.parametrize("magic", BATCHES)
def test_commands_under_another_kind_are_damaged(read, magic):
    flipped = [one.decode("latin-1") for one in flips(b"log")]

    for kind in "mark", "state", "barrier", "fence", *flipped:
        with pytest.raises(CorruptionError, match="damaged: it holds commands, but has the kind"):
            read(record_of(BATCHES[magic], kind))


@pytest.mark.parametrize("kind", ["log", "mark", "state", "other"])
def test_records_without_commands_pass(kind):
    bodies = b"", b"\xff", encode("hello, world"), encode([1, 2, 3, ["text"]])

    for data in b"", b"\xffhello", pack_mark(0), pack_mark(1 << 32), *map(framed, bodies):
        check_record(record_of(data, kind))
        assert commands_in(record_of(data, kind)) == []


def test_a_store_leaves_the_seal_to_its_reader():
    check_record(record_of(SEAL))

    with pytest.raises(CommitLogError, match="sealed"):
        commands_in(record_of(SEAL))
