"""Flipped bits in the file `db` of real members."""

import asyncio
import re

import pytest
from dengine_sm_etcd._link import Link
from etcd_machinery import ask, until
from support.cli import cli
from support.polling import until_async

from dengine_sm import CorruptionError, Machine, command, connect, query
from dengine_sm.log._records import pack_commands
from dengine_sm.log.store import Place, StoreUnavailableError

pytestmark = pytest.mark.slow

KIND = -9
"""The offset of a record's kind from its data."""
BODY = 12
NEWER = 3, 2
"""The offset and the bit that turn DSM2 into DSM6."""


def file_of(etcd, number):
    return etcd.directory / etcd.names[number] / "member/snap/db"


def flip(etcd, number, flips):
    """Flip a bit at an offset from each of some byte strings; the member has its file mapped."""
    path = file_of(etcd, number)
    until(etcd.is_ready)
    # A member serves recent writes from memory, until a hash makes it commit them. Even then, one
    # of them stays in its buffer until the next write.
    until(lambda: etcd.ask(number, "maintenance/hash"))
    until(lambda: etcd.ask(number, "kv/put", key="AQ=="))
    until(lambda: etcd.ask(number, "maintenance/hash"))

    with etcd.frozen(number), path.open("r+b") as file:
        content = file.read()
        for data, (offset, bit) in flips.items():
            assert data in content
            for found in re.finditer(re.escape(data), content):
                at = file.seek(found.start() + offset)
                file.write(bytes([content[at] ^ 1 << bit]))


def address(etcd, number):
    return f"127.0.0.1:{etcd.ports[number]}"


def batch(etcd, number):
    return pack_commands(number, (0, 0), [etcd.prefix.encode()])


async def store_all(etcd, batches):
    async with etcd.opened() as store:
        for key, data in enumerate(batches, 1):
            await ask(store.append, key, "log", data, Place())


async def read_all(store, count):
    records = []
    while len(records) < count:
        records += await ask(store.read, Place(len(records)))
    assert {one.kind for one in records} == {"log"}
    return [one.data for one in records]


@pytest.fixture(autouse=True)
def _use_the_first_member(etcd, monkeypatch):
    """Make each link choose the first member, and not the one that answers first."""
    survey = Link._survey
    first = address(etcd, 0)

    def with_first(link, is_enough):
        return survey(link, lambda found: first in found.answers and is_enough(found))

    def choose(link, found):
        return max(link._members(found), key=lambda one: one[0].address == first)

    monkeypatch.setattr(Link, "_survey", with_first)
    monkeypatch.setattr(Link, "_member", choose)


def reports(caplog, etcd):
    """Return the numbers of the records for which the first member was named."""
    pattern = rf"record (\d+) of .* is damaged on the member \w+ at {address(etcd, 0)}, so it was"
    return [*map(int, re.findall(pattern, caplog.text))]


async def test_each_damaged_record_comes_from_another_member(etcd, caplog):
    bits = [(offset, bit) for offset in (KIND, 0, 1, 2, 3, 4, BODY) for bit in range(8)]
    bits.remove((3, 0))  # DSM3 is read like DSM2
    flips = {batch(etcd, number): one for number, one in enumerate(bits)}
    await store_all(etcd, flips)
    flip(etcd, 0, flips)

    async with etcd.opened() as store:
        for _ in range(2):
            assert [*flips] == await read_all(store, len(flips))

    assert {address(etcd, 0)} == store._copies.damaged
    assert [*range(1, len(flips) + 1)] == reports(caplog, etcd)


async def test_a_damaged_record_of_a_watch_comes_from_another_member(etcd, monkeypatch, caplog):
    data = batch(etcd, 1)
    watch = Link.watch

    async def watch_late(link, request):  # so the member reads the event from its file
        monkeypatch.setattr(Link, "watch", watch)
        await store_all(etcd, [data])
        flip(etcd, 0, {data: (0, 0)})
        return await watch(link, request)

    monkeypatch.setattr(Link, "watch", watch_late)

    async with etcd.opened() as store:
        assert [data] == await read_all(store, 1)

    assert reports(caplog, etcd) == [1]


async def test_a_reader_waits_for_the_last_whole_copy_and_stops_without_one(etcd):
    sound = batch(etcd, 1)
    data = batch(etcd, 2)
    await store_all(etcd, [sound, data])
    flip(etcd, 0, {data: NEWER})
    flip(etcd, 1, {data: (KIND, 0)})

    async with etcd.opened() as store:
        etcd.kill(2)
        try:
            await until_async(lambda: waits_for_a_copy(store), timeout_s=60)
        finally:
            etcd.start_member(2)
            until(etcd.is_ready)
        assert [sound, data] == await read_all(store, 2)

        flip(etcd, 2, {data: (BODY, 0)})
        assert [sound] == await read_all(store, 1)
        with pytest.raises(CorruptionError, match="no listed member has a whole copy") as raised:
            await ask(store.read, Place(1))

    assert all(address(etcd, number) in str(raised.value) for number in range(3))


async def waits_for_a_copy(store):
    with pytest.raises(StoreUnavailableError) as raised:
        await store.read(Place(1))
    return "no other copy is within reach" in str(raised.value)


@pytest.mark.parametrize("listed", [1, 3])
async def test_a_newer_format_is_no_damage(etcd, caplog, listed):
    data = b"DSM6" + batch(etcd, 1)[4:]
    await store_all(etcd, [data])

    async with etcd.opened(endpoints=[address(etcd, one) for one in range(listed)]) as store:
        assert [data] == await read_all(store, 1)

    assert "damaged" not in caplog.text


class Shop(Machine):
    payees: list[str]

    @command
    def pay(self, payee: str) -> None:
        self.payees.append(payee)

    @query
    def paid(self) -> list[str]:
        return list(self.payees)


def test_nodes_and_tools_read_past_a_damaged_member(etcd, tmp_path, monkeypatch):
    url = f"etcd://{','.join(etcd.options()['endpoints'])}?prefix={etcd.prefix}"
    payee = "account-of-a-payee"

    def of_connection(**options):
        with connect(Shop, url, **options) as shop:
            return str(shop.query(Shop.paid))

    def of_file(tool, *words):
        cli(tool, tmp_path / tool, *words, "--target", url)
        return (tmp_path / tool).read_text("latin-1")

    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "writer"))
    with connect(Shop, url) as shop, shop.serve():
        shop.execute(Shop.pay, payee)
    [value] = asyncio.run(records_with(etcd, payee))
    flip(etcd, 0, {value: (value.index(b"DSM"), 0)})

    readers = [
        lambda: of_connection(readonly=True),
        lambda: of_file("mirror", "--once"),
        lambda: cli("history", "--target", url).stdout,
        of_connection,
        lambda: of_file("backup"),
    ]
    for number, read in enumerate(readers):
        monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / f"reader-{number}"))
        assert payee in read()


async def records_with(etcd, text):
    start = f"{etcd.prefix}@records".encode()
    async with etcd.opened() as store:
        response = await ask(store._range, start, start + b"0")
    return [one.value for one in response.kvs if text.encode() in one.value]
