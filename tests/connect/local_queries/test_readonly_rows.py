"""`readonly=True` on an engine with shared readers."""

from __future__ import annotations

import gc
import os
import shutil
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest
from support.applications import python
from support.cli import cli
from support.nodes import BACKENDS
from support.polling import until
from support.site import site, version_2
from support.variants import spread, usually

from dengine_sm import ConfigError, connect
from dengine_sm._connect.application import read_cache, readonly_rows
from dengine_sm.errors import PluginError

pytestmark = pytest.mark.slow

SITE = site()
NAMES = vars(sys.modules[SITE.__module__])
COUNT = "len(self.users)"
ADD = "self.users[len(self.users)] = User(f'ann {len(self.users)}')"
KILLED = f"""
import dengine_sm, os, shutil, sys
from support.site import site
Site, (data, backend) = site(), sys.argv[1:]
service = dengine_sm.connect(Site, data, backend=backend)
service.serve()
service.execute(Site.do, {ADD!r})
for name in os.listdir(data + "/state-1"):
    if name.endswith("-wal"):
        print(os.path.getsize(data + "/state-1/" + name))
for _ in range(3):
    service.execute(Site.do, {ADD!r})
os.kill(os.getpid(), 9)
"""
FORKS = f"""
import ctypes, dengine_sm, os, sys, types
from support.site import site
Site, (data, server) = site(), sys.argv[1:]
if server == "uwsgi":
    sys.modules["uwsgi"] = types.SimpleNamespace(worker_id=lambda: 0)
service = dengine_sm.connect(Site, data, timeout_s=10)
reader = dengine_sm.connect(Site, data, readonly=True)
print(reader.query(Site.show, {COUNT!r}), reader._local().shared is not None)
if not (child := ctypes.PyDLL(None).fork() if server == "uwsgi" else os.fork()):
    service.serve()
    service.execute(Site.do, {ADD!r})
    print(reader.query(Site.show, {COUNT!r}))
    service.close()
    os._exit(0)
os.waitpid(child, 0)
print(reader.query(Site.show, {COUNT!r}))
"""
ENGINES = "sqlite", "lmdb"
on_sqlite = pytest.mark.parametrize("backend", ["sqlite"])


@pytest.fixture(params=ENGINES)
def backend(request):
    return request.param


@pytest.fixture(autouse=True)
def read_caches(monkeypatch, backend):
    """Has an item for each read cache that was loaded."""
    if backend not in BACKENDS or (backend, sys.platform) == ("lmdb", "darwin"):
        pytest.skip(f"{backend} has no shared readers here")
    loaded, load = [], read_cache.ReadCache._load
    monkeypatch.setattr(read_cache.ReadCache, "_load", lambda one: loaded.append(1) or load(one))
    monkeypatch.setattr("dengine_sm.storage._seal_and_scrub._SEALED_BYTES", 0)
    monkeypatch.setattr(readonly_rows, "_LOOK_S", 0.01)
    return loaded


@pytest.fixture
def data(tmp_path, backend):
    with connect(SITE, tmp_path / "data", backend=backend).serve() as service:
        service.execute(SITE.do, f"for _ in range(1000): {ADD}")
    return tmp_path / "data"


def count(reader):
    return int(reader.query(SITE.show, COUNT))


def count_in(data):
    with connect(SITE, data, readonly=True) as reader:
        return count(reader)


def database_in(data):
    return next(one for one in data.glob("state-*/*") if one.name in ("state.sqlite", "data.mdb"))


def kill_a_service(data, backend):
    with python("-c", KILLED, data, backend) as process:
        assert process.wait() == -signal.SIGKILL
        return process.stdout.read()


def test_a_get_reads_few_rows_of_a_stopped_directory_and_changes_no_data(
    data, read_caches, monkeypatch
):
    def contents():
        files = [one for one in data.rglob("*") if one.is_file() and one.stat().st_size]
        return {
            one: one.read_bytes()
            for one in files
            if one.name not in ("state.sqlite-shm", "lock.mdb")
        }

    before, rows, get = contents(), [], readonly_rows._RevocableView.get
    monkeypatch.setattr(readonly_rows._RevocableView, "get", lambda *a: rows.append(1) or get(*a))

    with connect(SITE, data, readonly=True) as reader:
        assert reader.query(SITE.show, "self.users[500].name") == "'ann 500'"

    assert (read_caches, contents()) == ([], before) and 0 < len(rows) < 30


@pytest.mark.parametrize("backend", usually(ENGINES, "sqlite"))
def test_follows_restarts_a_new_state_a_deploy_and_a_restore(data, tmp_path, read_caches, backend):
    edited = site(
        more=version_2("User(old.name.upper())", "users: Table[int, User] = table(unique=['name'])")
    )
    found = "[*self.users.index('name').find('ANN 1001').keys()]"
    with (
        connect(SITE, data, readonly=True) as reader,
        connect(edited, data, readonly=True) as newer,
    ):
        with connect(SITE, data).serve() as service:
            service.execute(SITE.do, ADD)
            assert count(reader) == count_in(data) == 1001
            assert newer.query(edited.show, found) == "[]"
            cli("backup", tmp_path / "monday.tar", "--target", data)
        with connect(SITE, data).serve() as service:
            service.execute(SITE.do, ADD)
            assert (count(reader), newer.query(edited.show, found)) == (1002, "[1001]")
            dispatcher = service._dispatcher()
            dispatcher.run(dispatcher.worker.node.defragment())
            service.execute(SITE.do, ADD)
            assert count(reader) == 1003
        with connect(edited, data).serve() as service:
            service.execute(edited.do, "del self.users[1001]")
            assert newer.query(edited.show, found) == "[]"
        assert read_caches == []

        shutil.rmtree(data)
        cli("restore", tmp_path / "monday.tar", "--target", data)
        assert count(reader) == 1001


