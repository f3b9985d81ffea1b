"""A migration or converter may move a secret only to a marked place."""

import re

import pytest
from support.migrations import deployed, rows_of, shop

from dengine_sm.application._model import schema_change
from dengine_sm.application._model.marks import declared_marks, store_marks
from dengine_sm.application.failures import ConversionFailed
from dengine_sm.storage._overlay import Overlay

pytestmark = pytest.mark.one_python

HEAD = """
from typing import Any
from pydantic import SecretStr
S = Annotated[str, Secret]
"""


def records(**bodies):
    return HEAD + "".join(f"@dataclass\nclass {name}: {body}\n" for name, body in bodies.items())


def marked_rows(code, do):
    """Return the rows after a command, with the marks that a node would store."""
    rows = rows_of(code, do)
    marks = Overlay(rows)
    store_marks(marks, declared_marks(code.Shop))
    rows |= marks.changes
    return rows


def refused(function, place, source="t"):
    text = f"{function}: would move a Secret of {source} to {place}, where tools show it"
    return pytest.raises(ConversionFailed, match=re.escape(text))


# Declarations, which need no data


def migrated(old, new):
    body = """u: Table[int, New]
        @migration("t", fills="u")
        def move(self, key: int, old: Old): pass"""
    rows = marked_rows(shop("t: Table[int, Old]", records(Old=old)), "")
    return deployed(shop(body, records(Old=old, New=new)), rows)


def with_versions(first, *later):
    """Return a shop with a record `V1`, and a class with a further version for each later one."""
    bodies = {f"V{number}": body for number, body in enumerate([first, *later], 1)}
    body = "t: Table[int, V1]"
    for number in range(2, len(bodies) + 1):
        base = f"Shop{number - 1}" if number > 2 else "Shop"
        body += f"""
class Shop{number}({base}, version={number}):
        t: Table[int, V{number}]
        @staticmethod
        def convert_t(old: V{number - 1}) -> V{number}: raise NotImplementedError"""
    code = shop(body, records(**bodies))
    return code, getattr(code, f"Shop{len(bodies)}")


def converted(*versions):
    code, newest = with_versions(*versions)
    return deployed(newest, marked_rows(code, ""))


@pytest.mark.parametrize(
    ("old", "new", "place"),
    [
        ("card: S", "number: str", "number"),
        ("card: S; cvc: S", "number: str; code: S", "number"),
        ("salary: Annotated[int, Secret]; iban: S", "pay: int; account: S", "pay"),
        ("card: SecretStr | None", "card: str | None; iban: S", "card"),
    ],
)
def test_a_secret_needs_a_marked_place(old, new, place):
    with refused("move", f"u.{place}"):
        migrated(old, new)
    with refused("convert_t", f"t.{place}"):
        converted(old, new)


def test_another_mark_does_not_stand_in_for_that_of_a_namesake():
    with refused("move", "u.salary"):
        migrated("salary: Annotated[float, Secret]", "salary: int; iban: S")


@pytest.mark.parametrize("deploy", [migrated, converted])
@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("name: str; card: S; cvc: S", "name: str; payment: S"),
        ("name: str; card: S", "name: str"),
        ("name: str; password: S", "login: str; hash: Annotated[bytes, Secret]"),
        ("keys: dict[str, SecretStr | None]", "keys: dict[str, SecretStr | None]; count: int"),
    ],
)
def test_secrets_may_be_merged_dropped_or_changed(deploy, old, new):
    deploy(old, new)


def test_a_migration_that_drops_a_secret_leaves_it_out_of_old():
    old = "name: str; card: S"
    with refused("move", "u.login"):
        migrated(old, "login: str")

    body = """u: Table[int, str]
        @migration("t", fills="u")
        def move(self, key: int, old: Old): self.u[key] = old.name"""
    rows = marked_rows(shop("t: Table[int, Old]", records(Old=old)), "self.t[1] = Old('ann', '42')")
    new = shop(body, records(Old="name: str; __dropped__ = ('card',)"))

    assert deployed(new, rows).ask("self.u[1]") == "ann"


def test_a_converter_drops_a_secret_in_a_version_of_its_own():
    with refused("convert_t", "t.has_card"):
        converted("card: S", "has_card: bool")

    converted("card: S", "card: S; has_card: bool", "has_card: bool")


def test_a_converter_that_is_deployed_already_is_not_refused():
    code, newest = with_versions("card: S", "number: str")
    before = marked_rows(code, "")
    rows = Overlay(before)
    schema_change.adopt(rows, newest, 2)  # as 0.14.0 did, without a check

    machine = deployed(newest, before | rows.changes)

    assert machine.ask("len(self.t)") == 0


