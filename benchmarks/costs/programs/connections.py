"""Prints the CPU time of a further connection to a new state: `connections.py BACKEND|sqlite3`.

Each test of a user's suite pays that time.
"""

import sqlite3
import sys
import tempfile
import time
from contextlib import closing

from shop import ANY_ORDER, Shop

from dengine_sm import connect

_CONNECTIONS = 8
_SCRIPT = "CREATE TABLE orders (email); CREATE INDEX by_email ON orders (email);"


def _write_once(backend: str, directory: str) -> None:
    if backend == "sqlite3":
        with closing(sqlite3.connect(f"{directory}/shop.db")) as database, database:
            database.executescript(_SCRIPT)
            database.execute("INSERT INTO orders VALUES (?)", [ANY_ORDER.email])
    else:
        with connect(Shop, directory, backend=backend) as shop, shop.serve():
            shop.execute(Shop.put, 0, ANY_ORDER)


def _cpu_s(backend: str) -> float:
    with tempfile.TemporaryDirectory(dir=".") as directory:
        began_s = time.process_time()
        _write_once(backend, directory)
        return time.process_time() - began_s


if __name__ == "__main__":
    print(min(_cpu_s(sys.argv[1]) for _ in range(_CONNECTIONS)))
