"""`connect` with the URL of a third party's log: the cache, creation, secrets and retention."""

import logging
import os
import shutil
import sqlite3
import time
import traceback
from contextlib import closing
from pathlib import Path

import pytest
from connect.directories import delete_at_once
from connect.election_clock import until_stepped, worker_state
from support.departures import prompt_departures  # noqa: F401 - a fixture
from support.polling import until
from support.urls import Counter
from support.urls import on as on
from support.urls import service_on as service_on
from support.urls import url as url

from dengine_sm import (
    CommitLogError,
    ConfigError,
    DataLossError,
    DEngineError,
    LogId,
    Machine,
    NodeConfig,
    PluginError,
    StorageError,
    connect,
)
from dengine_sm._connect.target import resolve
from dengine_sm.config import HistorySection, LogSection, load_config
from dengine_sm.log.shared import SharedLog
from dengine_sm.node._internal import core_of
from dengine_sm.plugins._loader import discovery, importing
from dengine_sm.plugins._locations.log_urls import with_url


def delete_log(tmp_path):
    for path in tmp_path.glob("log.db*"):
        path.unlink()


def core(connection):
    return core_of(worker_state(connection).node)


@pytest.mark.slow
def test_hosts_and_workers_share_a_url_and_need_no_disk(service_on, tmp_path, caplog):
    caplog.set_level(logging.DEBUG, "dengine_sm")
    workers = [service_on("a"), service_on("a"), service_on("b"), service_on("b")]
    assert [one.execute(Counter.add) for one in workers] == [1, 2, 3, 4]
    assert len(list(tmp_path.glob("[ab]/*/cache-*"))) == 2
    assert {one.stat().st_mode & 0o777 for one in tmp_path.glob("[ab]/*")} == {0o700}
    for one in workers:
        one.close()
    assert not any("hunter2" in str(path) for path in tmp_path.rglob("*"))
    shutil.rmtree(tmp_path / "a")
    workers[0].serve()
    assert workers[0].execute(Counter.add) == 5
    assert (tmp_path / "a" / f"dengine-sm-{os.geteuid()}").stat().st_mode & 0o777 == 0o700
    assert caplog.text.count("is a new, empty log") == 1
    assert "hunter2" not in caplog.text


@pytest.mark.slow
def test_a_cache_may_vanish_while_it_is_in_use(on, service_on, tmp_path):
    workers = [service_on("a", history=HistorySection("30d")), service_on("a")]
    for count in (1, 3, 5):
        assert [one.execute(Counter.add) for one in workers] == [count, count + 1]
        shutil.rmtree(tmp_path / "a", ignore_errors=True)
        assert [one.query(Counter.read) for one in workers] == [count + 1] * 2
        until(lambda: list(tmp_path.glob("a/*/cache-*/.connect/peers")))
    with on("b").serve() as other:
        assert core(other).log.retention.max_age_s == 30 * 86_400


@pytest.mark.slow
def test_a_primary_worker_whose_cache_was_deleted_leaves_that_of_the_next_alone(service_on, url):
    (first := service_on("a")).execute(Counter.add)
    directory = core(first).directory
    delete_at_once(directory.path)
    assert service_on("a").execute(Counter.add) == 2
    with pytest.raises(StorageError, match="was deleted while the node ran"):
        directory.note_reached(LogId(1, 1))
    assert not directory.state.exists()
    assert first.execute(Counter.add) == 3


@pytest.mark.slow
@pytest.mark.parametrize("step", ["open", "fetch_snapshot", "name_format"])
def test_a_cache_that_vanishes_during_a_start_fails_no_call(
    service_on, tmp_path, monkeypatch, step
):
    method = getattr(SharedLog, step)

    async def delete_after(*arguments, **options):
        monkeypatch.setattr(SharedLog, step, method)
        result = await method(*arguments, **options)
        shutil.rmtree(tmp_path / "a")
        return result

    monkeypatch.setattr(SharedLog, step, delete_after)

    assert service_on("a").execute(Counter.add) == 1


@pytest.mark.slow
def test_a_cache_that_keeps_failing_is_reported(service_on, monkeypatch):
    async def fail(*_, **__):
        raise OSError("the disk is broken")

    monkeypatch.setattr(SharedLog, "open", fail)

    with pytest.raises(OSError, match="the disk is broken"):
        service_on("a").execute(Counter.add)


