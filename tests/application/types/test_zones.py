"""A datetime keeps a zone whose name is known. Any other zone with summer time is refused."""

import dataclasses
import io
from contextvars import copy_context
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from importlib.resources import files
from zoneinfo import ZoneInfo

import pydantic
import pytest
import pytz
from dateutil import tz
from support.applications import node_of

from dengine_sm import CommandFailed, Machine, Table, after_commit, command, query, table, task
from dengine_sm.application._types import scalars
from dengine_sm.application._types.misfits import IS_REPLAYING
from dengine_sm.application._types.values import call_codec, type_of
from dengine_sm.client import Client
from dengine_sm.server import NodeServer

NAME = "Europe/Berlin"
BERLIN, FILE = ZoneInfo(NAME), files("tzdata") / "zoneinfo" / NAME
MEETING = datetime(2030, 3, 25, 9)
RULES = "CET-1CEST,M3.5.0,M10.5.0/3"
UNNAMED = MEETING.replace(tzinfo=tz.tzstr(RULES))
REFUSAL = "a datetime has a zone with summer time, of the class tzstr"


class Own(tzinfo):
    """Like the example in Python's manual, it gives its standard offset for None."""

    def utcoffset(self, moment):
        return BERLIN.utcoffset(moment) if moment else timedelta(hours=1)


class OwnFixed(tzinfo):
    def utcoffset(self, moment):
        return timedelta(hours=1)


def copy_of(value):
    codec = call_codec(type_of(datetime, {}))
    return codec.decode(codec.encode(value))


def from_file(path, **key):
    with path.open("rb") as file:
        return ZoneInfo.from_file(file, **key)


def linked(directory):
    (directory / "localtime").symlink_to(FILE)
    return tz.tzfile(str(directory / "localtime"))


NAMED = {
    "pytz": lambda _: pytz.timezone(NAME).localize(MEETING).tzinfo,
    "gettz": lambda _: tz.gettz(NAME),
    "a file of dateutil": lambda _: tz.tzfile(str(FILE)),
    "the bundle of dateutil 2": lambda _: tz.tzfile(io.BytesIO(FILE.read_bytes()), filename=NAME),
    "a link": linked,
    "from_file": lambda _: from_file(FILE),
    "from_file with a key": lambda _: from_file(FILE, key=NAME),
    "a subclass, as in pendulum": lambda _: type("Timezone", (ZoneInfo,), {})(NAME),
}


@pytest.mark.parametrize("source", NAMED)
def test_a_known_name_is_kept(source, tmp_path, caplog):
    found = copy_of(MEETING.replace(tzinfo=NAMED[source](tmp_path)))

    assert found.tzinfo is BERLIN
    assert (found + timedelta(weeks=1)).isoformat() == "2030-04-01T09:00:00+02:00"
    assert not caplog.records


@pytest.mark.parametrize("is_dst", [True, False])
def test_the_repeated_hour_of_pytz_keeps_its_instant(is_dst):
    given = pytz.timezone(NAME).localize(MEETING.replace(month=10, day=27, hour=2), is_dst)

    found = copy_of(given)

    assert (found.tzinfo, found.isoformat()) == (BERLIN, given.isoformat())


@pytest.mark.parametrize(
    "zone",
    [
        UNNAMED.tzinfo,
        Own(),
        ZoneInfo.from_file(io.BytesIO(FILE.read_bytes())),
        ZoneInfo.from_file(io.BytesIO(FILE.read_bytes()), key="our office"),
        tz.tzfile(io.BytesIO(FILE.read_bytes()), filename="Asia/Nowhere"),
        pytz.timezone(NAME),  # without `localize`, it has the offset of the 19th century
    ],
    ids=type,
)
def test_another_zone_with_summer_time_is_refused_but_its_stored_offset_is_read(zone):
    given = MEETING.replace(tzinfo=zone)

    with pytest.raises(TypeError, match=f"of the class {type(zone).__qualname__}, whose name"):
        copy_of(given)

    found = copy_of(scalars.AWARE.decode(given.isoformat()))
    assert (type(found.tzinfo), found.isoformat()) == (timezone, given.isoformat())


