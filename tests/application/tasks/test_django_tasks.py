"""A task that uses Django's ORM recovers when its database connection was lost."""

import pytest
from support.applications import python
from support.postgres import postgres_dsn  # noqa: F401 - a fixture

SERVICE = """
import asyncio, sys
from datetime import timedelta
import django, psycopg
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection
from dengine_sm import Machine, after_commit, command, connect, sandbox, task

pids = []

def use_the_database():
    if settings.configured:
        with connection.cursor() as cursor:
            cursor.execute("SELECT pg_backend_pid()")
            pids.append(cursor.fetchone()[0])

@task
def blocking() -> None:
    use_the_database()

@task
async def awaited() -> None:
    async with asyncio.TaskGroup() as group:  # it wraps the error
        group.create_task(sync_to_async(use_the_database)())

class Shop(Machine):
    @command
    def order(self) -> None:
        after_commit(blocking)
        after_commit(awaited)

def order():
    shop.execute(Shop.order)
    clock.advance(timedelta(seconds=30))
    print(len(pids), "tasks" in shop.status()["machine"])

with sandbox(shop := connect(Shop, sys.argv[2])) as clock:
    order()
    options = psycopg.conninfo.conninfo_to_dict(sys.argv[1])
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname")}
    settings.configure(DATABASES={"default": database | {"OPTIONS": options, "CONN_MAX_AGE": None}})
    django.setup()
    order()
    with psycopg.connect(sys.argv[1]) as admin:
        for pid in pids:
            admin.execute("SELECT pg_terminate_backend(%s, 60000)", [pid])
    order()
"""


@pytest.mark.slow
def test_both_kinds_of_task_get_a_new_connection(postgres_dsn, tmp_path):  # noqa: F811
    with python("-c", SERVICE, postgres_dsn, str(tmp_path)) as service:
        assert service.stdout.read().splitlines() == ["0 False", "2 False", "4 False"]


OVERLAPPING = """
import asyncio, sys
import django, psycopg
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import Error, connection, connections, transaction
from dengine_sm import Machine, after_commit, command, connect_async, query, task
from dengine_sm.application import pending_tasks

options = psycopg.conninfo.conninfo_to_dict(sys.argv[1])
database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname")}
memory = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(DATABASES={"default": database | {"OPTIONS": options}, "memory": memory})
django.setup()
PID, KILL = "SELECT pg_backend_pid()", "SELECT pg_terminate_backend(pg_backend_pid())"
results, running = [], []

@sync_to_async
def sql(statement, alias="default"):
    try:
        with connections[alias].cursor() as cursor:
            cursor.execute(statement)
            return cursor.description and cursor.fetchone()[0]
    except Error:
        return "failed"

@sync_to_async
def open_cursor():
    (cursor := connection.chunked_cursor()).execute("SELECT 7")
    return cursor

@task
async def long() -> None:
    running.append(await sql(PID))
    while running:
        await asyncio.sleep(0.005)

@task
async def short(statement: str, alias: str) -> None:
    results.append(statement and await sql(statement, alias))

@task
def wrapped(statement: str, alias: str) -> None:
    return short(statement, alias)

class Shop(Machine):
    @command
    def order(self, name: str, arguments: list[str]) -> None:
        after_commit(globals()[name], *arguments)

    @query
    def pending(self) -> int:
        return len([*pending_tasks(self)])

async def run(statement, alias="default", name="short"):
    await shop.execute(Shop.order, name, [statement, alias])
    while await shop.query(Shop.pending) > len(running):
        await asyncio.sleep(0.005)
    return results.pop()

async def main():
    async with shop.serve(share_loop=sys.argv[3] == "True"):
        await sql("CREATE TABLE stock AS SELECT 5", "memory")
        assert await run("SELECT * FROM stock", "memory") == 5, "tasks share the program's thread"
        for name in "short", "wrapped":
            assert await run(PID, name=name) != await run(PID, name=name), "a session expires"
            own = await sql(PID)
            await sql("SELECT nothing")
            await run("", name=name)
            await run("SELECT 1", "memory", name)
            assert own == await sql(PID), "a task leaves a session alone that it does not use"
            assert own != await run(PID, name=name), "a task begins on no expired session"

        await sql("SELECT pg_terminate_backend(pg_backend_pid())")
        await run("")
        assert await sql("SELECT 1") == 1, "any task ends a broken session, for its helpers"

        await sync_to_async((atomic := transaction.atomic()).__enter__)()
        assert await sql(PID) == await run(PID), "a transaction keeps its session"
        await sync_to_async(atomic.__exit__)(None, None, None)

        await sync_to_async(transaction.set_autocommit)(False)
        assert await sql(PID) == await run(PID), "and so does a manual one"
        await sync_to_async(transaction.commit)()
        await sync_to_async(transaction.set_autocommit)(True)

        cursor = await open_cursor()
        assert await run("SELECT nothing") == "failed"
        assert await sync_to_async(cursor.fetchone)() == (7,), "a cursor keeps its session"
        assert await run(KILL) == "failed" != await run(PID), "but not a broken one"

        await shop.execute(Shop.order, "long", [])
        while not running:
            await asyncio.sleep(0.005)
        assert [await run(PID)] == running, "tasks that overlap need only one session"
        await run("SET default_transaction_read_only = on")
        write = "CREATE TEMPORARY TABLE receipts ()"
        assert await run(write) == "failed" != await run(write), "a session that fails is replaced"
        running.clear()
    print("passed")

shop = connect_async(Shop, sys.argv[2])
asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("shares", [True, pytest.param(False, marks=pytest.mark.exhaustive)])
def test_async_tasks_share_a_session_that_is_renewed_when_free(postgres_dsn, tmp_path, shares):  # noqa: F811
    with python("-c", OVERLAPPING, postgres_dsn, str(tmp_path), str(shares)) as service:
        assert service.stdout.read() == "passed\n"
