"""Connections with different code on one directory. The last to serve supersedes the others."""

from __future__ import annotations

from contextlib import suppress
from decimal import Decimal

import pytest
from connect.site_calls import do, show
from support.applications import program
from support.site import site, source, version_2

from dengine_sm import IdempotencyKeyReused, Rejected, UniqueViolation, UnreadableResult, connect
from dengine_sm.application import SchemaError

UNIQUE = "table()", "table(unique=['name'])"


def accepts_duplicate(connection):
    with suppress(UniqueViolation):
        do(connection, "self.users[9] = User('ann')")
    return show(connection, "9 in self.users") == "True"


@pytest.fixture
def data(tmp_path):
    with connect(site(), tmp_path).serve() as first:
        do(first, "self.users[1] = User('ann'); self.queue.append(User('bob'))")
    return tmp_path


@pytest.mark.slow
@pytest.mark.parametrize(
    ("edited", "query", "expected"),
    [
        (site(User="nick: int = 7"), "self.users[1].nick", 7),
        (site(UNIQUE), "[*self.users.index('name').find('eve').keys()]", [2]),
        (site(more=version_2("User(old.name.upper())")), "self.users[2].name", "EVE"),
        (site(more=version_2("old.name", "queue: list[str]")), "[*self.queue]", ["bob"]),
        (site(("(Machine)", "(Machine, dropped=['queue'])"), ("queue: list[User]", "")), "0", 0),
    ],
)
def test_a_client_that_queries_changes_no_schema(data, edited, query, expected):
    with connect(site(), data).serve() as service, connect(edited, data) as script:
        show(script, query.replace("[2]", "[1]"))
        do(service, "self.users[2] = User('eve')")

        assert show(script, query) == repr(expected)

    with connect(site(Site="motto: str = ''"), data).serve() as next_deploy:
        do(next_deploy, "self.users[3] = User('cy')")
        assert show(next_deploy, "self.users[2].name, len(self.queue)") == "('eve', 1)"


COUNT = "@query\n    def count(self) -> int:\n        return len(self.users)"


@pytest.mark.slow
@pytest.mark.parametrize("more", ["", version_2()])
def test_code_that_would_drop_a_field_drops_it_only_when_it_serves(data, more):
    edited = site(("age: int = 0", "__dropped__ = 'age'"), Site=COUNT, more=more)

    with connect(site(), data).serve() as service, connect(edited, data) as script:
        assert show(service, "self.users[1].age") == "0"
        assert script.query(edited.count) == 1
        do(service, "self.users[1].age = 7; self.users[2] = User('eve')")
        assert (show(script, "len(self.users)"), script.query(edited.count)) == ("2", 2)
        do(service, "assert self.users[1].age == 7")

        script.serve()
        do(script, "assert not hasattr(self.users[1], 'age')")
        assert show(service, "len(self.users)") == "2"


def test_a_query_that_catches_errors_reads_a_new_index(data):
    find = "@query\n    def find(self) -> int:\n        with suppress(Rejected):\n"
    find += "            return self.users.index('name').find('ann').first()[0]\n        return 0"
    edited = site(UNIQUE, Site=find, more="from contextlib import suppress")

    with connect(edited, data) as script:
        assert script.query(edited.find) == 1


def test_an_index_on_a_new_field_has_the_default_that_is_stored(data):
    field = "token: uuid.UUID = dataclasses.field(default_factory=uuid.uuid4)"

    with connect(site(("table()", "table(indexes=['token'])"), User=field), data).serve() as new:
        token = show(new, "self.users[1].token")
        do(new, "self.queue.clear()")

        assert show(new, f"[*self.users.index('token').find(uuid.{token}).keys()]") == "[1]"


@pytest.mark.slow
def test_older_code_runs_the_node_only_when_no_newer_process_is_left(data):
    with connect(site(User="nick: str = ''"), data).serve() as new:
        do(new, "self.users[1].nick = 'a'")

        with connect(site(), data).serve() as old:
            do(old, "assert self.users[1].nick == 'a'")
            assert show(old, "hasattr(self.users[1], 'nick')") == "False"
            new.close()
            do(old, "assert not hasattr(self.users[1], 'nick')")


@pytest.mark.slow
def test_a_new_index_holds_for_any_worker_with_the_new_code(data):
    new = site(UNIQUE)

    with (
        connect(site(), data).serve(),
        connect(new, data).serve(),
        connect(new, data).serve() as worker,
    ):
        assert not accepts_duplicate(worker)


def test_a_deploy_that_fails_leaves_the_old_code_serving(data):
    with connect(site(), data).serve() as old, connect(site(UNIQUE), data) as new:
        do(old, "self.users[2] = User('ann')")

        with pytest.raises(SchemaError, match="an index cannot be built"):
            new.serve()

        do(old, "self.users[3] = User('ann')")
        assert show(old, "len(self.users)") == "3"


@pytest.mark.slow
def test_older_code_keeps_an_index_until_no_process_declares_it(data):
    new = site(("table()", "table(unique=['name'], indexes=['nick'])"), User="nick: str = 'none'")
    with connect(new, data).serve() as deploy:
        do(deploy, "self.users[1].nick = 'a'")

    with (
        connect(new, data).serve() as standby,
        connect(site(User="nick: str = 'none'"), data).serve() as old,
    ):
        do(old, "self.users[2] = User('eve')")
        assert not accepts_duplicate(old)
        standby.close()
        assert accepts_duplicate(old)


