"""Real keepers and members, of which one has a restored or a damaged disk."""

import asyncio
import json
import shutil

import pytest
from dengine_sm_etcd._peers.counts import Counts
from dengine_sm_etcd._peers.directory import Directory
from dengine_sm_etcd._peers.verify import Digest, Span, compared
from peers_shop import cluster_of, record_of, sell, selling
from support.cli import cli
from support.polling import until

from dengine_sm._rpc.etcd import pb


def count_of(peers, number, known_to):
    disk_id = record_of(peers, number).disk_id
    return Counts(Directory(peers.data(known_to)).counts, "").known.get(disk_id, 0)


def restore(peers, number):
    shutil.rmtree(peers.data(number))
    shutil.copytree(peers.root / "copy", peers.data(number))


@pytest.mark.slow
def test_a_restored_disk_forms_no_majority_with_a_host_that_lags(peers):
    peers.found().kill(1)
    shutil.copytree(peers.data(1), peers.root / "copy")
    copied = count_of(peers, 1, known_to=1)
    peers.start(1)
    until(lambda: count_of(peers, 1, known_to=2) > copied, interval_s=0.3)
    peers.kill(2)
    assert sell(peers.url()) == 1
    peers.kill(0, 1)

    restore(peers, 1)
    peers.start(1)  # silence does not block this start
    until(lambda: peers.etcd(1), interval_s=0.1)
    peers.start(2)
    problem = peers.until_problem(1, "an old copy")["problem"]
    steps = "has run meanwhile, so", "--verify", "If most hosts still vote", "remove", "salvage"
    assert sorted(steps, key=problem.index) == [*steps]
    assert (peers.etcd(1), record_of(peers, 1).is_rolled_back) == (None, True)

    peers.kill(1)
    restore(peers, 1)
    (peers.data(1) / "PEERS.tmp").symlink_to("/dev/full")  # so it cannot store the verdict
    peers.start(0, 1)
    peers.until_printed(1, "an old copy")
    assert "its member runs" not in peers.output(1)

    peers.stop(1)
    peers.wipe(1)
    peers.until_voting(0, 2)
    peers.remove(1)
    peers.start(1)
    peers.until_voting()
    assert sell(peers.url()) == 2


def verdict(peers):
    result = cli("peers", "status", peers.url(), "--verify", "--json", code=None)
    found = json.loads(result.stdout)["verify"]
    assert result.exit_code == (found["result"] != "agree")
    return found


def compared_groups(peers):
    """An overloaded member may miss a question, so this waits for a comparison of all."""
    return until(lambda: not (found := verdict(peers))["not_compared"] and found["groups"])


async def compact_all(peers):
    async with cluster_of(peers) as cluster:
        stored = await cluster.call(peers.host(0), pb.PutRequest(key=b"k", value=b"sound value"))
        request = pb.CompactionRequest(revision=stored.header.revision, physical=True)
        await cluster.call(peers.host(0), request)


@pytest.mark.slow
@pytest.mark.newer_etcd
def test_verify_finds_the_member_with_a_flipped_bit(peers):
    first, *others = hosts = [*map(peers.found().host, range(3))]
    with selling(peers.url()):
        assert compared_groups(peers) == [hosts]
    asyncio.run(compact_all(peers))
    assert compared_groups(peers) == [hosts]

    peers.stop(0)
    found = verdict(peers)
    assert (found["result"], found["not_compared"][first]) == ("not compared", "it does not vote")

    file = peers.data(0) / "etcd/member/snap/db"
    file.write_bytes(file.read_bytes().replace(b"sound value", b"round value"))
    peers.start(0)
    assert compared_groups(peers) == [others, [first]]

    def printed():
        output = cli("peers", "status", peers.url(), "--verify", code=1).output
        return "not compared" not in output and output

    output = until(printed)
    assert f"{', '.join(others)} agree at revision" in output
    for text in (f"{first} differs", "The minority may be right. Before any", "peers salvage"):
        assert text in output


@pytest.mark.parametrize("span", [Span(3, 8), Span(4, 9)])
@pytest.mark.parametrize("third_hash", [1, 2])
def test_hashes_are_compared_only_at_an_equal_revision_and_compaction(span, third_hash):
    usual = Digest(Span(3, 9), 1)

    found = compared({"a": Digest(span, third_hash), "b": usual, "c": usual})

    assert (found.result, found.groups) == ("not compared", [["b", "c"]])
    assert f"at revision {span.revision}" in found.not_compared["a"]
