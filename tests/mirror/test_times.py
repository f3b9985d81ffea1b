"""Times in SQLite compare with those of SQLite's own functions."""

from contextlib import closing

import pytest
from mirror.destinations import Destination
from releases.processes import RELEASE_0_15, unpacked
from support.cli import cli
from support.migrations import served, shop

HEAD = """
from datetime import *

@dataclass
class Ticket:
    opened: datetime
    title: str = ""

def at(text):
    return datetime.fromisoformat(f"2030-01-31T{text}")
"""
FIELDS = (
    "tickets: Table[int, Ticket]; keys: Table[datetime, int]; nested: list[list[Ticket]]; "
    "clocks: list[time]; days: list[date]"
)
FILL = """
for text in '08:00Z', '21:00+09:00', '12:00:00.000001Z', '12:00:00.5Z', '12:00:00.500001Z':
    self.keys[at(text)] = self.tickets.add(Ticket(at(text)))
    self.nested.append([Ticket(at(text))])
    self.clocks.append(at(text).timetz())
self.clocks += [time(12), time(12, 0, 0, 500_000)]
self.days.append(date(2030, 1, 31))
"""
NOON = "'2030-01-31 12:00'"
HALF_A_SECOND_LATER = "'2030-01-31 12:00:00.5'"


@pytest.mark.parametrize("command", [["export"], ["mirror", "--once"]], ids=["export", "mirror"])
def test_a_time_compares_with_those_of_sqlite(lite, data, command):
    def keys(query):
        return [key for (key,) in lite.sql(f"{query} ORDER BY 1")]

    served(shop(FIELDS, HEAD), data, FILL)

    cli(*command, lite.where, "--target", data)

    precise = f"strftime('%Y-%m-%d %H:%M:%f', {HALF_A_SECOND_LATER})"
    for query in (
        "SELECT key FROM tickets WHERE opened",
        "SELECT value FROM keys WHERE key",
        "SELECT key + 1 FROM nested WHERE json_extract(value, '$[0].opened')",
    ):
        assert keys(f"{query} = datetime({NOON})") == [2]
        assert keys(f"{query} > datetime({NOON})") == [3, 4, 5]
        assert keys(f"{query} = {precise}") == [4]
        assert keys(f"{query} > {precise}") == [5]

    clocks = "SELECT key FROM clocks WHERE value"
    assert keys(f"{clocks} = time({NOON})") == [1, 5]
    assert keys(f"{clocks} = strftime('%H:%M:%f', {HALF_A_SECOND_LATER})") == [3, 6]
    assert keys(f"SELECT key FROM days WHERE value = date({NOON})") == [0]

    exact_times = "SELECT opened_exact FROM tickets WHERE key = 2"
    assert lite.sql(exact_times) == [("2030-01-31T21:00:00+09:00",)]
    exact_clocks = "SELECT coalesce(value_exact, value) FROM clocks WHERE key IN (0, 1, 5)"
    assert keys(exact_clocks) == ["08:00:00+00:00", "12:00:00", "21:00:00+09:00"]

    own_times = [("_export", "time")]
    if "mirror" in command:
        own_times = [("_mirror", "time"), ("_mirror", "heartbeat")]
    for table, column in own_times:
        forms = f"datetime({column}), strftime('%Y-%m-%d %H:%M:%f', {column})"
        assert lite.sql(f"SELECT {column} IN ({forms}) FROM {table}") == [(1,)]


@pytest.mark.slow
def test_a_copy_of_0_15_is_copied_again_and_names_the_objects_on_times(data, tmp_path, caplog):
    release = unpacked(tmp_path, RELEASE_0_15)
    served(shop(FIELDS, HEAD), data, FILL)
    with closing(Destination(tmp_path / "copy.sqlite")) as copy:
        earlier = release.run("-m", "dengine_sm.cli", *copy.words, "--target", data, "--once")
        earlier.check_returncode()
        copy.sql(
            f"CREATE VIEW late AS SELECT key FROM tickets WHERE opened > datetime({NOON})",
            "CREATE VIEW everything AS SELECT * FROM tickets",
            "CREATE VIEW inner_times AS SELECT json_extract(value, '$[0].opened') FROM nested",
            "CREATE VIEW alive AS SELECT heartbeat > '2030-01-31T12' FROM _mirror",
            "CREATE VIEW titles AS SELECT title, opened_exact FROM tickets",
            "CREATE INDEX by_time ON tickets (opened)",
            "CREATE TABLE seen (at)",
            "CREATE TRIGGER note AFTER INSERT ON keys BEGIN INSERT INTO seen SELECT NEW.key; END",
        )
        objects = copy.objects()
        exact = copy.sql("SELECT * FROM titles")

        copy.once(data)

        assert copy.sql("SELECT format, status, warning FROM _mirror") == [
            ("mirror/3", "following", None)
        ]
        assert copy.sql("SELECT * FROM late ORDER BY key") == [(3,), (4,), (5,)]
        assert copy.objects() == objects
        assert copy.sql("SELECT * FROM titles") == exact

        lines = [line for line in caplog.messages if "SQLite's own form" in line]
        named = {line.split("times in ")[1].split()[0]: line.rpartition(": ")[2] for line in lines}
        assert named == {
            "tickets.opened": "view everything, view late",
            "keys.key": "trigger note",
            "nested.value": "view inner_times",
            "_mirror.heartbeat": "view alive",
        }
