"""A process that connects after a deploy has replaced its files still counts as the old code."""

import importlib
import importlib.util
import os
import sys
import time
from types import SimpleNamespace

import pytest
from support.polling import until
from support.programs import Programs
from support.variants import usually

from dengine_sm._adapters import loaded_code
from dengine_sm._base import import_hook, module_digests

MACHINE = """
from dengine_sm import Machine, command

class App(Machine):
    @command
    def sell(self) -> int:
        return 10

def sell(shop):
    return shop.execute(App.sell)
"""
CUSTOM = """
from dengine_sm import SimpleStateMachine

class App(SimpleStateMachine):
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
        files = module_digests.modules_of(app.App)
        return loaded_code.digests_of(app.App, files, "", [], "")["late_prices"]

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

        files = module_digests.modules_of(app.App)
        observed = loaded_code.digests_of(app.App, files, "", [], "")["late_plain"]

        assert (observed != loaded_code.digest(file.read_bytes())) == is_edited
        assert loaded_code.loaded("late_plain").is_replaced() == is_edited
    finally:
        del sys.modules["late_plain"]


def copy_over(file):
    (copy := file.with_suffix(".new")).write_bytes(file.read_bytes())
    copy.replace(file)


def edit_with_the_same_mtime_and_size(file):
    before = file.stat()
    file.write_text("PRICE = 2")
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.mark.parametrize("way", ["checkout", "site-packages", "editable", "before the hook"])
@pytest.mark.parametrize(
    "change",
    [lambda file: file.chmod(0o600), os.utime, copy_over, edit_with_the_same_mtime_and_size],
    ids=["chmod", "touch", "copy", "edit"],
)
def test_only_other_content_is_an_edit(tmp_path, monkeypatch, way, change):
    (tmp_path / way).mkdir()
    (file := tmp_path / way / "late_price.py").write_text("PRICE = 1")
    spec = importlib.util.spec_from_file_location("late_price", file)
    if way == "editable":
        finder = SimpleNamespace(find_spec=lambda name, *_: spec if name == spec.name else None)
        monkeypatch.setattr(sys, "meta_path", [*sys.meta_path, finder])
    elif way == "before the hook":
        sys.modules[spec.name] = importlib.util.module_from_spec(spec)
        module_digests.note_earlier_imports()
    else:
        monkeypatch.syspath_prepend(file.parent)
    importlib.import_module("late_price")
    imported_ns = time.time_ns()
    try:
        until(lambda: change(file) or file.stat().st_ctime_ns > imported_ns)

        observed = loaded_code.loaded("late_price")

        assert observed.digest == loaded_code.digest(b"PRICE = 1")
        assert observed.is_replaced() == (change is edit_with_the_same_mtime_and_size)
    finally:
        del sys.modules["late_price"]


def test_another_import_hook_may_ask_all_the_others_too(monkeypatch):
    def find_spec(*arguments):
        specs = (one.find_spec(*arguments) for one in sys.meta_path if one is not finder)
        return next(filter(None, specs), None)

    finder = SimpleNamespace(find_spec=find_spec)
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path, finder])

    assert importlib.util.find_spec("late_and_missing") is None


def test_importing_the_package_anew_does_not_multiply_the_searches(monkeypatch):
    asked = []
    finder = SimpleNamespace(find_spec=lambda name, *_: asked.append(name))
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path, finder])
    monkeypatch.setattr(import_hook, "note_earlier_imports", lambda: None)
    for _ in range(5):
        import_hook.install()

    assert importlib.util.find_spec("late_and_missing") is None
    assert asked.count("late_and_missing") <= 2
