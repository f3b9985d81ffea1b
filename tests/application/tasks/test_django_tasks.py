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
