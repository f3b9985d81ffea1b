"""A process that connects after a deploy has replaced its files still counts as the old code."""

import importlib
import sys
import time

import pytest
from support.polling import until
from support.programs import Programs
from support.variants import usually

from dengine_sm._connect.election import loaded_code

MACHINE = """
from dengine_sm import Machine, command

class App(Machine, strict=True, needs_serve=True):
    @command
    def sell(self) -> int:
        return 10

def sell(shop):
    return shop.execute(App.sell)
"""
CUSTOM = """
from dengine_sm import SimpleStateMachine

class App(SimpleStateMachine, strict=True):
    snapshot_format = "app/1"

    def apply(self, command):
        return b"10"

    def query(self, query):
        return b""

    def save(self, path):
        path.write_text("empty")

    def load(self, path):
        path.read_text()

def sell(shop):
    return int(shop.execute(b"sell"))
"""
SOURCES = {"machine": MACHINE, "custom": CUSTOM}


@pytest.mark.slow
@pytest.mark.parametrize("kind", usually(SOURCES, "machine"))
def test_the_new_code_runs_whichever_worker_connects_first(tmp_path, kind):
    def sell(worker, tenant):
        path = str(tmp_path / tenant)
        return worker(f"({tenant} := connect(App, {path!r})).serve() and sell({tenant})")

    with Programs(tmp_path, tmp_path / "data") as programs:
        old = programs.start("worker", SOURCES[kind])
        new = programs.start("worker", SOURCES[kind].replace("10", "200"))
        assert old("1") == 1
        (tmp_path / "program-0/app.py").write_text((tmp_path / "program-1/app.py").read_text())

        assert [sell(old, "one"), sell(new, "one"), old("sell(one)")] == [10, 200, 200]
        assert [sell(new, "two"), sell(old, "two"), new("sell(two)")] == [200, 200, 200]


@pytest.mark.parametrize("kind", SOURCES)
def test_a_module_keeps_its_digest_from_the_import_until_a_reload(tmp_path, monkeypatch, kind):
    def digest():
        return loaded_code.digests_of(app.App, "", [], "")["late_prices"]

    (prices := tmp_path / "late_prices.py").write_text("PRICE = 1")
    (tmp_path / "late_app.py").write_text(f"import late_prices\n{SOURCES[kind]}")
    monkeypatch.syspath_prepend(tmp_path)
    app = importlib.import_module("late_app")
    try:
        prices.unlink()
        assert digest() == loaded_code.digest(b"PRICE = 1")
        assert not loaded_code.loaded("late_prices").is_replaced()
        prices.write_text("PRICE = 200")
        assert digest() == loaded_code.digest(b"PRICE = 1")
        importlib.reload(app.late_prices)
        assert digest() == loaded_code.digest(b"PRICE = 200")
    finally:
        del sys.modules["late_app"], sys.modules["late_prices"]


@pytest.mark.parametrize("is_edited", [False, True])
def test_the_file_of_a_plain_class_is_known_to_be_replaced(tmp_path, monkeypatch, is_edited):
    (file := tmp_path / "late_plain.py").write_text("class App: ...")
    monkeypatch.syspath_prepend(tmp_path)
    app, imported_ns = importlib.import_module("late_plain"), time.time_ns()
    try:
        if is_edited:  # the clock of a file system is coarse
            until(lambda: file.write_text("class App: 2") and file.stat().st_ctime_ns > imported_ns)

        observed = loaded_code.digests_of(app.App, "", [], "")["late_plain"]

        assert (observed != loaded_code.digest(file.read_bytes())) == is_edited
        assert loaded_code.loaded("late_plain").is_replaced() == is_edited
    finally:
        del sys.modules["late_plain"]
