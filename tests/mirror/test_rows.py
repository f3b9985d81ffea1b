"""Exact values, long keys, and the rows that a user's index refuses or a user's trigger sees."""

from random import Random

import pytest
from mirror.destinations import serving
from support.migrations import OLD, edited, served, shop

from dengine_sm import ConfigError
from dengine_sm._mirror import backlog, replica
from dengine_sm._mirror.database import UnavailableError
from dengine_sm._mirror.follower import Report
from dengine_sm.cli import _mirror

HEAD = "from decimal import Decimal\nfrom random import Random\nfrom typing import Annotated"
UNIQUE = "CREATE UNIQUE INDEX one_each ON customers (street)"
CUSTOMERS = "SELECT key, street FROM customers ORDER BY key"
DUPLICATE = "self.customers[77] = Customer('n', '1 Elm')"


def test_a_member_of_a_union_keeps_its_type_and_digits(copy, data):
    code = shop("a: list[int | float]; b: list[int | float | str]; c: list[float | Decimal]", HEAD)
    served(code, data, "for one in self.a, self.b, self.c: one.extend([1, 1.0, 2**60, 2**70])")

    copy.once(data)

    for table, first in ("a", "1.0" if copy.schema else "1"), ("b", "1"), ("c", "1.0"):
        value = "value" if copy.schema else "coalesce(value_exact, value)"
        found = copy.sql(f"SELECT CAST({value} AS text) FROM {table} ORDER BY key")
        assert found == [(first,), ("1.0",), (str(2**60),), (str(2**70),)]


def test_a_bool_or_a_literal_beside_a_float_gets_no_point(copy, data):
    fields = "a: list[bool | int | float]; b: list[Literal[1] | float]"
    served(shop(fields, f"{HEAD}, Literal"), data, "self.a.append(True); self.b.append(1)")

    copy.once(data)

    for table in "ab":
        assert copy.sql(f"SELECT CAST(value AS text) FROM {table}") == [("1",)]


@pytest.mark.slow
@pytest.mark.parametrize("when", ["first copy", "change", "later copy"])
def test_a_long_key_gets_another_index(postgres, data, when):
    code = shop("a: Table[tuple[str, bytes], int]; b: Table[Decimal, int]", HEAD)
    served(code, data, "self.a['short', b''] = 1")
    if when != "first copy":
        postgres.once(data)
    served(code, data, "self.a['', Random(0).randbytes(2020)] = 2")

    postgres.once(data, *["--replace"] * (when == "later copy"))

    assert postgres.sql("SELECT sum(value) FROM a") == [(3,)]
    indexes = f"SELECT indexdef FROM pg_indexes WHERE schemaname = '{postgres.schema}'"
    on_keys = [one.partition(".")[2] for (one,) in postgres.sql(indexes) if "(key)" in one]
    assert sorted(on_keys) == ["a USING hash (key)", "b USING btree (key)"]


@pytest.mark.parametrize("event", ["nothing", "deploy", "full backlog"])
def test_it_catches_up_when_a_refused_row_is_corrected(copy, data, old, event, monkeypatch):
    copy.follow(data)
    copy.sql(UNIQUE, "UPDATE visits SET value = -1")
    if event == "full backlog":
        monkeypatch.setattr(backlog, "_MOST_BYTES", 0)
    deploy = [("street: str", "street: str; floor: int = 3")] * (event == "deploy")

    with serving(edited(OLD, *deploy), data) as do:
        do("self.customers[3] = Customer('n', '3 Ash')", DUPLICATE)
        assert "the row with key 77; your objects on 'customers' are: index" in copy.step()
        do("del self.customers[2]")
        assert "one_each" in copy.step()
        assert "the correction of a row" in copy.about("warning")
        assert copy.sql(CUSTOMERS) == [(1, "1 Elm"), (2, "2 Oak")]

        do("self.customers[1].street = 'moved'")
        assert copy.step() == ""

    assert copy.sql(CUSTOMERS) == [(1, "moved"), (3, "3 Ash"), (77, "1 Elm")]
    assert (copy.about("status"), copy.about("warning")) == ("following", None)
    assert copy.sql("SELECT value FROM visits") == [(-1 if event == "nothing" else 0,)]


