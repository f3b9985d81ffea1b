"""A row that changes in place is decoded once, and its indexes follow the change."""

import pytest
from support.migrations import rows_of, shop

from dengine_sm.application._containers.layout import Column
from dengine_sm.application._containers.tracked import Tracked
from dengine_sm.application._model.binding import Limits
from dengine_sm.application._model.schema_change import Target
from dengine_sm.application._runtime.dry_run import Rehearsal

TABLE = 'orders: Table[int, Order] = table(indexes=["email"])'
FAILING = """
        @command
        def rename_and_fail(self, key: int) -> None:
            self.orders[key].email = "lost"
            self.orders.index("email").find("lost")
            raise Rejected("no")"""
MIGRATION = """
        @migration("orders.euros", fills="orders.cents")
        def to_cents(self, key: int, old: Old) -> None:
            self.orders[key].cents = old.euros * 100
            self.orders[key].email += "!" * (key % 2)"""
FILL = "for key in range(10): self.orders[key] = Order(email=f'm{key}', euros=key)"
FIELDS = "\n    email: str\n    euros: int"
RECORDS = {
    "dataclass": f"@dataclass\nclass Order:{FIELDS}",
    "attrs": f"import attrs\n@attrs.define\nclass Order:{FIELDS}",
    "pydantic": f"import pydantic\nclass Order(pydantic.BaseModel):{FIELDS}",
}
CHANGES = """
from contextlib import suppress
by_email = self.orders.index("email")

self.orders[0].euros = 7
self.orders[1].email = "a"

twice = self.orders[2]
twice.email = "b"
assert len(by_email.find("b")) == 1
twice.email = "c"

there_and_back = self.orders[3]
there_and_back.email = "d"
assert len(by_email.find("d")) == 1
there_and_back.email = "m3"

self.orders[4] = assigned = Order(email="e", euros=0)
assigned.email = "f"

rolled_back = self.orders[5]
with suppress(Rejected):
    self.rename_and_fail(5)
rolled_back.email = "g"
"""


@pytest.fixture
def decoded(monkeypatch):
    """The records that a column has decoded."""
    records, unpack = [], Column._unpack

    def unpack_and_note(column, row):
        value = unpack(column, row)
        if type(value).__name__ == "Order":
            records.append(value)
        return value

    monkeypatch.setattr(Column, "_unpack", unpack_and_note)
    return records


def decode_again(monkeypatch):
    monkeypatch.setattr(Tracked, "as_decoded", lambda _tracked, _row, default: default)


def rows_after(code, statements):
    machine = code.Shop()
    machine.do(FILL)
    machine.do(statements)
    return dict(machine.__scope__.commit())


@pytest.mark.parametrize("kind", RECORDS)
def test_a_command_decodes_a_row_once_to_change_it(kind, decoded):
    machine = shop(TABLE, RECORDS[kind]).Shop()
    machine.do(FILL)
    decoded.clear()

    machine.do("for order in self.orders.values(): order.email += '!'")

    assert len(decoded) == 10
    assert (
        machine.ask("[len(self.orders.index('email').find(m)) for m in ('m1', 'm1!')]") == "[0, 1]"
    )


@pytest.mark.parametrize("kind", RECORDS)
def test_the_rows_are_the_same_as_with_a_second_decoding(kind, monkeypatch):
    code = shop(TABLE + FAILING, RECORDS[kind])
    observed = rows_after(code, CHANGES)

    decode_again(monkeypatch)

    assert rows_after(code, CHANGES) == observed


def test_an_index_follows_a_list_that_changes_within_a_record():
    records = "@dataclass\nclass Post: tags: list[str]"
    machine = shop('posts: Table[int, Post] = table(indexes=["tags"])', records).Shop()
    machine.do("self.posts[1] = Post(['a'])")

    machine.do("self.posts[1].tags[0] = 'b'")

    assert machine.ask("[len(self.posts.index('tags').find(tag)) for tag in 'ab']") == "[0, 1]"


def test_a_migration_decodes_a_row_once_to_change_it(decoded, monkeypatch):
    rows = rows_of(shop(TABLE, RECORDS["dataclass"]), FILL)
    records = RECORDS["dataclass"].replace("euros", "cents") + "\n@dataclass\nclass Old: euros: int"
    new = shop(TABLE + MIGRATION, records).Shop
    decoded.clear()

    observed = Rehearsal(new, Limits()).changes(rows, Target(new.version))

    assert len(decoded) == 10
    decode_again(monkeypatch)
    assert Rehearsal(new, Limits()).changes(rows, Target(new.version)) == observed
