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
from django.db import connection
from dengine_sm import Machine, after_commit, command, connect_async, task

options = psycopg.conninfo.conninfo_to_dict(sys.argv[1])
database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname")}
settings.configure(DATABASES={"default": database | {"OPTIONS": options}})
django.setup()
pids = []

@sync_to_async
def note_session():
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        pids.append(cursor.fetchone()[0])

async def noted(count):
    while len(pids) < count:
        await asyncio.sleep(0.005)

@task
async def long() -> None:
    await note_session()
    await noted(7)
    await note_session()

@task(concurrency=1)
async def short() -> None:
    await noted(1)
    await note_session()

@task(concurrency=1)
def wrapped() -> None:
    return short()

class Shop(Machine, needs_serve=True):
    @command
    def order(self) -> None:
        for one in [long, *[short, wrapped] * 3]:
            after_commit(one)

async def main():
    shop = connect_async(Shop, sys.argv[2])
    async with shop.serve(share_loop=sys.argv[3] == "True"):
        await shop.execute(Shop.order)
        await noted(8)
    print(len({*pids}), pids[0] == pids[-1])

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("shares", [True, pytest.param(False, marks=pytest.mark.exhaustive)])
def test_each_async_task_has_one_session_of_its_own(postgres_dsn, tmp_path, shares):  # noqa: F811
    with python("-c", OVERLAPPING, postgres_dsn, str(tmp_path), str(shares)) as service:
        assert service.stdout.read() == "7 True\n"