def test_sees_every_acknowledged_write_after_a_kill(data, backend, read_caches):
    size = kill_a_service(data, backend)
    if backend == "sqlite":  # its state is now behind the log
        os.truncate(data / "state-1" / "state.sqlite-wal", int(size))

    assert count_in(data) == 1004
    assert len(read_caches) == (backend in ("lmdb", "sqlite"))  # no node has checked its pages


@pytest.mark.parametrize("backend", usually(ENGINES, "lmdb"))
def test_threads_never_see_less_than_was_acknowledged(data, read_caches):
    acknowledged = [1000]

    def read():
        while (least := acknowledged[-1]) < 1040:
            assert least <= count(reader) <= acknowledged[-1] + 1

    with connect(SITE, data, readonly=True) as reader, ThreadPoolExecutor(2) as pool:
        reading = [pool.submit(read) for _ in range(2)]
        try:
            with connect(SITE, data).serve() as service:
                for number in range(1001, 1040):
                    service.execute(SITE.do, ADD)
                    acknowledged.append(number)
        finally:
            acknowledged.append(1040)
        for one in reading:
            one.result()
    assert read_caches == []


@pytest.mark.parametrize(("backend", "is_killed"), spread(ENGINES, [True, False]))
def test_files_that_were_changed_are_not_opened(data, backend, read_caches, is_killed):
    if is_killed:
        kill_a_service(data, backend)
    file = database_in(data)
    file.write_bytes(file.read_bytes().replace(b"ann 500", b"bob 500"))

    assert (count_in(data), read_caches) == (1000 + 4 * is_killed, [1])


@on_sqlite
def test_a_query_that_meets_damage_runs_again_on_a_read_cache(data, read_caches):
    with connect(SITE, data, readonly=True) as reader:
        file = database_in(data)
        file.write_bytes(file.read_bytes().replace(b"ann 500", b"bob 500"))

        assert (reader.query(SITE.show, "self.users[500].name"), read_caches) == ("'ann 500'", [1])


@on_sqlite
@pytest.mark.parametrize("obstacle", ["plugin", "owner", "permission"])
def test_loads_a_read_cache_where_it_may_not_open_the_files(
    data, read_caches, monkeypatch, obstacle
):
    def find(*_):
        raise PluginError("not installed", name="sqlite")

    other = os.geteuid() + 1
    name, value = {
        "plugin": ("dengine_sm._connect.application.shared_rows.find", find),
        "owner": ("os.geteuid", lambda: other),
        "permission": ("os.access", lambda _, mode: mode != os.W_OK),
    }[obstacle]
    monkeypatch.setattr(name, value)
    before = [*data.rglob("*")]

    assert (count_in(data), read_caches, [*data.rglob("*")]) == (1000, [1], before)


@on_sqlite
def test_refuses_the_data_of_another_class(data):
    other = site(("(Machine)", "(Machine, data_name='Other')"))

    with pytest.raises(ConfigError, match="has the format"):
        connect(other, data, readonly=True).query(other.show, COUNT)


@pytest.mark.parametrize(
    ("backend", "read"), spread(ENGINES, ["self.users[5].name", "[*self.users][5]"])
)
def test_a_long_query_does_not_let_the_files_grow(data, read_caches, monkeypatch, read):
    began, may_end, views = threading.Event(), threading.Event(), []
    create = readonly_rows._RevocableView
    monkeypatch.setattr(readonly_rows, "_GROWTH_BYTES", 100_000)
    monkeypatch.setattr(
        readonly_rows, "_RevocableView", lambda *a: views.append(create(*a)) or views[-1]
    )
    monkeypatch.setitem(NAMES, "pause", lambda: began.set() or may_end.wait())

    def write():
        service.execute(SITE.do, "self.users[0] = User(self.users[0].name[0].swapcase() * 50_000)")
        return views[-1]._view is None

    with (
        connect(SITE, data).serve() as service,
        connect(SITE, data, readonly=True) as reader,
        ThreadPoolExecutor(1) as pool,
    ):
        result = pool.submit(reader.query, SITE.show, f"pause() and {read}")
        try:
            began.wait()
            until(write)
        finally:
            may_end.set()

        assert (result.result(), read_caches) == (service.query(SITE.show, read), [1])


def test_a_dropped_connection_releases_the_files(data):
    def is_open():
        return any(
            "state-1" in one.path for one in psutil.Process().open_files() if str(data) in one.path
        )

    reader = connect(SITE, data, readonly=True)
    assert count(reader) == 1000 and is_open()

    del reader
    gc.collect()

    until(lambda: not is_open())


@pytest.mark.parametrize(("backend", "server"), spread(ENGINES, ["uwsgi", "gunicorn"]))
def test_a_child_of_a_reading_process_may_run_the_node(data, server):
    with python("-c", FORKS, data, server) as process:
        assert process.stdout.read().split() == ["1000", str(server != "uwsgi"), "1001", "1001"]
