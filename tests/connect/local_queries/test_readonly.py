"""`connect(..., readonly=True)`."""

from __future__ import annotations

import errno
import gc
import itertools
import multiprocessing
import os
import shutil
import tempfile
import threading
import tracemalloc
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.cli import cli
from support.site import site, version_2
from support.variants import usually

from dengine_sm import ClientError, CommandFailed, ConfigError, NodeConfig, connect, connect_async
from dengine_sm.application import SchemaError
from dengine_sm.config import LogSection, NodeSection, ServerSection, StateMachineSection
from dengine_sm.errors import DataLossError
from dengine_sm.files import DirectoryLock

SITE = site()
COUNT = "len(self.users)"
ADD = "self.users[len(self.users)] = User('a' * %d)"


def service_in(directory, backend="file"):
    config = NodeConfig(
        node=NodeSection(data_dir=directory),
        log=LogSection(options={"segment_bytes": 4096}),
        state_machine=StateMachineSection(storage=backend),
        server=ServerSection(enabled=False),
    )
    return connect(SITE, config).serve()


@pytest.fixture
def data(tmp_path):
    with service_in(tmp_path / "data") as service:
        service.execute(SITE.do, "self.users[0] = User('ann')")
    return tmp_path / "data"


@pytest.mark.slow
@pytest.mark.parametrize("backend", usually(["file", "sqlite"], "file"))
def test_sees_each_command_across_segments_snapshots_and_purges(tmp_path, backend):
    with service_in(tmp_path, backend) as service, connect(SITE, tmp_path, readonly=True) as reader:
        behind = connect(SITE, tmp_path, readonly=True)
        behind.open()
        for count, size in enumerate([1, 3000, 1, 3000, 3000, 1_200_000, 1, 5000, 1], 1):
            service.execute(SITE.do, ADD % size)
            if count % 3 == 0:
                cli("snapshot", "--target", tmp_path)

            assert reader.query(SITE.show, COUNT) == str(count)

        assert not (tmp_path / "log" / f"{1:020}.log").exists()
        assert behind.query(SITE.show, COUNT) == "9"


@pytest.mark.slow
def test_threads_never_see_less_than_was_acknowledged(data):
    acknowledged = [1]

    def read():
        while (least := acknowledged[-1]) < 60:
            assert least <= int(reader.query(SITE.show, COUNT)) <= acknowledged[-1] + 1

    with (
        service_in(data) as service,
        connect(SITE, data, readonly=True) as reader,
        ThreadPoolExecutor(2) as pool,
    ):
        reading = [pool.submit(read) for _ in range(2)]
        try:
            for count in range(2, 60):
                service.execute(SITE.do, ADD % 500)
                acknowledged.append(count)
        finally:
            acknowledged.append(60)
        for one in reading:
            one.result()


@pytest.mark.slow
def test_runs_its_own_code_in_the_callers_thread_and_changes_no_file(data):
    edited = site(
        more="import threading"
        + version_2("User(old.name.upper())", "users: Table[int, User] = table(unique=['name'])")
    )
    before = {path: path.is_file() and path.read_bytes() for path in data.rglob("*")}

    with connect(edited, data, readonly=True) as reader:
        shown = "[*self.users.index('name').find('ANN').keys()], threading.get_ident()"
        assert reader.query(edited.show, shown) == repr(([0], threading.get_ident()))
        with pytest.raises(ClientError, match="readonly=True cannot execute"):
            reader.once("key").execute(edited.do, "pass")
        with pytest.raises(CommandFailed, match="a query changed the state"):
            reader.query(edited.show, "self.users.clear()")

    assert before == {path: path.is_file() and path.read_bytes() for path in data.rglob("*")}


