"""Commands as bytes, and what is checked before they are executed."""

import time

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.effort import EFFORT

from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm.config import NodeSection
from dengine_sm.kv import Delete, Put, Transaction, decode_command, encode_command
from dengine_sm.kv._commands import changes_a_key_twice, plain_puts


def expected_put(command):
    try:
        match decode_command(command):
            case Put(key, bytes(value), None):
                return key, value
    except ValueError:
        pass
    return None


def puts_of(commands):
    puts = plain_puts(commands)
    assert puts.longest_key == max(len(key or b"") for key in puts.keys)
    assert puts.longest_value == max(map(len, puts.values))
    return list(zip(puts.keys, puts.values, strict=True))


KEY_SIZES = st.sampled_from([0, 3, 23, 24, 255])
VALUE_SIZES = st.sampled_from([0, 3, 23, 24, 255, 256, 65_535, 65_536])


@pytest.mark.slow
@settings(max_examples=40 * EFFORT)
@given(st.lists(st.tuples(KEY_SIZES, VALUE_SIZES, st.integers(-1, 8), st.integers(0, 255))))
def test_plain_puts_reads_what_decode_command_reads(puts):
    commands = [b"", encode_command(Delete(b"k")), encode_command(Put(b"k", b"v", 5))]
    for key_size, value_size, position, byte in puts:
        command = encode_command(Put(b"k" * key_size, b"v" * value_size))
        changed = bytearray(command)
        changed[(position if position < 4 else key_size + position - 4) % len(command)] = byte
        commands += [command, command, bytes(changed), command]

    expected = [expected_put(command) or (None, b"") for command in commands]
    assert puts_of(commands) == expected
    for command, put in zip(commands, expected, strict=True):
        assert puts_of([command, commands[-1]] * 8) == [put, expected[-1]] * 8


KEYS = st.sampled_from([b"", b"\0", b"a", b"a\0", b"b", b"b\0", b"c", b"d"])


@settings(max_examples=40 * EFFORT)
@given(KEYS, st.lists(st.builds(Delete, KEYS, KEYS)), st.booleans())
def test_a_key_is_not_put_beside_its_deletion(key, deletes, are_nested):
    expected = any(one.key <= key < one.end if one.end else key == one.key for one in deletes)

    operations = [Transaction((), (one,)) if are_nested else one for one in deletes]
    assert changes_a_key_twice(Transaction((), (*operations, Put(key, b"")))) == expected


@pytest.mark.slow
def test_a_long_transaction_is_checked_in_a_short_time():
    numbers = [b"%d" % number for number in range(30_000)]
    puts = [Put(b"put " + number, b"") for number in numbers]
    began_s = time.process_time()

    assert not changes_a_key_twice(Transaction((), (*map(Delete, numbers), *puts)))
    assert time.process_time() - began_s < 10  # minutes if each put is compared with each deletion


async def test_a_put_of_the_first_command_set_is_rejected(tmp_path):
    config = NodeConfig(NodeSection(data_dir=tmp_path))

    async with NodeBuilder(config).build() as node:
        result = await node.propose(b"\x84\x01\x41a\x411\xf6")  # [1, b"a", b"1", None]

        assert not result.succeeded
        assert await node.read(b"a") is None
