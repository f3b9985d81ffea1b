"""A changed key finds its watches as a plain scan would, but without looking at the others."""

import sys
from contextlib import AsyncExitStack, contextmanager
from random import Random

import pytest
from support.polling import until_async

from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm.config import NodeSection
from dengine_sm.kv import Event, Put, encode_command
from dengine_sm.kv._commands import is_in_range
from dengine_sm.kv._state import end_of_prefix
from dengine_sm.server import NodeServer
from dengine_sm.server._key_value.feed import Watcher
from dengine_sm.server._key_value.range_index import RangeIndex


def random_key(random):
    return bytes(random.choices(b"\x00\x01ab\xff", k=random.randrange(5)))


def random_range(random):
    start = random_key(random)
    ends = b"", b"\0", start + b"\0", end_of_prefix(start), random_key(random), random_key(random)
    return start, random.choice(ends)


@pytest.mark.parametrize("seed", range(10))
def test_the_index_finds_what_a_scan_finds(seed):
    random = Random(seed)
    index = RangeIndex()
    ranges = {}

    for item in range(400):
        ranges[item] = random_range(random)
        index.add(item, *ranges[item])
        if random.random() < 0.5:
            removed = random.choice([*ranges])
            index.remove(removed, *ranges.pop(removed))

        key = random_key(random)
        expected = [item for item, span in ranges.items() if is_in_range(key, *span)]
        assert expected == sorted(index.find(key))

    assert sorted(index) == [*ranges]
    for item, span in ranges.items():
        index.remove(item, *span)
    assert (index._items, index._groups) == ({}, {})


@contextmanager
def counting_lines():
    """Yield a list that gets an item for each line of Python that this thread runs."""
    lines = []

    def note(frame, event, argument):
        lines.append(event)
        return note

    before = sys.gettrace()
    sys.settrace(note)
    try:
        yield lines
    finally:
        sys.settrace(before)


SHAPES = {
    "keys": lambda number: (b"device/%05d" % number, b""),
    "prefixes": lambda number: (b"device/%05d/" % number, b"device/%05d0" % number),
    "nested": lambda number: (b"device/%05d" % number, b"z/%05d" % (99_999 - number)),
    "endless": lambda number: (b"device/%05d" % number, b"\0"),
}


@pytest.mark.parametrize("shape", SHAPES)
async def test_idle_watches_add_no_work_to_a_change_or_to_another_watch(tmp_path, shape):
    def watcher_of(number):
        return Watcher(*SHAPES[shape](number), revision=100, wake=lambda: None)

    def work_beside(numbers):
        for number in numbers:
            feed.add(watcher_of(number))

        watcher = watcher_of(0)
        change = Event(key=watcher.key, revision=100, entry=None, previous=None)
        with counting_lines() as lines:
            feed.add(watcher)
            feed._hand_out([change])
            feed.remove(watcher)

        assert len(watcher.unread) == 1
        return len(lines)

    node = NodeBuilder(NodeConfig(node=NodeSection(data_dir=tmp_path))).build()
    async with node, NodeServer(node) as server:
        feed = server._feed
        few = work_beside(range(1, 20))
        many = work_beside(range(20, 2000))

    assert many < 1.5 * few


async def test_a_feed_stops_with_its_last_user_even_if_users_share_a_callback(tmp_path):
    node = NodeBuilder(NodeConfig(node=NodeSection(data_dir=tmp_path))).build()
    async with node, NodeServer(node) as server, AsyncExitStack() as first:
        feed = server._feed
        await first.enter_async_context(feed.use(list))
        async with feed.use(list):
            began_at = feed.revision

        await node.propose(encode_command(Put(b"key", b"value")))
        await until_async(lambda: feed.revision > began_at)
        await first.aclose()

        assert feed._task is None