@pytest.mark.slow
def test_another_application_on_the_same_host_learns_the_remedy(on, url):
    class Other(Machine):
        count: int = 0

    on("a").serve()

    with pytest.raises(ConfigError, match="a log of its own"), connect(Other, url).serve():
        pass


@pytest.mark.slow
def test_creating_a_log_can_be_forbidden(on, service_on, url, tmp_path):
    with pytest.raises(CommitLogError, match="does not exist, and creating a log is forbid"):
        on("a", create=False).serve()
    with pytest.raises(DEngineError, match=r"serve\(\)"):
        on("a").open()
    assert not (tmp_path / "log.db").exists()
    service_on("b").execute(Counter.add)
    assert service_on("c", create=False).query(Counter.read) == 1
    assert on("d").execute(Counter.add) == 2
    with (
        pytest.raises(DataLossError, match="holds no data"),
        connect(Counter, tmp_path / "empty", create=False).serve(),
    ):
        pass


def test_a_log_that_vanishes_during_a_start_is_not_created_again(on, tmp_path, monkeypatch):
    with on("a").serve() as first:
        first.execute(Counter.add)
    find = SharedLog.find_identity

    async def find_and_delete(log, expected=""):
        found = await find(log, expected)
        delete_log(tmp_path)
        return found

    monkeypatch.setattr(SharedLog, "find_identity", find_and_delete)
    with pytest.raises(CommitLogError, match="is missing"):
        on("b", create=False).serve()
    assert not (tmp_path / "log.db").exists()


@pytest.mark.slow
def test_a_new_process_accepts_a_new_log_and_keeps_the_old_cache(on, service_on, tmp_path, caplog):
    with on("a").serve() as first:
        first.execute(Counter.add)
    delete_log(tmp_path)
    service_on("b")
    assert service_on("a").query(Counter.read) == 0
    [kept] = tmp_path.glob("a/*/cache-*-old-*")
    assert (kept / "STATE").exists() and str(kept) in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_running_process_begins_no_other_log_without_its_cache(
    on, service_on, tmp_path, is_replaced
):
    (running := service_on("a")).execute(Counter.add)
    delete_log(tmp_path)
    if is_replaced:
        on("b").serve()
    delete_at_once(tmp_path / "a")
    until_stepped(running, lambda: worker_state(running).own.failure)
    with pytest.raises(DataLossError, match="deleted or replaced"):
        running.execute(Counter.add)
    assert (tmp_path / "log.db").exists() == is_replaced


def copy_log(source, target):
    with closing(sqlite3.connect(source)) as old, closing(sqlite3.connect(target)) as new:
        old.backup(new)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["replaced", "restored", "restored and written"])
def test_a_read_only_connection_follows_no_log_that_has_lost_what_it_saw(on, tmp_path, how):
    log, reader = tmp_path / "log.db", on("report", readonly=True)
    with on("a").serve() as service:
        service.execute(Counter.add)
        copy_log(log, tmp_path / "older.db")
        assert service.execute(Counter.add) == reader.query(Counter.read) == 2
    copy_log(log, tmp_path / "whole.db")
    follower = reader._local()._follower
    follower._thread.call_soon(follower._following.cancel)  # as a dropped database ends it
    until(follower._following.done)
    if how == "replaced":
        delete_log(tmp_path)
    else:
        copy_log(tmp_path / "older.db", log)
    if how != "restored":
        with on("b").serve() as service:
            for _ in range(10):
                service.execute(Counter.add)
    for _ in range(2):
        with pytest.raises(DataLossError, match="start the process again"):
            reader.query(Counter.read)
    if how == "restored":
        with pytest.raises(DataLossError, match=f"data directory, {tmp_path}/a/.*/cache-"):
            on("a").serve()
    copy_log(tmp_path / "whole.db", log)
    assert reader.query(Counter.read) == 2


@pytest.mark.slow
@pytest.mark.usefixtures("prompt_departures")
def test_the_log_remembers_the_retention_for_hosts_without_one(on):
    with on("a", history=HistorySection("30d")).serve() as service:
        service.execute(Counter.add)
        until(lambda: core(service).log.retention.set_ns)
    for host in "bcde":  # each begins at the snapshot of the one before
        with on(host).serve() as worker:
            worker.execute(Counter.add)
            worker._opener.dispatcher().run(core(worker).snapshotter.take(), None)
    with on("f").serve() as last:
        assert len(core(last).log._follower.published) >= 4
    with on("g", history=HistorySection("1h")).serve() as shorter:
        until(lambda: core(shorter).log.retention.max_age_s == 3600)


