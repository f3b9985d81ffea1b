"""Real keepers and members, through starts, kills, lost disks and repairs."""

import asyncio
import json
import os
import shutil
import socket
import ssl
from contextlib import closing, suppress
from http.client import HTTPSConnection
from types import SimpleNamespace

import pytest
from dengine_sm_etcd._peers.directory import Directory
from dengine_sm_etcd._peers.quota import Quota
from dengine_sm_etcd._peers.secret import Secret, new_line, read_secret
from peers_shop import Shop, cluster_of, record_of, sell, selling
from support.cli import cli, cli_async, cli_json
from support.effort import EFFORT
from support.peers import CLI, local_peers
from support.polling import until, until_async

from dengine_sm import NodeBuilder, NodeConfig, connect
from dengine_sm._rpc import RpcError
from dengine_sm._rpc.etcd import pb
from dengine_sm.config import LogSection
from dengine_sm.errors import DEngineError
from dengine_sm.kv import Put, encode_command

pytestmark = pytest.mark.slow


def test_the_first_start_needs_all_hosts_with_one_list_and_later_ones_a_majority(peers):
    peers.init(1)
    peers.start(0, 1)
    peers.until_printed(1, f"{peers.host(2)} (no keeper runs there)")
    peers.listed = [1, 2, 3]
    peers.start(2)
    peers.until_printed(1, "the lists differ")
    assert not any(record_of(peers, one).founders for one in range(3))

    peers.stop(2)
    peers.listed = [0, 1, 2]
    peers.start(2)
    peers.until_voting()
    assert (sell(peers.url()), record_of(peers, 1).init) == (1, "")
    assert "3 of 3 hosts vote" in cli("peers", "status", peers.url()).output

    peers.kill(0, 1, 2)  # which also waits for the end of their members
    peers.start(0, 2)
    peers.until_voting(0, 2)
    (killed := peers.etcd(0)).kill()
    until(lambda: peers.etcd(0) not in (None, killed), interval_s=0.3)
    assert sell(peers.url()) == 2


@pytest.mark.newer_etcd
def test_kills_at_each_stage_of_the_founding_end_in_one_cluster(peers):
    peers.init()
    peers.start(0, 1, 2)
    data = peers.data(0)

    for stage in ("etcd-new", "etcd-new/member/wal", "etcd"):
        until(lambda name=stage: (data / name).exists() or (data / "etcd").exists())
        peers.kill(0, 1, 2)
        peers.start(0, 1, 2)

    peers.until_voting()
    assert sell(peers.url()) == 1


@pytest.mark.newer_etcd
def test_a_lost_wal_makes_a_client_until_its_member_is_removed(peers, caplog):
    peers.found()
    disk_id = record_of(peers, 2).disk_id
    assert "is running" in peers.remove(2, code=5).output

    (peers.data(2) / "etcd/member/wal").rename(peers.root / "lost")
    remedy = f"dengine-sm peers remove URL {peers.host(2)}"
    assert peers.until_problem(2, "its directory has no data. Check")["state"] == "waiting"
    assert (peers.etcd(2), record_of(peers, 2).disk_id != disk_id) == (None, True)
    assert [*peers.data(2).glob("etcd-lost-*/member/snap/db")]

    with connect(Shop, peers.url(2), timeout_s=120) as shop, shop.serve():
        assert shop.execute(Shop.sell) == 1
        until(lambda: remedy in caplog.text)
        until(lambda: "log_missing_members 1.0" in shop.metrics(), interval_s=0.3)
        until(lambda: remedy in cli("status", "--target", peers.url(2)).output, interval_s=0.3)

        assert "revokes no secret" in peers.remove(2).output
        until(lambda: "log_missing_members 0.0" in shop.metrics(), interval_s=0.3)
        assert "as a learner" in peers.output(2)

        peers.kill(0)
        assert shop.execute(Shop.sell) == 2


async def add_learner(peers, number):
    async with cluster_of(peers) as cluster:
        quorum = await until_async(lambda: cluster.quorum(map(peers.host, peers.listed)))
        await cluster.add_learner(peers.host(number), quorum)


@pytest.mark.newer_etcd
def test_five_hosts_recover_from_two_lost_disks_and_an_interrupted_join(tmp_path):
    with local_peers(tmp_path, size=5, name="localhost") as peers:
        assert sell(peers.found().url()) == 1
        peers.kill(3, 4)
        peers.wipe(3, 4)

        peers.remove(3)
        asyncio.run(add_learner(peers, 3))
        assert "its successor does not vote yet" in peers.remove(4, code=5).output
        peers.start(3, 4)
        peers.until_voting(3)
        peers.remove(4)
        peers.until_voting()

        peers.kill(0, 1)
        assert sell(peers.url()) == 2


