"""The recipes: the page prints the programs' code, and each keeps its promise through kills."""

import ast
import os
import re
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager
from datetime import timedelta
from itertools import groupby, pairwise
from pathlib import Path
from types import SimpleNamespace
from uuid import uuid4

import httpx
import pytest
from recipes import batches, follow_changes, one_host, provider_limits, versions
from recipes.batches import Billing
from recipes.follow_changes import Shop, copy_batch, follow
from recipes.one_host import Lease, lead, publish
from recipes.provider_limits import Invoices
from support.cli import cli
from support.effort import EFFORT
from support.polling import until
from support.postgres import postgres_dsn  # noqa: F401 - a fixture
from support.variants import usually

from dengine_sm import Rejected, connect, query, sandbox
from dengine_sm.config import HistorySection

PAGE = Path(__file__).parents[2] / "docs/recipes.md"
KILLS = 2 * EFFORT
LOGS = ["directory", "postgres"]


def statements_of(body):
    """Yield the text of each statement and of each member of a class, without documentation."""
    for node in body:
        for inner in ast.walk(node):
            if isinstance(inner, ast.ClassDef | ast.FunctionDef):
                inner.body = [one for one in inner.body if not is_constant(one)]
        if isinstance(node, ast.ClassDef):
            members, node.body = node.body, []
            yield from statements_of(members)
        yield ast.unparse(node)


def is_constant(statement):
    return isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)


def test_the_page_prints_the_code_of_the_programs():
    """`test_partitions.py` runs the last section."""
    _, *recipes, _ = PAGE.read_text().split("\n## ")
    assert len(recipes) == 5

    for recipe in recipes:
        (program,) = re.findall(r"\]\((\S+\.py)\)", recipe)
        [code] = re.findall(r"^```py\n(.*?)^```", recipe, re.S | re.M)
        complete = ast.parse((PAGE.parent / program).read_text())
        assert {*statements_of(ast.parse(code).body)} - {*statements_of(complete.body)} == set()


class Worker:
    """A process of a recipe's program. On a shared log, it is a host of its own."""

    def __init__(self, folder, program, *arguments):
        folder.mkdir()
        self._folder = folder
        with (folder / "out").open("w") as out, (folder / "err").open("w") as err:
            self.process = subprocess.Popen(
                [sys.executable, program.__file__, *map(str, arguments)],
                env=os.environ | {"DENGINE_SM_CACHE_DIR": str(folder / "cache")},
                stdout=out,
                stderr=err,
            )

    def lines(self):
        """Return the complete lines that it has printed; fail if it has ended with an error."""
        assert (self.process.poll() or 0) <= 0, (self._folder / "err").read_text()
        return (self._folder / "out").read_text().split("\n")[:-1]

    def wait_for_lines(self, count):
        count += len(self.lines())
        until(lambda: len(self.lines()) >= count, f"{count} lines")

    def kill(self):
        self.process.kill()
        self.process.wait()


@pytest.fixture
def start(tmp_path):
    def start(program, *arguments):
        worker = Worker(tmp_path / uuid4().hex, program, *arguments)
        stack.callback(worker.kill)
        return worker

    with ExitStack() as stack:
        yield start


@pytest.fixture
def location(request, tmp_path):
    if request.param == "postgres":
        return f"{request.getfixturevalue('postgres_dsn')}?schema=log_{uuid4().hex}"
    return f"{tmp_path}/data/"


@pytest.fixture
def db(tmp_path):
    with closing(sqlite3.connect(tmp_path / "db", timeout=60)) as db:
        db.execute(one_host.REPORT_TABLE)
        db.execute(follow_changes.CHANGES_TABLE)
        yield db


@contextmanager
def serving(machine, location, **options):
    with connect(machine, location, **options) as connection, connection.serve():
        yield connection


class EndOfTestError(Exception):
    """Ends a recipe's endless loop."""


