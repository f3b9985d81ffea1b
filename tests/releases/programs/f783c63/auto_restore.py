"""Containers without a lasting disk, one that is displaced, and a directory that is moved."""

import shutil
from contextlib import closing
from pathlib import Path

from common import cli
from scripts import has, lines, logged, raises
from strict_shop import Shop
from support.polling import until

from dengine_sm import ConfigError, DEngineError, connect
from dengine_sm.config import BackupSection

BACKUP = BackupSection("copy/", auto_restore=True, interval_s="50ms")
assert BACKUP.interval_s == 0.05
raises(ConfigError, lambda: connect(Shop, "none/", backup=BackupSection(auto_restore=True)).open())


def ship(shop):
    position = shop.status()["last_applied"]["index"]
    until(lambda: shop.status()["backup"]["shipped_index"] >= position)


def is_refused(shop):
    try:
        shop.execute(Shop.place, "lost")
    except DEngineError:
        return True


Path("copy").mkdir()
with connect(Shop, "first/", backup=BACKUP) as shop:
    shop.once("key").execute(Shop.place, "chair")
shutil.rmtree("first")

with connect(Shop, "second/", backup=BACKUP, create=False) as old:
    assert old.once("key").execute(Shop.place, "chair") == 1
    old.execute(Shop.place, "desk")
    ship(old)
    with (
        logged("dengine_sm.backup", "ERROR") as errors,
        connect(Shop, "third/", backup=BACKUP) as new,
    ):
        new.execute(Shop.place, "lamp")
        until(lambda: is_refused(old))
        assert errors and old.status()["backup"]["error"]
        assert "\ndengine_sm_backup_failing 1" in old.metrics()
        assert old.query(Shop.items)[:2] == ["chair", "desk"]
with closing(connect(Shop, "second/", backup=BACKUP)) as displaced:
    raises(DEngineError, displaced.open)

shutil.copytree("third", "moved", ignore=shutil.ignore_patterns(".connect"))
cli("keep-backup", "--target", "./moved")
with connect(Shop, "moved/") as shop:
    shop.execute(Shop.place, "shelf")
    ship(shop)
has(*lines("verify", "--target", "./copy"), problem=None)
with connect(Shop, "copy/", readonly=True) as copy:
    assert copy.query(Shop.items) == ["chair", "desk", "lamp", "shelf"]