@pytest.mark.newer_etcd
def test_three_hosts_grow_to_five_and_shrink_again_while_they_serve(peers):
    three = [0, 1, 2]
    five = [0, 1, 2, 3, 4]

    def is_healthy():
        return not cli("peers", "status", peers.url(), code=None).exit_code

    def restart_three_with(listed):
        for number in three:
            peers.stop(number)
            peers.listed = listed
            peers.start(number)
            peers.listed = three
            until(is_healthy, interval_s=0.5)
        peers.listed = listed

    with selling(peers.found().url(), pause_s=0.2 if EFFORT == 1 else 0.02) as shop:
        restart_three_with(five)
        assert sell(peers.url(log="other")) == 1
        peers.start(3, 4)
        peers.until_voting()

        restart_three_with(three)
        peers.stop(4)
        printed = cli("peers", "status", peers.url(), code=1).output
        assert f"voters that the URL leaves out: {peers.host(3)}, {peers.host(4)}" in printed
        assert f"peers remove URL {peers.host(4)}" in printed
        until(lambda: "log_missing_members 1.0" in shop.metrics(), interval_s=0.3)

        peers.remove(4)
        assert "is running" in peers.remove(3, code=5).output
        peers.stop(3)
        peers.until_voting()
        peers.remove(3)
        until(lambda: "log_missing_members 0.0" in shop.metrics(), interval_s=0.3)
        peers.kill(0)


@pytest.mark.newer_etcd
def test_a_host_gets_a_successor_and_its_old_disk_is_refused(peers):
    assert sell(peers.found().url()) == 1
    peers.kill(2)
    peers.listed = [0, 1, 3]
    peers.start(3)
    peers.until_problem(3, "it cannot join, because the members are")

    peers.remove(2)
    peers.until_voting()
    peers.stop(0)
    peers.listed = [0, 1, 2]
    peers.start(0, 2)
    peers.until_problem(2, "a member that was removed")
    assert peers.until_problem(0, "but its URL lists")["votes"]
    assert Directory(peers.data(2)).has_wal()

    peers.stop(0)
    peers.listed = [0, 1, 3]
    peers.start(0)
    peers.until_status(lambda rows: not rows[0]["problem"])
    peers.kill(1)
    assert sell(peers.url()) == 2


@pytest.mark.newer_etcd
def test_damaged_files_are_refused_and_kept(peers):
    peers.found().kill(2)
    [wal] = peers.data(2).glob("etcd/member/wal/*.wal")
    with wal.open("r+b") as file:
        file.seek(200)
        file.write(b"damage" * 20)

    peers.start(2)

    assert "peers remove URL" in peers.until_problem(2, "its files are damaged")["problem"]
    assert b"damage" * 20 in wal.read_bytes()
    peers.remove(2)


@pytest.mark.newer_etcd
def test_a_directory_that_a_leader_has_found_outdated_stays_refused(peers):
    """Only etcd's files go back, so the keeper has to recognize the words of etcd's output."""
    peers.found()

    def restore_a_follower():  # only a leader that has seen the later writes can notice
        rows = peers.until_voting()
        number = next(one for one in rows if rows[one]["state"] == "follower")
        files = peers.data(number) / "etcd"
        peers.kill(number)
        shutil.copytree(files, peers.root / "copy")
        peers.start(number)
        sell(peers.url())
        peers.until_voting()

        peers.kill(number)
        shutil.rmtree(files)
        (peers.root / "copy").rename(files)
        peers.start(number)
        until(lambda: any(one in peers.output(number) for one in ("an old copy", "member votes")))
        return "an old copy" in peers.output(number) and [number]

    [number] = until(restore_a_follower)
    peers.kill(0, 1, 2)
    peers.start(number)

    peers.until_printed(number, "an old copy")
    assert peers.etcd(number) is None