@pytest.mark.parametrize(
    "zone",
    [
        UTC,
        pydantic.TypeAdapter(datetime).validate_python("2030-01-01T00:00+01:00").tzinfo,
        tz.tzutc(),
        tz.tzoffset("CET", 3600),
        tz.tzstr("JST-9"),
        pytz.utc,
        pytz.FixedOffset(60),
        OwnFixed(),
    ],
    ids=type,
)
def test_a_fixed_offset_is_accepted(zone, caplog):
    given = MEETING.replace(tzinfo=zone)

    assert scalars.AWARE.encode(given) == given.isoformat()
    assert not caplog.records


def test_a_replay_keeps_only_the_offset_as_earlier_releases_do(caplog):
    context = copy_context()
    context.run(IS_REPLAYING.set, True)

    for given in (MEETING.replace(tzinfo=tz.gettz(NAME)), UNNAMED):
        assert context.run(scalars.AWARE.encode, given) == given.isoformat()
    assert not caplog.records


@task
def remind(at: datetime) -> None: ...


@dataclasses.dataclass
class Meeting:
    at: datetime


class Diary(Machine):
    by_time: dict[datetime, int]
    rows: Table[datetime, Meeting] = table(indexes=["at"])
    either: list[datetime] | list[str] | None

    @command
    def plan(self, at: datetime) -> datetime:
        self.by_time[at] = len(self.by_time)
        self.rows[at] = Meeting(at)
        return at

    @command
    def note(self) -> None: ...

    @command
    def do(self, code: str) -> None:
        exec(code, globals() | {"self": self, "after_commit": after_commit})

    @query
    def echo(self, meetings: list[Meeting]) -> int:
        return len(meetings)

    @query
    def unnamed(self) -> datetime:
        return UNNAMED


async def test_a_machine_refuses_an_argument_or_a_result(tmp_path):
    async with (
        node_of(Diary, tmp_path) as node,
        NodeServer(node, listen="127.0.0.1:0") as server,
        Client(server.address) as client,
    ):
        for door in (node, client):
            with pytest.raises(TypeError, match=f"plan: at: {REFUSAL}"):
                await door.execute(Diary.plan, UNNAMED)
            with pytest.raises(TypeError, match=f"Meeting.at: {REFUSAL}"):
                await door.query(Diary.echo, [Meeting(UNNAMED)])
            with pytest.raises(CommandFailed, match=REFUSAL):
                await door.query(Diary.unnamed)
    with pytest.raises(TypeError, match=REFUSAL):
        Diary().plan(UNNAMED)


@pytest.mark.parametrize(
    "code",
    [
        "self.by_time[UNNAMED] = 1",
        "self.rows[UNNAMED.astimezone(UTC)] = Meeting(UNNAMED)",
        "self.either = [UNNAMED]",
        "self.call_later(timedelta(days=1), Diary.plan, UNNAMED)",
        "after_commit(remind, UNNAMED)",
    ],
)
async def test_a_machine_refuses_to_store_it(tmp_path, code):

    async with node_of(Diary, tmp_path) as node:
        with pytest.raises(CommandFailed, match=REFUSAL):
            await node.execute(Diary.do, code)


async def test_a_lookup_and_a_due_time_are_accepted(tmp_path):
    code = (
        "assert self.by_time[UNNAMED] == 0 and UNNAMED in self.rows\n"
        "assert self.rows.index('at').find(UNNAMED).count() == 1\n"
        "assert self.rows.index('at').range(UNNAMED, None).count() == 1\n"
        "self.call_at(UNNAMED, Diary.note)\n"
        "del self.by_time[UNNAMED], self.rows[UNNAMED]"
    )
    async with node_of(Diary, tmp_path) as node:
        await node.execute(Diary.plan, UNNAMED.astimezone(UTC))

        await node.execute(Diary.do, code)


async def test_a_key_that_was_used_with_only_the_offset_matches_the_retry(tmp_path):
    """Release 0.4.0 sent only the offset of such a zone."""
    given = pytz.timezone(NAME).localize(MEETING)
    async with node_of(Diary, tmp_path) as node:
        await node.once("k").execute(Diary.plan, given.astimezone(timezone(given.utcoffset())))

        retried = await node.once("k").execute(Diary.plan, given)

    assert type(retried.tzinfo) is timezone