def rekeyed(old, new):
    body = f"""u: {new}
        @migration("t", fills="u")
        def move(self, key: str, old: str): pass"""
    return deployed(shop(body, HEAD), marked_rows(shop(f"t: {old}", HEAD), ""))


@pytest.mark.parametrize(
    ("old", "new", "place"),
    [
        ("dict[S, S]", "dict[str, str]", "the keys of u and u"),
        ("dict[S, S]", "dict[S, str]", "u"),
        ("dict[S, S]", "dict[str, S]", "the keys of u"),
        ("dict[S, str]", "set[bytes]", "u"),
    ],
)
def test_a_secret_key_or_value_needs_a_mark_too(old, new, place):
    with refused("move", place):
        rekeyed(old, new)


def test_a_mark_that_only_old_has_counts_too():
    body = """u: list[str]
        @migration("t", fills="u")
        def move(self, old: S): pass"""

    with refused("move", "u"):
        deployed(shop(body, HEAD), marked_rows(shop("t: list[str]"), ""))


def test_a_secret_key_may_become_a_value_and_back():
    rekeyed("dict[S, str]", "dict[str, S]")
    rekeyed("dict[str, S]", "dict[S, str]")


def test_a_secret_value_may_move_into_a_record_beside_a_plain_place():
    body = """logins: dict[str, Login]; ids: dict[str, int]
        @migration("t", fills=["logins", "ids"])
        def move(self, key: str, old: str): self.logins[key] = Login(old); self.ids[key] = 1"""
    before = marked_rows(shop("t: dict[str, S]", HEAD), "self.t['ann'] = 'sesame'")

    machine = deployed(shop(body, records(Login="password: S")), before)

    assert machine.ask("self.logins['ann'].password") == "sesame"


# The search for texts

IBANS = ["DE-12345", "DE-67890"]
KEPT = "pins: list[S]; key: S = 'sk-0123456789abcdef'"


def split(move, secrets=IBANS, added="open: dict[str, Any]"):
    """Deploy a migration that has a marked place for its secret, but may also write others."""
    types = records(Old="name: str; iban: S", New="name: str")
    fill = f"for one in {secrets}: self.t.add(Old('Ann@Example.com', one)); self.pins.append(one)"
    rows = marked_rows(shop(f"t: Table[int, Old]; {KEPT}", types), fill)
    body = f"""t: Table[int, New]; {KEPT}; safe: dict[int, S]; {added}
        @migration("t.iban", fills=["safe", {added.partition(":")[0]!r}])
        def split(self, k: int, old: Old): self.safe[k] = old.iban; {move}"""
    return deployed(shop(body, types), rows)


@pytest.mark.parametrize(
    ("move", "place"),
    [
        ("self.open[str(k)] = f'to {old.iban.lower()}.'", "open"),
        ("self.open[old.iban] = ''", "the keys of open"),
        ("self.open[str(k)] = {'a': [old.iban]}", "open"),
        ("self.t[k].name = old.iban", "t.name"),
        ("self.call_at(self.now, Shop.do, old.iban)", "do(code)"),
    ],
)
def test_the_texts_of_secrets_may_reach_no_unmarked_place(move, place):
    with refused("split", place):
        split(move)


@pytest.mark.slow
def test_a_large_table_is_searched_to_its_end():
    secrets = "[f'{n * 7919 % 8009:04}-secret' for n in range(8000)]"

    with refused("split", "the keys of by_iban"):
        split("self.by_iban[old.iban] = k", secrets, "by_iban: Table[str, int]")


@pytest.mark.parametrize(("source", "value"), [("pins", "self.pins[k - 1]"), ("key", "self.key")])
def test_a_secret_that_is_read_from_self_is_found_too(source, value):
    with refused("split", "open", source):
        split(f"self.open[str(k)] = {value}")


@pytest.mark.parametrize(
    ("secrets", "value"),
    [
        (["ann@example.com", "@example.com"], "old.name.lower()"),
        (["please choose a password", *IBANS], "'please choose a password'"),
        (["password"], "'password'"),
        ([str(pin) for pin in range(1001, 1020)], "str(1000 + k)"),
        (IBANS, "old.iban[-4:]"),
    ],
)
def test_a_secret_that_matches_by_chance_refuses_nothing(secrets, value):
    assert split(f"self.open[str(k)] = {value}", secrets).warnings == []