@pytest.mark.slow
def test_reads_a_backup_and_follows_a_restored_directory(data, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with service_in(data) as service, connect(SITE, data, readonly=True) as reader:
        cli("backup", "monday.tar", "--target", data)
        service.execute(SITE.do, ADD % 1)
        assert reader.query(SITE.show, COUNT) == "2"
        service.close()
        shutil.rmtree(data)
        cli("restore", "monday.tar", "--target", data)

        assert reader.query(SITE.show, COUNT) == "1"
    assert connect(SITE, "monday.tar", readonly=True).query(SITE.show, COUNT) == "1"


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 5000])
def test_reads_past_the_noted_end_only_after_a_power_failure(data, tmp_path, size):
    def count(directory):
        return connect(SITE, directory, readonly=True).query(SITE.show, COUNT)

    synced = data / "log" / "SYNCED"
    old = synced.read_bytes()
    with service_in(data) as service:
        service.execute(SITE.do, ADD % size)
        service.execute(SITE.do, ADD % size)
    synced.write_bytes(old)
    copy = shutil.copytree(data, tmp_path / "copy", ignore=shutil.ignore_patterns(".connect"))

    with DirectoryLock(data).held():
        during_the_sync = count(data)
        os.utime(synced, (1, 1))
        during_the_recovery = count(data)

    assert (during_the_sync, during_the_recovery, count(copy)) == ("1", "3", "3")


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["file", "sqlite"])
@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_no_reader_sees_what_a_killed_node_has_not_acknowledged(tmp_path, monkeypatch, backend):
    def counts(directory):
        exported = cli("export", tmp_path / f"{next(numbers)}.sqlite", "--target", directory).stdout
        with (
            connect(SITE, directory, readonly=True) as report,
            connect(SITE, directory, readonly=True, at="now") as past,
        ):
            seen = {one.query(SITE.show, COUNT) for one in (report, past)}
        return seen | {str(int(exported.rpartition("rows: ")[2]) - 1)}  # one row is `owner`

    def die_before_the_sync():
        with service_in(data, backend) as service:
            service.execute(SITE.do, ADD % 1)
            monkeypatch.setattr("dengine_sm.log._embedded.writer.sync_data", lambda _: os._exit(9))
            service.execute(SITE.do, ADD % 1)

    data, numbers = tmp_path / "data", itertools.count()
    (primary := multiprocessing.get_context("fork").Process(target=die_before_the_sync)).start()
    primary.join()

    after_the_kill = counts(data)
    cli("restore", data, "--target", tmp_path / "restored")
    in_a_copy = counts(shutil.copytree(data, tmp_path / "copy", ignore=lambda *_: [".connect"]))
    with monkeypatch.context() as patch:
        patch.setattr("dengine_sm.node._state.data_directory._boot_id", lambda: "another")
        after_a_reboot = counts(data)
    with service_in(data, backend):
        after_the_takeover = counts(data)

    assert (primary.exitcode, after_the_kill) == (9, {"1"})
    assert in_a_copy == after_a_reboot == after_the_takeover == {"2"}
    assert counts(tmp_path / "restored") == {"2"}  # SYNCED may be stale, so a restore takes all


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["file", "sqlite"])
def test_queries_need_no_temporary_directory(tmp_path, monkeypatch, backend):
    data = tmp_path / ("long" * 30)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    with service_in(data, backend) as service:
        service.execute(SITE.do, ADD % 1)
        past = {"readonly": True, "at": "now"}
        for options in {}, {"local_queries": False}, {"readonly": True}, past:
            with connect(SITE, data, **options) as reader:
                if "readonly" not in options:
                    reader.serve()
                assert reader.query(SITE.show, COUNT) == "1"


@pytest.mark.slow
def test_a_worker_joins_and_reads_on_a_full_disk(data, monkeypatch):
    def write(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def members():
        return len([*data.glob(".connect/*process-*")])

    with service_in(data):
        monkeypatch.setattr("dengine_sm._base.system.forks._File.write", write)
        with service_in(data) as worker:
            assert (worker.query(SITE.show, COUNT), members()) == ("1", 1)
            monkeypatch.undo()
            worker.execute(SITE.do, ADD % 1)
            assert (worker.query(SITE.show, COUNT), members()) == ("2", 2)


def test_a_damaged_log_is_no_shorter_state(data):
    for file in (data / "log").glob("*.log"):
        file.write_bytes(file.read_bytes().replace(b"('ann')", b"('bob')"))

    with pytest.raises(DataLossError, match="damaged at offset"):
        connect(SITE, data, readonly=True).query(SITE.show, COUNT)


@pytest.mark.slow
def test_refuses_what_it_cannot_read(data, tmp_path):
    for machine, where, error, message in [
        (SITE, "127.0.0.1:1", ConfigError, "expected a directory or a backup"),
        (SITE, tmp_path / "typo", ConfigError, "does not exist"),
        (SITE, tmp_path, ConfigError, "has no backup: .* not a data directory"),
        (site(("(Machine)", "(Machine, data_name='Other')")), data, ConfigError, "has the format"),
        (site(("age: int = 0", "")), data, SchemaError, "the stored field age is missing"),
    ]:
        with pytest.raises(error, match=message):
            connect(machine, where, readonly=True).query(machine.show, COUNT)
    assert not (tmp_path / "typo").exists()


@pytest.mark.slow
async def test_watches_yield_each_change(data):
    blocking = connect(SITE, data, readonly=True)
    async with (
        connect_async(SITE, data).serve() as service,
        connect_async(SITE, data, readonly=True) as reader,
    ):
        first, second = blocking.watch(SITE.show, COUNT), reader.watch(SITE.show, COUNT)
        assert next(first) == await anext(second) == await reader.query(SITE.show, COUNT) == "1"
        for code in ("self.queue.append(User(''))", ADD % 1):
            await service.execute(SITE.do, code)

        assert next(first) == await anext(second) == "2"
    with pytest.raises(ClientError, match="closed"):
        await anext(second)


def test_closing_frees_the_rows_without_the_garbage_collector(data):
    with service_in(data) as service:
        for _ in range(20):
            service.execute(SITE.do, ADD % 100_000)

    gc.disable()
    tracemalloc.start()
    try:
        with connect(SITE, data, readonly=True) as reader:
            assert reader.query(SITE.show, COUNT) == "21"
            open_bytes, _ = tracemalloc.get_traced_memory()
        closed_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        gc.enable()

    assert open_bytes - closed_bytes > 1_800_000
