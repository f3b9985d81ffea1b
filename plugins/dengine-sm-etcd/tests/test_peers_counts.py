"""The file of the counts, and what a keeper may tell of them."""

import json

import pytest
from dengine_sm_etcd._peers.counts import Counts, merged
from dengine_sm_etcd._peers.directory import Record
from dengine_sm_etcd._peers.greeting import Silence
from peers_model import THREE, greeting_of

from dengine_sm.files import read_file, write_file

pytestmark = pytest.mark.newer_etcd


def told_by(disk, **counts):
    return greeting_of(Record(host=disk, disk_id=disk), THREE, counts=counts)


@pytest.fixture
def file(tmp_path):
    return tmp_path / "COUNTS"


async def test_a_count_begins_at_0_and_grows_only_while_the_member_votes(file):
    counts = Counts(file, "a")
    await counts.update([told_by("b", b=7), told_by("c", c=3)], votes=False)
    assert Counts(file, "a").known == {"a": 0, "b": 7, "c": 3}

    await counts.update([told_by("b", b=2, c=4), Silence("down")], votes=True)

    assert json.loads(read_file(file)) == {"format": "counts/1", "counts": {"a": 1, "b": 7, "c": 4}}


async def test_a_count_that_a_full_disk_refuses_is_not_told(file):
    counts = Counts(file, "a")
    await counts.update([], votes=True)
    file.with_suffix(".tmp").symlink_to("/dev/full")

    await counts.update([told_by("b", b=7)], votes=True)

    assert (counts.known, Counts(file, "a").known) == ({"a": 1, "b": 7}, {"a": 1})


async def test_a_kill_in_the_write_leaves_the_count_that_was_told(file):
    await Counts(file, "a").update([], votes=True)
    file.with_suffix(".tmp").write_text('{"format": "coun')

    await Counts(file, "a").update([], votes=True)

    assert Counts(file, "a").known == {"a": 2}


@pytest.mark.parametrize("content", [None, b"[]", b'{"format": "counts/1", "counts": 3}'])
async def test_a_damaged_file_is_learnt_again_once_all_hosts_tell(content, file, caplog):
    file.write_text("damage")
    if content:
        write_file(file, content)

    await Counts(file, "a").update([told_by("b", a=5, b=7), Silence("down")], votes=True)
    assert Counts(file, "a").known == {"b": 7}
    await Counts(file, "a").update([told_by("b", a=5, b=7), told_by("c", a=9)], votes=True)

    assert caplog.text.count(f"{file} is damaged") == 1
    assert Counts(file, "a").known["a"] > 10


def test_replaced_disks_do_not_fill_the_greeting():
    known = {"a": 1}
    for number in range(300):
        answers = [told_by("b", **known | {"b": 2, "0": 1}), told_by(str(number), a=1)]
        known = merged(known, "a", answers)

    assert (len(known), known["a"], known["b"], "0" in known) == (101, 1, 2, False)