# Calls between them

TILL = """
@attrs.frozen
class Payment:
    cents: int
    #Payment

class Declined(Rejected):
    cents: int
    #Declined

class Till(Machine):
    count: int = 0

    @command
    def pay(self, payment: Payment) -> Payment:
        if payment.cents < 0:
            raise Declined(cents=1)
        self.count += 1
        return payment

    @query
    def paid(self) -> int:
        return self.count
"""
NOTE = "#Payment", "note: str = ''"
WIDER = "    cents: int\n    #Payment", "    cents: Decimal"
COMPATIBLE = [
    [NOTE],
    [WIDER],
    [("payment: Payment)", "payment: Payment, tip: int = 0)"), NOTE],
    [("payment: Payment)", "payment: Payment | str)"), ("-> Payment", "-> Payment | str")],
    [
        ("@attrs.frozen\nclass Payment:", "import pydantic\nclass Payment(pydantic.BaseModel):"),
        NOTE,
    ],
]


def till(*edits):
    text = TILL
    for old, new in edits:
        text = text.replace(old, new)
    return program(text)


@pytest.mark.slow
@pytest.mark.parametrize("edits", COMPATIBLE)
def test_an_old_caller_and_its_retry_understand_a_new_primary_worker(tmp_path, edits):
    old, new = till(), till(*edits)
    payment = new.Payment(cents=Decimal(5) if WIDER in edits else 5)
    with connect(old.Till, tmp_path).serve() as caller:
        caller.once("first").execute(old.Till.pay, old.Payment(5))

    with (
        connect(old.Till, tmp_path).serve() as caller,
        connect(new.Till, tmp_path).serve() as primary,
    ):
        assert primary.once("first").execute(new.Till.pay, payment) == payment
        primary.once("second").execute(new.Till.pay, payment)

        for key in ("first", "second", "third"):
            assert caller.once(key).execute(old.Till.pay, old.Payment(5)) == old.Payment(5)
        with pytest.raises(IdempotencyKeyReused):
            caller.once("second").execute(old.Till.pay, old.Payment(6))
        assert caller.query(old.Till.paid) == 3


def test_a_result_that_does_not_fit_says_that_the_command_has_committed(tmp_path):
    old, new = till(), till(("-> Payment", "-> str"), ("return payment", "return 'paid'"))

    with (
        connect(old.Till, tmp_path).serve() as caller,
        connect(new.Till, tmp_path).serve() as primary,
    ):
        primary.execute(new.Till.pay, new.Payment(5))
        with pytest.raises(UnreadableResult, match="the command pay has committed") as raised:
            caller.execute(old.Till.pay, old.Payment(5))

        assert not isinstance(raised.value, TypeError)
        assert caller.query(old.Till.paid) == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "edits",
    [
        [("#Declined", "reason: str"), ("cents=1", "cents=1, reason='a'")],
        [("#Declined", "\nclass Expired(Declined): ..."), ("raise Declined", "raise Expired")],
        [
            ("cents: int\n    #Declined", "sum: Annotated[int, StoredAs('cents')]"),
            ("cents=1", "sum=1"),
        ],
    ],
)
def test_an_old_caller_catches_the_rejections_of_a_new_primary_worker(tmp_path, monkeypatch, edits):
    new, old = till(*edits), till()
    monkeypatch.setattr(old.Declined, "__module__", new.__name__)
    # In another process, the caller would not know the primary worker's classes.
    monkeypatch.setattr("dengine_sm._adapters.rejected.REJECTIONS", rejections := {})
    monkeypatch.setattr("dengine_sm.application.failures.REJECTIONS", rejections)
    monkeypatch.setattr(Rejected, "kinds", {})

    with (
        connect(old.Till, tmp_path).serve() as caller,
        connect(new.Till, tmp_path).serve() as primary,
    ):
        primary.execute(new.Till.pay, new.Payment(1))
        with pytest.raises(old.Declined) as raised:
            caller.execute(old.Till.pay, old.Payment(-1))

    assert raised.value.cents == 1


@pytest.mark.slow
def test_a_query_that_the_validators_of_the_primary_worker_refuse_causes_no_takeover(data):
    def with_limit(most):
        find = "@query\n    def find(self, page: Size) -> int:\n        return page.limit"
        size = f"class Size(pydantic.BaseModel):\n    limit: int = pydantic.Field(le={most})\n"
        return program(source(("class Seat", f"{size}\nclass Seat"), Site=find))

    strict, lenient = with_limit(10), with_limit(100)

    with connect(strict.Site, data).serve() as service:
        do(service, "pass")
        with connect(lenient.Site, data, local_queries=False) as script:
            with pytest.raises(TypeError, match="validators"):
                script.query(lenient.Site.find, lenient.Size(limit=50))

            do(service, "self.named['most'] = User(str(Size.model_fields['limit'].metadata[0].le))")

        assert show(service, "self.named['most'].name") == "'10'"