def test_a_restart_passes_a_value_that_was_corrected_later(copy, data, old, monkeypatch):
    monkeypatch.setattr(replica, "_BATCH_BYTES", 1)
    copy.once(data)
    copy.sql(UNIQUE)
    served(old, data, DUPLICATE)
    assert "key 77" in copy.once(data, code=3)
    with serving(old, data) as do:
        do(*[f"self.customers[2].name = '{n}' * 400_000" for n in range(4)])
        do("del self.customers[77]")

    copy.once(data)

    assert (copy.sql(CUSTOMERS), copy.about("warning")) == ([(1, "1 Elm"), (2, "2 Oak")], None)


@pytest.mark.parametrize("seed", range(3))
def test_no_change_is_lost_while_rows_are_refused(lite, data, seed):
    changes = ["t[{0}] = {1}", "t.pop({0}, 0)", "d[{0}] = {1}", "d.pop({0}, 0)"] * 3
    changes += ["q.insert({0}, {1})", "q[{0}:{1}] = []", "d.clear()", "t.clear()"]
    code = shop("t: Table[int, int]; d: dict[int, int]; q: list[int]")
    rng = Random(seed)
    refusals = 0
    with serving(code, data) as do:
        lite.follow(data)
        lite.sql("CREATE UNIQUE INDEX mine ON t (value)")
        for _ in range(80):
            do("self." + rng.choice(changes).format(rng.randrange(4), rng.randrange(2)))
            refusals += bool(lite.step())
    lite.sql("DROP INDEX mine")

    assert lite.step() == ""
    state = served(
        code, data, ask="[*map(sorted, [self.t.items(), self.d.items(), enumerate(self.q)])]"
    )
    assert str([lite.sql(f"SELECT key, value FROM {one} ORDER BY key") for one in "tdq"]) == state
    assert refusals


def test_a_refused_row_is_named_without_its_secrets(copy, data):
    code = shop("t: Table[Annotated[str, Secret], str]", HEAD)
    served(code, data, "self.t['hunter1'] = 'ann'")
    copy.once(data)
    copy.sql("CREATE UNIQUE INDEX mine ON t (value)")
    served(code, data, "self.t['hunter2'] = 'ann'")

    output = copy.once(data, code=3)

    assert "the row with key '**********', value 'ann'" in output
    assert "hunter" not in output
    assert "ann" not in copy.about("warning")


@pytest.mark.slow
def test_any_error_of_an_index_refuses_a_row(postgres, data, old):
    postgres.follow(data)
    postgres.sql("CREATE INDEX mine ON customers (to_tsquery('simple', name))")
    served(old, data, "self.customers[2].name = 'x y'")

    assert "the row with key 2" in postgres.step()


def test_a_dropped_table_is_no_refusal(copy, data, old):
    copy.follow(data)
    copy.sql("DROP TABLE customers")
    served(old, data, DUPLICATE)

    with pytest.raises(ConfigError, match="customers"):
        copy.step()


def test_a_trigger_sees_a_retyped_table_being_emptied(copy, data, old):
    copy.once(data)
    copy.sql("CREATE TABLE gone (n int)")
    trigger = "CREATE TRIGGER mine AFTER DELETE ON visits FOR EACH ROW"
    if copy.schema:
        body = f"BEGIN INSERT INTO {copy.schema}.gone VALUES (1); RETURN NULL; END"
        copy.sql(f"CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS '{body}'")
        copy.sql(f"{trigger} EXECUTE FUNCTION note()")
    else:
        copy.sql(f"{trigger} BEGIN INSERT INTO gone VALUES (1); END")
    served(edited(OLD, ("visits: int", "visits: float")), data)

    copy.once(data)

    assert copy.sql("SELECT * FROM gone") == [(1,)]


class Clock:
    def __init__(self):
        self.now_s = 0
        self.pauses_s = []
        self.sleep = self.pauses_s.append

    def monotonic(self):
        return self.now_s


@pytest.mark.parametrize(
    ("attempt_s", "expected"), [(0, [0.5, 1, 2, 4, 8, 8]), (45, [0.5, 90, 180, 360, 600, 600])]
)
def test_a_failing_copy_backs_off(attempt_s, expected, monkeypatch):
    def reports():
        failed = Report(0, "room", UnavailableError("the disk is full"))
        for report in [*[failed] * 6, Report(0, "the source"), Report(1), failed]:
            clock.now_s += attempt_s
            yield report

    monkeypatch.setattr(_mirror, "time", clock := Clock())

    list(_mirror._paced(reports(), float("inf")))

    assert clock.pauses_s == [*expected, 0.5, 0.1, 0.5]
