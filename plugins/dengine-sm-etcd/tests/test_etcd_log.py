"""Pages, compaction, failover and the commands of a cluster, on three members."""

from __future__ import annotations

import asyncio
import json
import random
import re
import subprocess
import sys
from base64 import b64encode
from functools import partial

import pytest
from etcd_machinery import ask, fill, one_member, read_to, skip_without_etcd, until
from support.cli import cli, cli_async
from support.polling import until_async
from support.ports import reserved_ports

from dengine_sm import CommitLogError, DataLossError, NodeBuilder, NodeConfig
from dengine_sm.config import NodeSection, config_to_toml
from dengine_sm.kv import Put, encode_command
from dengine_sm.log.contract import PurgedError
from dengine_sm.log.store import Member, Place


def encoded(text):
    return b64encode(text.encode()).decode()


def put(etcd, key, value=""):
    """Write as another program, also across an election; return the revision."""
    answer = until(lambda: etcd.ask(0, "kv/put", key=encoded(key), value=encoded(value)))
    return answer["header"]["revision"]


def is_compacted(etcd, revision):
    until(etcd.is_ready)  # so the member has applied everything, and may answer without a leader
    return not etcd.ask(0, "kv/range", key="AA==", revision=revision, serializable=True)


@pytest.mark.slow
async def test_history_is_compacted_only_if_asked(etcd):
    revision = put(etcd, "other")  # another test may have compacted the earlier ones
    async with etcd.opened() as store, etcd.opened(compact=True) as compacting:
        for key in range(128):
            await ask(store.append, key + 1, "log", b"", Place(key))
        await ask(store.trim, 64)
        assert not is_compacted(etcd, revision)

        await ask(compacting.trim, 128)

        assert is_compacted(etcd, revision)


@pytest.mark.slow
async def test_a_key_is_stored_once_across_pages_and_never_after_a_trim(etcd):
    keys = random.Random(1).sample(range(1, 2**40), 140)
    async with etcd.opened() as one, etcd.opened() as two, etcd.opened() as reader:
        *written, followed = await asyncio.gather(
            fill(one, keys), fill(two, keys[::-1]), read_to(reader, 140)
        )
        assert written == [followed, followed]
        assert followed == await read_to(one, 140)

        await ask(one.trim, 130)

        for call in partial(two.append, followed[1], "log", b"%d" % followed[1]), two.read:
            with pytest.raises(PurgedError):
                await ask(call, Place(127))
        assert [*followed.items()][128:] == [*(await read_to(two, 140, Place(128))).items()]
        assert await ask(two.tail, Place(3, followed[3])) == 140


@pytest.mark.parametrize(
    ("size", "most", "expected"),
    [(1, 1000, [2, 3, 4]), (100_000, 1000, [2, 3, 4]), (1, 2, [2, 3])],
    ids=["small", "large", "too many"],
)
async def test_one_read_returns_the_records_that_wait(etcd, monkeypatch, size, most, expected):
    monkeypatch.setattr("dengine_sm_etcd._store._READ_RECORDS", most)
    async with etcd.opened() as store:
        reading = asyncio.ensure_future(read_to(store, 1))
        await until_async(lambda: store._watch)
        await fill(store, [1])
        await reading
        call = store._watch.call
        for waiting, key in enumerate([2, 3, 4], 1):
            await ask(store.append, key, "log", bytes(size), Place())
            await until_async(lambda count=waiting: len(call._messages) >= count)

        assert [one.tag for one in await store.read(Place(1, 1))] == expected


def requests_of(store, monkeypatch):
    requests = []
    call = store._link.call
    monkeypatch.setattr(store._link, "call", lambda one: requests.append(one) or call(one))
    return requests


async def test_a_reader_of_a_busy_log_watches_it(etcd, monkeypatch):
    async with etcd.opened() as writer, etcd.opened() as reader:
        requests = requests_of(reader, monkeypatch)

        for key in range(1, 21):
            assert await fill(writer, [key]) == await read_to(reader, key, Place(key - 1, key - 1))

        assert len(requests) < 20


async def test_a_page_that_others_have_filled_costs_one_more_call(tmp_path, monkeypatch):
    with one_member(tmp_path) as etcd:
        async with etcd.opened() as store:
            await fill(store, range(1, 65))
            requests = requests_of(store, monkeypatch)

            assert await store.append(65, "log", b"65", Place(62)) == 65
            assert len(requests) == 2

            for key in (63, 64, 65):
                assert await store.append(key, "log", b"%d" % key, Place(62)) == key
            await store.trim(64)
            with pytest.raises(PurgedError):
                await store.append(64, "log", b"64", Place(62))


