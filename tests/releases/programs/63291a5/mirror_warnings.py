"""The alert of a mirror: for a refused row, which it outlasts, and for an error that stops it."""

import contextlib
import sqlite3
import subprocess
from pathlib import Path

from common import DENGINE_SM, cli
from d7f0e3a.copies import sql
from shop import First, Office
from support.polling import until

from dengine_sm import connect

ALERT = """SELECT warning FROM _mirror WHERE warning IS NOT NULL OR status <> 'following'
    OR datetime(heartbeat) < datetime('now', '-1 minute')"""


def alerts():
    with contextlib.closing(sqlite3.connect("file:copy.sqlite?mode=ro", 30, uri=True)) as copy:
        return [str(warning).partition(":")[0] for (warning,) in copy.execute(ALERT)]


command = "mirror", "copy.sqlite", "--target", "data/", "--json"
with connect(First, "data/") as shop, shop.serve():
    shop.execute(Office.weigh, "ada", 3)
    with subprocess.Popen([*DENGINE_SM, *command], stdout=subprocess.PIPE) as mirror:
        try:
            assert mirror.stdout.readline() and not alerts()
            sql("copy.sqlite", "CREATE UNIQUE INDEX by_weight ON weights (value)")
            shop.execute(Office.weigh, "bob", 3)
            until(lambda: alerts() == ["waiting"])
            shop.execute(Office.weigh, "bob", 2**53 + 1)
            until(lambda: not alerts())
        finally:
            mirror.terminate()
assert mirror.returncode == 0 and Path("copy.sqlite-shm").exists()

cli("export", "export.sqlite", "--target", "data/")
for file in "copy.sqlite", "export.sqlite":
    found = sql(file, "SELECT value, typeof(value) FROM weights ORDER BY key")
    assert found == [(3, "integer"), (2**53 + 1, "integer")], found

Path("data").rename("lost")
with connect(First, "data/") as shop, shop.serve():
    shop.execute(Office.weigh, "cem", 1)
cli(*command, "--once", code=3)
assert alerts() == ["stopped"], alerts()