@pytest.mark.newer_etcd
def test_a_survivor_is_salvaged_into_a_new_cluster(peers):
    assert sell(peers.found().url()) == 1
    peers.until_voting()  # so the survivor has applied that
    peers.kill(0, 1)
    peers.wipe(0, 1)
    peers.start(0, 1)
    for number in (0, 1):
        peers.until_printed(number, "no majority of the cluster answers")
    assert (peers.etcd(0), peers.etcd(1)) == (None, None)

    salvage = *CLI, "peers", "salvage", peers.url(2), "shop.tar"
    assert peers.spawn("early", *salvage).wait() == 3
    peers.stop(0, 1, 2)
    before = {one: one.stat().st_mtime_ns for one in peers.data(2).rglob("*")}
    (peers.root / "shop.tar").write_text("no backup")
    assert peers.spawn("salvage", *salvage, "--overwrite").wait() == 0, peers.output("salvage")
    for text in ("up to log index", "newest writes may be missing", "Keep the lost hosts off"):
        assert text in peers.output("salvage")
    assert {one: one.stat().st_mtime_ns for one in peers.data(2).rglob("*")} == before

    with local_peers(peers.root / "new") as new:
        seeded = cli("cluster", "seed", peers.root / "shop.tar", "--target", new.found().url())
        assert seeded.stdout.startswith("the log 'shop' starts after ")
        assert sell(new.url()) == 2


def has_text(peers, text):
    files = (one for one in peers.root.glob("log-*/etcd/member/*/*") if one.suffix != ".tmp")
    return any(text.encode() in one.read_bytes() for one in files)


@pytest.mark.newer_etcd
def test_the_remedy_that_purge_names_leaves_no_erased_value(peers):
    sell(peers.found().url(), "erased@example.org")
    sell(peers.url(), "kept@example.org")

    [purged] = cli_json("purge", "--yes", "--target", peers.url())

    assert any("may keep erased values" in one for one in purged["not_reached"])
    assert has_text(peers, "erased@example.org")
    cli("backup", peers.root / "shop.tar", "--target", peers.url())
    with local_peers(peers.root / "new") as new:
        seed = "cluster", "seed", peers.root / "shop.tar"
        [seeded] = cli_json(*seed, "--target", new.found().url())
        assert seeded["log"] == "peers"
        assert sell(new.url()) == 3
        assert has_text(new, "kept@example.org")
        assert not has_text(new, "erased@example.org")


def roll(peers, **variables):
    for number in peers.listed:
        peers.stop(number)
        peers.start(number, **variables)
        rows = peers.until_voting()
    return rows


@pytest.mark.newer_etcd
def test_three_rolling_restarts_change_the_secret(peers):
    old, new = peers.found().secret.read_text().strip(), new_line()

    for count, lines in enumerate([[old, new], [new, old], [new]], 1):
        peers.secret.write_text("\n".join(lines))
        roll(peers)
        expected = [*Secret(lines).authorities]
        rows = peers.until_status(lambda rows: all(one["trusts"] for one in rows.values()))
        shown = [(one["signs_with"], one["trusts"]) for one in rows.values()]
        assert shown == [(expected[0], expected)] * 3
        assert sell(peers.url()) == count

    peers.secret.write_text(old)
    with pytest.raises(DEngineError, match="with another secret"):
        sell(peers.url())


def cluster_version(peers):
    context = read_secret(peers.secret).context()
    with closing(HTTPSConnection("127.0.0.1", peers.port + 1, context=context)) as connection:
        connection.request("GET", "/version")
        return json.load(connection.getresponse())["etcdcluster"]


@pytest.mark.newer_etcd
def test_rolling_restarts_upgrade_etcd(peers):
    if not (folders := os.environ.get("NEWER_ETCDS")):
        pytest.skip("needs NEWER_ETCDS, the folders of the next minor releases, as in PATH")
    sell(peers.found().url())

    for count, folder in enumerate(folders.split(os.pathsep), 2):
        minor = record_of(peers, 0).etcd_minor
        roll(peers, PATH=folder)
        assert (sell(peers.url()), record_of(peers, 0).etcd_minor) == (count, minor + 1)
        until(lambda old=minor: cluster_version(peers) == f"3.{old + 1}.0", interval_s=0.3)

        if count == 2:
            peers.stop(0)
            peers.start(0)
            peers.until_problem(0, f"install 3.{minor + 1} again")
            peers.stop(0)
            peers.start(0, PATH=folder)
            peers.until_voting()


async def fill(cluster, host, keys):
    """Write a megabyte to each key, until the quota refuses that."""
    for key in keys:
        try:
            await cluster.call(host, pb.PutRequest(key=key, value=bytes(1 << 20)))
        except RpcError as exc:
            if "space exceeded" in exc.message:
                return
    pytest.fail("the quota was never reached")