async def test_readers_need_no_history(etcd):
    async with etcd.opened() as writer, etcd.opened() as reader:
        written = await fill(writer, range(1, 4))
        revision = put(etcd, "other")
        assert etcd.ask(0, "kv/compaction", revision=revision, physical=True)

        assert written == await read_to(reader, 3)
        assert written == await fill(reader, range(1, 4))


async def test_keys_that_another_program_deleted_are_a_loss(etcd):
    async with etcd.opened() as store:
        await fill(store, range(1, 4))
        record = f"{etcd.prefix}@records/{0:016}/{2:016x}-1"
        assert etcd.ask(0, "kv/deleterange", key=encoded(record))["deleted"] == "1"
        with pytest.raises(DataLossError, match="has 2 keys, expected 3"):
            await ask(store.read, Place())

        etcd.ask(0, "kv/deleterange", key=encoded(f"{etcd.prefix}@records/head"))
        with pytest.raises(DataLossError, match="was deleted or replaced"):
            await ask(store.append, 9, "log", b"", Place())
        with pytest.raises(DataLossError, match="was deleted or replaced"):
            await ask(store.announce, Member("node", "", 0, 0))


@pytest.mark.parametrize(
    ("key", "message"),
    [("@other", "but no log there"), ("@records/head", "has the format 'etcd-log/2'")],
)
async def test_refuses_keys_that_are_not_its_own(etcd, key, message):
    put(etcd, etcd.prefix + key, "etcd-log/2 a 1")

    with pytest.raises(CommitLogError, match=message):
        async with etcd.opened():
            pass


async def test_a_log_within_the_prefix_of_another_is_left_alone(etcd):
    async with etcd.opened(prefix=f"{etcd.prefix}records/") as inner, etcd.opened() as outer:
        written = await fill(inner, range(1, 4))
        await fill(outer, range(4, 70))
        await ask(outer.trim, 66)

        assert written == await read_to(inner, 3)


@pytest.mark.slow
@pytest.mark.parametrize("uses_leader", [True, False])
async def test_a_call_does_not_wait_for_a_frozen_leader(etcd, monkeypatch, uses_leader):
    monkeypatch.setattr("dengine_sm_etcd._link._CALL_S", 3600)  # so only the probes can end it
    for attempt in range(5):
        until(etcd.is_ready)
        if (leader := etcd.leader()) is None:
            continue
        async with etcd.opened(prefix=f"{etcd.prefix}{attempt}/") as store:
            link = store._link
            endpoints = [*link._endpoints.values()]
            link._use(endpoints[(leader + (not uses_leader)) % 3])
            await fill(store, [1])
            with etcd.frozen(leader):
                try:
                    await store.append(2, "log", b"2", Place())
                    continue  # on a busy host, an election may come before the call
                except CommitLogError as exc:
                    assert re.search("no answer|no leader", str(exc))  # not "timed out"

                assert await fill(store, [2]) == await read_to(store, 2, Place(1)) == {2: 2}
                assert (await ask(store.describe))["endpoint"] != endpoints[leader].address
                return
    pytest.fail("no call has met a frozen leader")


@pytest.mark.slow
async def test_a_single_node_seeds_a_cluster(etcd, tmp_path):
    single = NodeConfig(node=NodeSection(data_dir=tmp_path / "single"))
    async with NodeBuilder(single).build() as node:
        await node.propose(encode_command(Put(b"key", b"value")))
    (config := tmp_path / "node.toml").write_text(config_to_toml(etcd.config(tmp_path)))
    seed = "cluster", "seed", tmp_path / "single", "--target", config

    await cli_async(*seed)

    async with etcd.node(tmp_path) as node:
        assert [key for key, _ in (await node.scan()).entries] == [b"key"]
    assert "is in use" in (await cli_async(*seed, code=4)).output


@pytest.mark.slow
def test_cluster_up_goes_on_with_its_log(tmp_path, monkeypatch):
    skip_without_etcd()
    monkeypatch.setenv("ETCD_NAME", "the user's own")
    with reserved_ports() as port:
        up = "cluster", "up", "--json", "--nodes", "1", "--log", "etcd", "--dir", str(tmp_path)
        for call in ("put", "greeting", "hello"), ("get", "greeting"):
            command = [sys.executable, "-m", "dengine_sm.cli", *up, "--port", str(port)]
            with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
                try:
                    while json.loads(process.stdout.readline())["event"] != "ready":
                        pass
                    output = cli(*call, "--target", f"127.0.0.1:{port}").output
                finally:
                    process.terminate()
            assert process.returncode == 0

        assert output.strip() == "hello"
        assert f"start them with --port {port}" in cli(*up, "--port", port + 1, code=3).output