@pytest.mark.slow
@pytest.mark.parametrize("location", usually(LOGS, "postgres"), indirect=True)
def test_one_host_works_at_a_time_and_another_follows_a_kill(location, start, db, tmp_path):
    db.executescript("""
        CREATE TABLE writes (token, text);
        CREATE TRIGGER note AFTER UPDATE ON report
        BEGIN INSERT INTO writes VALUES (new.token, new.text); END;
    """)

    def writes():
        return db.execute("SELECT * FROM writes ORDER BY rowid").fetchall()

    def holder():
        if any(one.lines() for one in alive.values()):
            return alive.get(writes()[-1][1])
        return None

    workers = [start(one_host, location, tmp_path / "db", 0.5) for _ in range(2)]
    alive = {f"by process {one.process.pid}": one for one in workers}
    for remaining in reversed(range(KILLS)):
        until(holder).kill()
        if remaining:
            workers.append(start(one_host, location, tmp_path / "db", 0.5))
        alive = {f"by process {w.process.pid}": w for w in workers if w.process.poll() is None}
    until(holder)

    tokens = [token for (token, _), _ in groupby(writes())]
    # Tokens are milliseconds. Each holder has waited for the earlier lease, which lasts 500 ms.
    assert min(new - old for old, new in pairwise(tokens)) > 250
    assert len(tokens) > KILLS


def test_a_lease_lasts_while_it_is_renewed_and_then_fences_its_holder(tmp_path, db):
    with connect(Lease, tmp_path / "data") as lease, sandbox(lease) as clock:
        first = lease.execute(Lease.acquire, None, 10)
        for _ in range(3):
            clock.advance(timedelta(seconds=9))
            assert lease.execute(Lease.acquire, None, 10) is None
            assert lease.execute(Lease.acquire, first, 10) == first
        clock.advance(timedelta(seconds=10))
        second = lease.execute(Lease.acquire, None, 10)

        assert lease.execute(Lease.acquire, first, 10) is None
        assert [publish(db, token, "") for token in (first, second, first)] == [True, True, False]


def test_a_late_answer_does_not_extend_a_lease(tmp_path, monkeypatch):
    def answer_late(*call):
        token = lease.execute(*call)
        clock.advance(timedelta(seconds=10))
        assert lease.execute(Lease.acquire, None, 60) or not token  # a rival has the lease now
        return token

    def sleep(_):
        raise EndOfTestError

    with connect(Lease, tmp_path) as lease, sandbox(lease) as clock:
        moved = SimpleNamespace(monotonic=lambda: clock.now.timestamp(), sleep=sleep)
        monkeypatch.setattr(one_host, "time", moved)

        with pytest.raises(EndOfTestError):
            lead(SimpleNamespace(execute=answer_late), lambda _: pytest.fail("two hosts work"))


@pytest.mark.slow
def test_after_a_restore_a_worker_gives_up_its_old_token_and_gets_a_higher_one(tmp_path, db):
    with serving(Lease, tmp_path / "data") as lease:
        old = lease.execute(Lease.acquire, None, 3600)
        cli("restore", tmp_path / "data", "--target", tmp_path / "restored")
        lease.execute(Lease.acquire, old, 0)
        lost = lease.execute(Lease.acquire, None, 3600)
        assert publish(db, lost, "by a holder that the restore forgets")
    tokens = []

    def step(token):
        tokens.append(token)
        if publish(db, token, "after the restore"):
            raise EndOfTestError
        assert tokens == [old]
        return False

    def execute(call, held, ttl_s):
        """Send the first call as the old holder, which was paused until after the restore."""
        return lease.execute(call, held if tokens else old, ttl_s)

    with serving(Lease, tmp_path / "restored") as lease, pytest.raises(EndOfTestError):
        lead(SimpleNamespace(execute=execute), step, ttl_s=0.2)

    assert tokens[-1] > lost


def changes_in(db):
    return db.execute("SELECT number, text FROM changes ORDER BY number").fetchall()


def prices_in(db):
    return [int(text.split()[-1]) for _, text in changes_in(db)]


def set_prices(shop, *prices):
    for cents in prices:
        shop.execute(Shop.set_price, "tea", cents)


