"""A plugin that keeps a backup in one flat folder, for URLs such as `flat:///mnt/shop`."""

import os
import sys
import tempfile
from pathlib import Path
from urllib.parse import quote, unquote

from dengine_sm import BackupBackend, hookimpl
from dengine_sm.backup import ObjectExistsError, ObjectMissingError, TargetUnavailableError

TESTS = """
import pytest
from backup_target import FlatTarget
from dengine_sm.conformance import BackupTargetTests

class TestFlat(BackupTargetTests):
    @pytest.fixture
    def open_backup_target(self, tmp_path):
        return lambda name: FlatTarget(f"flat://{tmp_path}/{name}")
"""


class FlatTarget:
    def __init__(self, url):
        self.name, self._folder = url, Path(url.partition("://")[2])
        self._folder.mkdir(parents=True, exist_ok=True)

    def _path(self, name):
        if not self._folder.is_dir():
            raise TargetUnavailableError(f"{self.name}: is not mounted")
        return self._folder / f"{quote(name, safe='')}.object"

    def create(self, name, data):
        with tempfile.NamedTemporaryFile(dir=self._path(name).parent) as new:
            Path(new.name).write_bytes(data)
            try:
                os.link(new.name, self._path(name))
            except FileExistsError:
                raise ObjectExistsError(f"{self.name}: {name} exists") from None

    def read(self, name):
        try:
            return self._path(name).read_bytes()
        except FileNotFoundError:
            raise ObjectMissingError(f"{self.name}: {name} is missing") from None

    def list(self, prefix):
        names = (unquote(one.stem) for one in self._folder.glob("*.object"))
        return sorted(one for one in names if one.startswith(prefix))

    def delete(self, name):
        self._path(name).unlink(missing_ok=True)

    def close(self):
        pass


@hookimpl
def dengine_sm_backup_targets():
    return [BackupBackend("flat", FlatTarget, "one flat folder", schemes=("flat",))]


if __name__ == "__main__":
    import subprocess

    from common import install, served
    from scripts import has, lines
    from shop import Shop
    from support.polling import until

    from dengine_sm import connect

    install("flat", __file__)
    url = f"flat://{Path('copy').resolve()}"
    has(*(one for one in lines("backends") if one["name"] == "flat"), setting="backup")
    with (
        served("--data-dir", "data", "--machine", "shop:Shop", "--backup", url) as address,
        connect(Shop, address) as shop,
    ):
        shop.execute(Shop.place, "chair")
        position = shop.status()["last_applied"]["index"]
        until(lambda: shop.status()["backup"]["shipped_index"] >= position)
    has(*lines("restore", url, "--data-dir", "restored"), data_dir="restored")
    for connection in (connect(Shop, url, readonly=True), connect(Shop, "restored/")):
        with connection as shop:
            assert shop.query(Shop.items) == ["chair"]

    Path("test_flat.py").write_text(TESTS)
    sys.exit(
        subprocess.call([sys.executable, "-m", "pytest", "-q", "--basetemp=kit", "test_flat.py"])
    )
