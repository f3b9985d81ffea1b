"""The section "Query in SQL" of the manual, its systemd unit, and real clients of a mirror."""

import os
import re
import shlex
import subprocess
import sys
from datetime import date
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from dengine_sm_postgres._local import programs
from mirror.destinations import Destination
from support.applications import program
from support.cli import cli
from support.migrations import FILL, NEW, OLD, served
from tickets.shop import Booking, Shop

from dengine_sm import connect

ROOT = Path(__file__).parents[2]
GUIDE = (ROOT / "docs/applications/sql.md").read_text()
SHOW = date(2030, 1, 31)
REQUEST = """
import subprocess
from datetime import date
from clients import shop
from rules import Booking, Shop
{examples}
def booking(seat, name):
    return Booking(show=date(2030, 1, 31), seat=seat, email=str(name))

async def main():
    async with shop.serve():
        await shop.execute_many(Shop.book, [[booking(seat, seat)] for seat in range(1, 22)])
        with subprocess.Popen({start}, stdout=subprocess.PIPE) as mirror:
            try:
                assert await asyncio.to_thread(mirror.stdout.readline)
                sqlite3.connect("shop.sqlite", timeout=120).executescript({index!r})
                page = await book_and_list(own := booking(99, 7))
            finally:
                mirror.terminate()
    print([row[::2] for row in page[:3]], [row[0] for row in best_customers(own.show, 1)])

asyncio.run(main())
"""
DJANGO = """
import io, django, django.conf, django.core.management
django.conf.settings.configure(DATABASES={{"default": {}}}, INSTALLED_APPS=["report"])
django.setup()
with open("report/models.py", "w") as file:
    django.core.management.call_command("inspectdb", stdout=file)
import importlib, report.models
models = importlib.reload(report.models)
print(models.Tickets.objects.get(seat=7).email, models.Mirror.objects.get().status)
"""


def blocks(language):
    return re.findall(rf"^```{language}\n(.*?)^```", GUIDE, re.S | re.M)


def booking(seat, name):
    return Booking(show=SHOW, seat=seat, email=f"{name}@example.com")


@pytest.mark.slow
def test_a_request_lists_its_own_booking(tmp_path):
    service = (ROOT / "docs/applications/web-service.md").read_text()
    for text, name in re.findall(r"^```python\n(# (\w+\.py)\n.*?)^```", service, re.S | re.M):
        (tmp_path / name).write_text(text)
    examples = blocks("py")[0].replace("timeout(5)", "timeout(120)")
    start = [sys.executable, "-m", "dengine_sm.cli", *blocks("sh")[0].splitlines()[0].split()[1:]]
    script = REQUEST.format(examples=examples, start=start, index=blocks("sql")[0])

    printed = subprocess.check_output([sys.executable, "-c", script], cwd=tmp_path, text=True)

    assert printed == "[(7, 2), (99, 2), (1, 1)] [20, 21]\n"


def test_an_sqlite_copy_can_be_shared_and_its_alert_fires(tmp_path, data, old):
    reference = (ROOT / "docs/reference/sql-tables.md").read_text()
    [alert] = re.findall("```sql\n(.*?)```", reference, re.S)
    [share] = re.findall("```sh\n(.*?)```", reference, re.S)
    copy = Destination(tmp_path / "shop.sqlite")
    copy.once(data)
    share = share.replace("analysts", str(os.getgid()))
    subprocess.run(["sh", "-ec", share], cwd=tmp_path, check=True)
    assert copy.sql("CREATE INDEX mine ON customers (street)", alert) == []
    assert copy.sql("UPDATE _mirror SET heartbeat = '2020-01-01 00:00:00'", alert)

    served(program(NEW), data)
    copy.once(data)

    [(status, warning, _)] = copy.sql(alert)
    assert (status, warning.split()[:2]) == ("following", ["emptied:", "customers.street"])


@pytest.mark.slow
def test_an_analyst_only_reads_with_psql_and_the_alert_fires(postgres):
    def psql(*statements):
        words = [programs() / "psql", "-XAtq", analyst, *(f"-c{one}" for one in statements)]
        done = subprocess.run(words, capture_output=True, text=True)
        return (done.stdout + done.stderr).strip()

    roles = [f"CREATE ROLE {name} LOGIN PASSWORD 'x'" for name in ("app", "analyst")]
    postgres.sql(*roles, "GRANT CREATE ON DATABASE postgres TO app")
    url, analyst = (re.sub("//.*@", f"//{name}:x@", postgres.where) for name in ("app", "analyst"))
    words = *shlex.split(blocks("sh")[0].splitlines()[1], comments=True)[1:], "--once"
    _, grants, alert = blocks("sql")
    served(program(OLD), url, FILL)
    cli(*words, env={"DATABASE_URL": url})
    postgres.sql("SET ROLE app", grants)
    served(program(NEW), url)
    cli(*words, "--replace", env={"DATABASE_URL": url})
    assert psql(alert).startswith("following|statistics: ")
    postgres.sql("VACUUM FULL pg_statistic")
    cli(*words, env={"DATABASE_URL": url})

    joined = "SELECT name, value FROM mirror.customers JOIN mirror.addresses USING (key) ORDER BY 2"
    assert psql(joined, alert) == "n|1 Elm\nn|2 Oak"
    assert psql("DELETE FROM mirror.visits", "TABLE dengine.records").count("denied") == 2
    postgres.sql("UPDATE mirror._mirror SET heartbeat = heartbeat - interval '2 minutes'")
    assert psql(alert).startswith("following||")


@pytest.mark.slow
def test_django_reads_it_with_the_models_of_inspectdb(copy, data, tmp_path):
    with connect(Shop, data, run_tasks=False) as shop, shop.serve():
        shop.execute(Shop.book, booking(7, "ann"))
    copy.once(data)
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(copy.where)}
    if copy.schema:
        url = urlsplit(copy.where)
        database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres"}
        database |= {"HOST": url.hostname, "PORT": url.port, "USER": url.username}
        database["OPTIONS"] = {"password": url.password, "options": f"-csearch_path={copy.schema}"}
    (tmp_path / "report").mkdir()
    (tmp_path / "report/models.py").touch()

    printed = subprocess.check_output([sys.executable, "-c", DJANGO.format(database)], cwd=tmp_path)

    assert printed == b"ann@example.com following\n"


def test_the_command_of_the_systemd_unit_runs(lite, data):
    served(program(OLD), data, "self.visits = 4")
    unit = (ROOT / "deploy/dengine-sm-mirror.service").read_text()
    words = re.search("ExecStart=.*", unit)[0].replace("$$", "$").split()[1:]

    cli(
        *words,
        "--once",
        env={"DENGINE_SM_TARGET": str(data), "MIRROR_DESTINATION": str(lite.where)},
    )

    assert lite.sql("SELECT value FROM visits") == [(4,)]