@pytest.mark.slow
def test_a_retention_that_a_full_store_has_refused_is_stored_by_the_next_primary_worker(on, url):
    with on("a", history=HistorySection("30d")).serve() as service:
        until(lambda: core(service).log.retention.set_ns)
    resolve(url).store_history(HistorySection("1h"))  # as a waiting worker does

    with on("a", history=HistorySection("1h")).serve() as successor:
        until(lambda: core(successor).log.retention.max_age_s == 3600)


@pytest.mark.slow
def test_a_client_gives_up_no_history_in_a_full_store(on):
    with on("b").serve(), on("a", history=HistorySection("1h")) as script:
        script.execute(Counter.add)
        assert worker_state(script).new_retention() is None

        script.serve()
        assert worker_state(script).new_retention() == HistorySection("1h")


def test_unused_caches_are_deleted_and_nothing_else(on, url):
    root, long_ago = resolve(url).path.parent, time.time() - 8 * 86_400
    names = "cache-" + "0" * 20, "cache-" + "1" * 20, "mine"
    for name in names:
        (root / name).mkdir()
    for name in names[::2]:
        os.utime(root / name, (long_ago, long_ago))
    on("a").serve()
    assert [(root / name).exists() for name in names] == [False, True, True]


@pytest.mark.slow
def test_every_option_selects_another_cache(url, tmp_path):
    urls = url, url.replace("hunter2", "other"), url + "2"
    assert len({resolve(one).path for one in urls}) == 3
    for same in (f'"{url}"', url + "\r\n", "\ufeff" + url, url.replace("lite", "LITE+x", 1)):
        assert resolve(same).path == resolve(url).path
    config = load_config(environ={"DENGINE_SM__LOG__URL": url})
    assert resolve(config).path == resolve(url).path
    assert with_url(with_url(config)) == with_url(config)
    assert "hunter2" not in repr(with_url(config))


def test_a_scheme_need_not_be_the_name_of_its_plugin(url):
    config = NodeConfig(log=LogSection(url=url.replace("lite", "in-a-file", 1)))

    assert with_url(config).log.engine == "lite"


def test_a_cache_root_that_is_a_link_is_refused(url, tmp_path):
    (tmp_path / "a").mkdir()
    (tmp_path / "a" / f"dengine-sm-{os.geteuid()}").symlink_to(tmp_path)
    with pytest.raises(ConfigError, match=r"is a link.*DENGINE_SM_CACHE_DIR"):
        resolve(url)


@pytest.mark.parametrize(
    ("where", "cause"),
    [
        ("lite://me:hunter2@here/x?what=1", "cannot read lite://me:<hidden>@here"),
        ("lite://me:hunter2/x@here/x", "is wrong"),
        ("lite://here/x?password=hunter2", "cannot read"),
        ("mysql://me:hunter2@here/x", r"no installed log takes mysql:// \(installed: .*lite://"),
        (Path("lite://me:hunter2@here/x"), "expected a URL as a str"),
        (b"lite://me:hunter2@here/x", "expected a path, a URL"),
        (["lite://me:hunter2@here/x"], "expected HOST:PORT"),
        (NodeConfig(log=LogSection(url="me:hunter2@here")), "log.url: expected a URL"),
        (NodeConfig(log=LogSection("nats", url="lite://me:hunter2@here/x")), "log.engine is"),
        (NodeConfig(log=LogSection(options={"path": "y"}, url="lite://here/x")), "another value"),
    ],
)
def test_a_wrong_url_is_refused_without_its_password(url, where, cause):
    with pytest.raises((ConfigError, PluginError, TypeError), match=cause) as refusal:
        connect(Counter, where)
    assert "hunter2" not in "".join(traceback.format_exception(refusal.value))


def test_a_missing_plugin_is_named_with_its_install_command(monkeypatch):
    points = discovery.installed_entry_points("dengine_sm").select(name="file")
    monkeypatch.setattr(discovery, "installed_entry_points", lambda _: points)
    monkeypatch.setattr(importing, "find_spec", lambda module: None)
    with pytest.raises(PluginError, match=r"pip install .*plugins/dengine-sm-postgres"):
        connect(Counter, "postgresql+psycopg://here/shop")