def catch_up(shop, db):
    while copy_batch(shop, db):
        pass


class ShopReport(Shop):
    @query
    def state(self) -> tuple[int, int]:
        return self.prices["tea"], len(self.outbox)


@pytest.mark.slow
@pytest.mark.parametrize("location", usually(LOGS, "directory"), indirect=True)
def test_followers_copy_each_change_once_and_in_order_through_kills(location, start, db, tmp_path):
    def wait_for_copies():
        writers[-1].wait_for_lines(30)
        newest = int(writers[-1].lines()[-1])
        until(lambda: [one.lines() for one in followers] and newest in prices_in(db))

    writers = [start(follow_changes, location)]
    followers = [start(follow_changes, location, tmp_path / "db") for _ in range(2)]
    for _ in range(EFFORT):
        wait_for_copies()
        followers.pop(0).kill()
        followers.append(start(follow_changes, location, tmp_path / "db"))
        wait_for_copies()
        writers[-1].kill()
        writers.append(start(follow_changes, location))
    wait_for_copies()
    for worker in *followers, writers[-1]:
        worker.kill()
    with serving(Shop, location) as shop:
        catch_up(shop, db)

    prices, acknowledged = prices_in(db), [int(line) for one in writers for line in one.lines()]
    unacknowledged = {*prices} - {*acknowledged}
    assert [cents for cents in prices if cents not in unacknowledged] == acknowledged
    assert len(unacknowledged) <= len(writers)
    assert [number for number, _ in changes_in(db)] == [*range(1, len(prices) + 1)]
    with connect(ShopReport, location, readonly=True) as report:
        assert report.query(ShopReport.state) == (prices[-1], 0)


def test_the_follower_copies_the_changes_that_watch_skips(tmp_path, db):
    def watch(call):
        with closing(shop.watch(call)) as values:
            yield next(values)
            set_prices(shop, 1, 2, 1)
            yield next(values)

    with serving(Shop, tmp_path / "data") as shop:
        follow(SimpleNamespace(watch=watch, execute=shop.execute), db)

    assert prices_in(db) == [1, 2, 1]


@pytest.mark.slow
def test_a_restored_machine_stops_the_follower_until_the_undone_rows_are_deleted(tmp_path, db):
    with serving(Shop, tmp_path / "data") as shop:
        set_prices(shop, 1)
        catch_up(shop, db)
        set_prices(shop, 2)
        cli("restore", tmp_path / "data", "--target", tmp_path / "restored")
        set_prices(shop, 3)
        catch_up(shop, db)

    with serving(Shop, tmp_path / "restored") as shop:
        for prices in [], [30], [40]:  # the numbers end before the cursor, at it, and after it
            set_prices(shop, *prices)
            with pytest.raises(Rejected, match=r"the copy must end with change \(1, "):
                copy_batch(shop, db)
        assert prices_in(db) == [1, 2, 3]
        with db:
            db.execute("DELETE FROM changes WHERE number > 1")
        catch_up(shop, db)

    assert prices_in(db) == [1, 2, 30, 40]


@pytest.mark.parametrize("kept", [0, 1])
def test_a_restored_database_stops_the_follower_until_the_gap_is_accepted(tmp_path, db, kept):
    with serving(Shop, tmp_path / "data") as shop:
        set_prices(shop, 1, 2, 3)
        catch_up(shop, db)
        set_prices(shop, 4)
        with db:
            db.execute("DELETE FROM changes WHERE number > ?", [kept])

        with pytest.raises(Rejected, match="the copy must end with change") as refusal:
            copy_batch(shop, db)
        confirmed = ast.literal_eval(str(refusal.value).partition("change ")[2])
        with db:
            db.execute("INSERT INTO changes VALUES (?, ?, 'gap')", confirmed)
        catch_up(shop, db)

    assert changes_in(db)[kept:] == [(3, "gap"), (4, "tea costs 4")]


