"""A rolling deploy with `auto_restore` under writes; a password from a variable."""

import itertools
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

from common import cli
from scripts import raises
from served_shop import Shop
from support.polling import until

from dengine_sm import DEngineError, connect
from dengine_sm.config import BackupSection

BACKUP, acknowledged = BackupSection("copy/", auto_restore=True, interval_s=2), []


def write():
    with suppress(DEngineError), connect(Shop, "old/", timeout_s=10) as client:
        for item in map(str, itertools.count()):
            client.execute(Shop.place, item)
            acknowledged.append(item)


Path("copy").mkdir()
with connect(Shop, "old/", backup=BACKUP).serve() as old, ThreadPoolExecutor() as pool:
    with closing(connect(Shop, "report/", backup=BACKUP, timeout_s=1)) as report:
        raises(DEngineError, report.execute, Shop.place, "lost")  # a client takes no backup over
    writing = pool.submit(write)
    until(lambda: acknowledged and old.status()["backup"]["shipped_index"])
    with connect(Shop, "new/", backup=BACKUP).serve() as new:
        writing.result()
        assert new.query(Shop.items)[: len(acknowledged)] == acknowledged
        assert new.execute(Shop.place, "chair") > len(acknowledged)

os.environ["DB_PASSWORD"] = "a/b@c%2B"
Path("node.toml").write_text('log.url = "postgresql://app:${DB_PASSWORD}@127.0.0.1:1/shop"\n')
cli("config", "check", "node.toml")  # it does not connect
