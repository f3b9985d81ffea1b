"""Calls with named arguments, beside the last release and after 0.15.0, which stored no names."""

import pytest
from releases.processes import LAST_RELEASE, RELEASE_0_15, unpacked
from support.postgres import postgres_dsn  # noqa: F401 - a fixture
from support.programs import programs  # noqa: F401 - a fixture
from support.variants import usually

pytestmark = pytest.mark.slow

BANK = """
from dataclasses import dataclass
from decimal import Decimal, localcontext
from typing import NotRequired, TypedDict
from dengine_sm import Machine, command, query

@dataclass
class Amount:
    cents: int

class Memo(TypedDict):
    text: NotRequired[str]

class App(Machine):
    transfers: int = 0

    @command
    def transfer(self, %s, amount: Amount, memo: Memo, fee: int = 0) -> str:
        self.transfers += 1
        return f"{self.transfers}: {payer} pays {payee} {Decimal(amount.cents) / 3} {memo} {fee}"

    @query
    def quote(self, cents: int, fee: int = 0) -> int:
        return cents - fee

CALL = {"payer": "a", "payee": "b", "amount": Amount(1), "memo": {"text": "t"}}

def transfer(db, key):
    with localcontext(prec=2):
        return db.once(key).execute(App.transfer, **CALL)

def other_calls(db):
    batch = db.execute_many(App.transfer, [CALL | {"fee": 2}])
    return [batch[0][-1], db.query(App.quote, 5, fee=2), next(db.watch(App.quote, 5, 1))]
"""
SAME = BANK % "payer: str, payee: str"
REORDERED = BANK % "payee: str, payer: str"


def receipt(number):
    return f"{number}: a pays b 0.33 {{'text': 't'}} 0"


def serving(worker):
    assert worker("bool(db.serve())") is True
    return worker


# On a URL, calls go both to a primary worker and through the log; a directory has only the former.
@pytest.mark.parametrize("first", ["old", "new"])
@pytest.mark.parametrize("programs", usually(["directory", "postgres"], "postgres"), indirect=True)
def test_no_call_is_refused_whichever_release_runs_the_node(programs, first, tmp_path):  # noqa: F811
    def start(name, host):
        python = {"python": unpacked(tmp_path, LAST_RELEASE).python} if name == "old" else {}
        return programs.start("service", SAME, "local_queries=False", host=host, **python)

    second = "new" if first == "old" else "old"
    primary = serving(start(first, "one"))
    # A worker that does not serve sends its calls to the primary worker of its host.
    client = start(second, "one")
    other_host = serving(start(second, "two"))
    workers = [primary, client, other_host]

    for number, worker in enumerate(workers, 1):
        assert worker(f"transfer(db, 'key {number}')") == receipt(number)
    for worker in workers:
        retries = worker("[transfer(db, f'key {number}') for number in (1, 2, 3)]")
        assert retries == [receipt(1), receipt(2), receipt(3)]
        assert worker("other_calls(db)") == ["2", 3, 4]


@pytest.mark.parametrize("programs", ["directory"], indirect=True)
def test_a_key_of_0_15_finds_its_result_after_the_parameters_were_reordered(programs, tmp_path):  # noqa: F811
    old = serving(programs.start("service", SAME, python=unpacked(tmp_path, RELEASE_0_15).python))
    assert old("transfer(db, 'key')") == receipt(1)
    old.stop()

    new = serving(programs.start("service", REORDERED))

    assert new("transfer(db, 'key')") == receipt(1)
