"""The rows that `execute_many` takes, and the refusals of code that is not deployed."""

import csv
import pickle
import sqlite3
from array import array
from collections import UserDict, UserList, UserString, namedtuple
from contextlib import closing

import pytest
from connect.variants import connecting as connecting
from connect.variants import finished

from dengine_sm import BatchError, CodeNotDeployed, Machine, Rejected, command, connect, query
from dengine_sm._base.codec import encode
from dengine_sm.application.failures import error_of
from dengine_sm.server._application.pages import _rejection

GONE = "no command 'add' of version 1: 1 is in force"


class Stock(Machine, version=1):
    @command
    def add(self, code: str = "0", name: str = "none") -> str:
        return f"{code} {name}"

    @command
    def refuse(self, text: str, times: int = 1) -> None:
        raise Rejected(text * times)


class NewStock(Machine, version=1, data_name="Stock"):
    @query
    def add(self, code: str, name: str) -> str:
        return name

    @command
    def refuse(self, text: str, times: int) -> None:
        raise Rejected(text)


@pytest.fixture
def run(connecting, tmp_path):
    (stock := connecting(Stock, tmp_path)).serve()
    yield lambda call, rows: finished(stock.execute_many(call, rows, return_exceptions=True))
    finished(stock.close())


def test_sequences_bind_by_position_and_mappings_by_name(run):
    rows = [*csv.reader(["1,nut"]), *csv.DictReader(["name,code", "nut,1"])]
    rows.append(namedtuple("Swapped", "name code")("1", "nut"))
    with closing(sqlite3.connect(":memory:")) as old:
        old.row_factory = sqlite3.Row
        rows += old.execute("SELECT '1' AS name, 'nut' AS code")
    rows += UserList(["1", "nut"]), UserDict(name="nut", code="1")

    assert run(Stock.add, rows) == ["1 nut"] * 6
    assert run(Stock.add, [(), ["1"], {"name": "nut"}]) == ["0 none", "1 none", "0 nut"]


def test_other_rows_are_refused(run):
    others = "ab", UserString("a"), b"a", bytearray(1), memoryview(b"a"), array("b", [1]), {"a"}
    cases = [(row, f"or a mapping, observed {type(row).__name__}") for row in others]
    cases += [
        ([], "observed an empty list"),
        ({}, "observed an empty dict"),
        ({"code": "1", "nmae": "nut"}, "keys among ['code', 'name'], observed ['nmae']"),
        (next(csv.DictReader(["code", "1,nut"])), "observed [None]"),
    ]

    errors = run(Stock.add, [row for row, _ in cases])
    [missing] = run(Stock.refuse, [{"times": 2}])

    for error, (_, text) in zip(errors, cases, strict=True):
        assert isinstance(error, TypeError) and text in str(error)
    assert str(missing) == "refuse: missing a required argument: 'text'"


def test_a_command_that_a_deploy_has_made_a_query_stops_the_batch(tmp_path):
    with connect(NewStock, tmp_path) as service, service.serve(), connect(Stock, tmp_path) as old:
        with pytest.raises(BatchError, match=rf"\[1\] is CodeNotDeployed: {GONE}") as raised:
            old.execute_many(Stock.add, ["wrong", *[()] * 5000], return_exceptions=True)
        own = old.execute_many(Stock.refuse, [(GONE,)] * 30, return_exceptions=True)

    _, refusal, *others = pickle.loads(pickle.dumps(raised.value)).outcomes
    assert (type(refusal), str(refusal)) == (CodeNotDeployed, GONE)
    assert all(one.code == "ABORTED" and one.outcome_known for one in others)
    assert {*map(type, own)} == {Rejected}


def test_the_refusal_keeps_its_released_forms():
    refusal = error_of(encode(["Rejected", {"message": GONE}]))

    assert type(refusal) is CodeNotDeployed
    assert _rejection(refusal).body == _rejection(Rejected(GONE)).body
    assert type(error_of(encode(["Rejected", {"message": "sold out"}]))) is Rejected
