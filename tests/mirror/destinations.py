"""A mirror's destination as a reader sees it, with a mirror in this process or in another."""

import os
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

from support.cli import cli
from support.polling import until

from dengine_sm import Rejected, connect
from dengine_sm._mirror.service import mirror
from dengine_sm.cli._mirror import _opener
from dengine_sm.config import NodeConfig
from dengine_sm.plugins._locations.log_urls import with_url


class Destination(ExitStack):
    def __init__(self, where, schema=None):
        super().__init__()
        self.where, self.schema = where, schema
        self.words = ["mirror", str(where), *(["--schema", schema] if schema else [])]

    def connect(self):
        if not self.schema:
            return closing(sqlite3.connect(self.where, isolation_level=None, timeout=60))
        import psycopg

        options = f"-c search_path={self.schema} -c timezone=UTC"
        return closing(psycopg.connect(self.where, autocommit=True, options=options))

    def sql(self, *statements):
        """Return the rows of the last statement."""
        with self.connect() as database:
            for one in statements:
                cursor = database.execute(one)
            return cursor.fetchall() if cursor.description else None

    @contextmanager
    def transaction(self, statement):
        """Keep a reader's snapshot and locks."""
        with self.connect() as database:
            database.execute("BEGIN" + " ISOLATION LEVEL REPEATABLE READ" * bool(self.schema))
            database.execute(statement).fetchall()
            yield database
            database.rollback()  # After a mere close, the server releases the locks a moment later.

    def about(self, column):
        return self.sql(f"SELECT {column} FROM _mirror")[0][0]

    def columns(self, table):
        with self.connect() as database:
            return [
                one[0] for one in database.execute(f'SELECT * FROM "{table}" LIMIT 0').description
            ]

    def objects(self):
        """Name the tables, views and indexes, without the mirror's bookkeeping."""
        relations = (
            f"SELECT relname FROM pg_class WHERE relnamespace = '{self.schema}'::regnamespace"
        )
        found = self.sql(relations if self.schema else "SELECT name FROM sqlite_master")
        return {name for (name,) in found if not name.startswith(("_mirror", "sqlite_"))}

    def has_trace_of(self, text):
        if self.schema:
            query = "SELECT current_setting('data_directory'), pg_relation_filepath('pg_class')"
            files = Path(*self.sql("CHECKPOINT", query)[0]).parent.iterdir()
        else:
            files = self.where.parent.glob(f"{self.where.name}*")
        # Closing an SQLite file in this process would release the locks of its connections.
        return bool(subprocess.run(["grep", "-lF", text, *files], capture_output=True).stdout)

    def once(self, source, *flags, code=0):
        return cli(*self.words, "--target", source, "--once", *flags, code=code).output

    def follow(self, source):
        """Begin a mirror in this process, which works only during `step` and `catch_up`."""
        where = with_url(NodeConfig(), source) if isinstance(source, str) else source
        self._reports = self.enter_context(
            closing(mirror(where, _opener(str(self.where), self.schema), replace=False, once=False))
        )
        self.catch_up()

    def step(self):
        """Return what the mirror waits for after one round."""
        return next(self._reports).waits_for

    def catch_up(self):
        until(lambda: not self.step())

    def start(self, source, *flags, **variables):
        """Return the process of a new mirror."""
        process = subprocess.Popen(
            [sys.executable, "-m", "dengine_sm.cli", *self.words, "--target", source, *flags],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=os.environ | variables,
            text=True,
        )
        self.enter_context(process)
        self.callback(process.kill)
        return process

    def wait_for(self, index, process):
        def has_arrived():
            assert process.poll() is None, process.stderr.read()
            return self.about(f"position >= {index} AND status = 'following'")

        until(has_arrived, interval_s=0.05)


@contextmanager
def serving(code, where, **options):
    """Yield a function that runs statements as commands, and returns the log index after them."""
    with connect(code.Shop, where, **options) as shop, shop.serve():

        def do(*statements):
            for one in statements or [""]:
                with suppress(Rejected):
                    shop.execute(code.Shop.do, one)
            return shop.status()["last_applied"]["index"]

        yield do