class BillingReport(Billing):
    @query
    def debts(self) -> list[int]:
        return [account.owed for account in self.accounts.values()]

    @query
    def refusals(self) -> list[tuple[str, int]]:
        return list(self.refused)


def debts_at(location):
    with connect(BillingReport, location, readonly=True) as report:
        return report.query(BillingReport.debts)


@pytest.mark.slow
@pytest.mark.parametrize("location", usually(LOGS, "directory"), indirect=True)
def test_a_job_bills_each_account_once_through_kills(location, start):
    month, kills_during_a_job = 1, 0
    while kills_during_a_job < KILLS:
        worker = start(batches, location, month)
        until(worker.lines)
        worker.kill()
        with connect(Billing, location, readonly=True) as report:
            if report.query(Billing.progress, str(month)) == "done":
                month += 1
            else:
                kills_during_a_job += 1

    with serving(Billing, location) as billing:  # the stored timer continues the job
        until(lambda: billing.query(Billing.progress, str(month)) == "done")
        billing.execute(Billing.bill, str(month))

    assert debts_at(location) == [500 * month] * 5000


@pytest.mark.slow
def test_a_restored_job_continues_from_its_restored_cursor(tmp_path):
    with serving(Billing, tmp_path / "data", history=HistorySection(max_age_s="1d")) as billing:
        billing.execute(Billing.open_accounts, dict.fromkeys(range(350), 5))
        first_batch = billing.status()["last_applied"]["index"] + 1
        billing.execute(Billing.bill, "may")
        until(lambda: billing.query(Billing.progress, "may") == "done")
    cli("restore", tmp_path / "data", "--until", first_batch, "--target", tmp_path / "restored")
    assert debts_at(tmp_path / "restored") == [5] * 100 + [0] * 250

    with serving(Billing, tmp_path / "restored") as billing:
        until(lambda: billing.query(Billing.progress, "may") == "done")

    assert debts_at(tmp_path / "restored") == [5] * 350


def test_a_job_records_a_refused_row_and_goes_on(tmp_path):
    with connect(BillingReport, tmp_path) as billing, sandbox(billing) as clock:
        billing.execute(Billing.open_accounts, dict.fromkeys(range(300), 1))
        billing.execute(Billing.issue, 150, "may")
        billing.execute(Billing.bill, "may")
        clock.advance(timedelta(seconds=1))

        assert billing.query(BillingReport.debts) == [1] * 300
        assert billing.query(BillingReport.refusals) == [("may", 150)]


def test_other_commands_run_between_the_batches(tmp_path):
    with connect(BillingReport, tmp_path) as billing, sandbox(billing) as clock:
        billing.execute(Billing.open_accounts, dict.fromkeys(range(350), 1))
        billing.execute(Billing.bill, "may")
        for billed in 100, 200, 300, 350:
            billing.execute(Billing.open_accounts, {})  # due timers run before any command
            assert sum(billing.query(BillingReport.debts)) == billed
            clock.advance(timedelta(milliseconds=1))


@pytest.mark.parametrize(("asked", "delay_s"), [("30", 30), ("86400", 3600), ("tomorrow", 60)])
def test_a_429_delays_a_task_and_uses_up_no_attempt(tmp_path, monkeypatch, asked, delay_s):
    answers = [httpx.Response(429, headers={"Retry-After": asked}), *[httpx.Response(503)] * 3]
    transport = httpx.MockTransport(lambda request: answers.pop(0))
    provider = httpx.Client(base_url="http://localhost", transport=transport)
    monkeypatch.setattr(provider_limits, "provider", provider)

    with connect(Invoices, tmp_path) as invoices, sandbox(invoices) as clock:
        invoices.execute(Invoices.issue, "ada/2030-01")
        clock.advance(timedelta(seconds=delay_s - 1))
        assert len(answers) == 3

        clock.advance(timedelta(seconds=10))
        assert answers == []
        assert invoices.query(Invoices.unsettled) == ["ada/2030-01"]


def test_a_new_version_reads_the_values_of_the_old_one(capsys):
    versions.main()

    assert capsys.readouterr().out == "2.5\n"