async def fill_with_live_data(cluster, host):
    """Write new keys until the quota refuses that, and return how many such keys there are."""
    await fill(cluster, host, (b"live/" + os.urandom(8) for _ in range(100)))
    request = pb.RangeRequest(key=b"live/", range_end=b"live0", count_only=True)
    return (await cluster.call(host, request)).count


async def defragmentations_in_three_checks(cluster, host, data):
    """Check a member that is full of live data as its keeper does."""
    requests = []

    async def call(host, request, *timeout_s):
        requests.append(type(request))
        return await cluster.call(host, request, *timeout_s)

    quota = Quota(SimpleNamespace(call=call), host, 16 << 20, data)
    assert [await quota.has_room() for _ in range(3)] == [False] * 3
    return requests.count(pb.DefragmentRequest)


async def outcome_of_put(node):
    try:
        await node.propose(encode_command(Put(b"key", b"value")))
    except DEngineError as exc:
        return str(exc)
    return "stored"


async def until_outcome(node, text):
    async def look():
        return outcome if text in (outcome := await outcome_of_put(node)) else None

    return await until_async(look, text, interval_s=0.3)


@pytest.mark.newer_etcd
async def test_keepers_free_a_full_quota_unless_live_data_fills_it(tmp_path):
    with local_peers(tmp_path, options="&quota_bytes=16MiB") as peers:
        await asyncio.to_thread(peers.found)
        node = NodeBuilder(NodeConfig(log=LogSection(url=peers.url()))).build()
        async with node, cluster_of(peers) as cluster:
            for _ in range(3):  # only in some rounds does etcd count the freed pages by itself
                await fill(cluster, peers.host(0), [b"replaced"] * 1000)
                await until_outcome(node, "stored")

            async def refusal_for_live_data():
                # The keeper's warning is no proof, since etcd reports freed space with a delay.
                live_mib = 1 + await fill_with_live_data(cluster, peers.host(0))  # 1 is "replaced"
                outcome = await outcome_of_put(node)
                return outcome if live_mib >= 15 and "raise quota_bytes" in outcome else None

            refusal = await until_async(refusal_for_live_data, interval_s=0.3)
            await until_async(lambda: "live data fills its quota" in peers.output(0))
            assert ("etcdctl" in refusal, "--" in refusal) == (False, False)
            assert (
                await defragmentations_in_three_checks(cluster, peers.host(0), peers.data(0)) <= 1
            )

            backup = "backup", tmp_path / "full.tar", "--target", peers.url()
            assert "raise quota_bytes" in (await cli_async(*backup, code=None)).output
            with pytest.raises(DEngineError, match="raise quota_bytes"):
                await asyncio.to_thread(sell, peers.url(log="new"))

            peers.options = "&quota_bytes=128MiB"
            await asyncio.to_thread(roll, peers)
            await until_outcome(node, "stored")


def answer_without_certificate(address):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    plain = socket.create_connection(address, 60)
    with suppress(ssl.SSLError, ConnectionError), plain, context.wrap_socket(plain) as secure:
        secure.sendall(b"GET /version HTTP/1.0\r\n\r\n")
        return secure.recv(100)
    return b""


def has_ipv6():
    with suppress(OSError), socket.create_server(("::1", 0), family=socket.AF_INET6):
        return True
    return False


@pytest.mark.newer_etcd
def test_a_host_is_closed_to_others(tmp_path, monkeypatch):
    monkeypatch.setenv("ETCD_LISTEN_METRICS_URLS", "http://127.0.0.1:0")
    name = "[::1]" if has_ipv6() else "127.0.0.1"
    with local_peers(tmp_path, name=name) as peers:
        assert sell(peers.found().url()) == 1
        processes = peers.etcd(0), peers.keeper(0)

        sockets = [one for process in processes for one in process.net_connections()]
        listening = sorted(tuple(one.laddr) for one in sockets if one.status == "LISTEN")
        listed = {(name.strip("[]"), peers.port + one) for one in range(3)}
        separates_http = "--listen-client-http-urls" in str(peers.etcd(0).cmdline())
        assert listed <= {*listening}
        assert [ip for ip, _ in {*listening} - listed] == ["127.0.0.1"] * separates_http
        assert {*map(answer_without_certificate, listening)} == {b""}

        assert [one for one in peers.data(0).rglob("*") if one.stat().st_mode & 0o077] == []
        shown = str([(one.cmdline(), one.environ()) for one in processes]) + peers.output(0)
        shown += str([one.read_bytes() for one in peers.data(0).iterdir() if one.is_file()])
        assert peers.secret.read_text().strip() not in shown
        assert "PRIVATE KEY" not in shown
