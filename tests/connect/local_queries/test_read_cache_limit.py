"""What a worker does as the state approaches and passes the limit of its read cache."""

from __future__ import annotations

import logging
import os
import secrets
import threading

import pytest
from support.cli import cli
from support.etcd import run_etcd

from dengine_sm import Machine, command, connect, query
from dengine_sm._adapters import loaded_code
from dengine_sm._connect.application import local_reads, read_cache
from dengine_sm.node._process_notes import read_cache_warnings

pytestmark = pytest.mark.slow


class Pages(Machine):
    texts: dict[int, str]

    @command
    def put(self, number: int, size: int) -> None:
        self.texts[number] = "x" * size

    @command
    def echo(self, size: int) -> str:
        return "x" * size

    @query
    def sizes(self) -> list[int]:
        return [*map(len, self.texts.values())]

    @query
    def thread(self) -> int:
        return threading.get_ident()


@pytest.fixture(scope="module")
def etcd(tmp_path_factory):
    pytest.importorskip("dengine_sm_etcd")
    with run_etcd(tmp_path_factory.mktemp("etcd")) as server:
        yield server


@pytest.fixture(autouse=True)
def short_record_of_the_service(monkeypatch):
    """The state has a digest of each loaded module, and so of each collected test."""
    monkeypatch.setattr(loaded_code, "digests_of", lambda *_: {loaded_code.CLASS: "Pages"})


@pytest.fixture(params=["directory", "url"])
def where(request, tmp_path, monkeypatch):
    monkeypatch.setattr(local_reads, "READ_CACHE_BYTES", 100_000)
    if request.param == "directory":
        return tmp_path
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path))
    return f"etcd://{request.getfixturevalue('etcd')}/{secrets.token_hex(4)}"


def is_local(connection):
    return connection.query(Pages.thread) == threading.get_ident()


def shown(connection):
    return connection.status()["machine"].get("replica_warnings", [])


def logged(caplog):
    warnings = [one.getMessage() for one in caplog.records if one.levelno == logging.WARNING]
    return [one for one in warnings if "replica" in one]


def test_the_log_and_the_status_warn_before_and_after_the_limit(where, caplog):
    with connect(Pages, where).serve() as primary, connect(Pages, where).serve() as worker:
        primary.execute(Pages.put, 1, 50_000)
        assert is_local(worker) and (logged(caplog), shown(primary)) == ([], [])

        primary.execute(Pages.put, 2, 30_000)
        assert is_local(worker) and is_local(worker)
        for (text,) in logged(caplog), shown(primary):
            assert "fills over 75%" in text and 'backend="sqlite"' in text

        primary.execute(Pages.put, 3, 30_000)
        assert not is_local(worker) and not is_local(worker)
        for (text,) in logged(caplog)[1:], shown(primary):
            assert "has outgrown" in text and 'backend="sqlite"' in text
        assert shown(worker)[0].startswith(f"process {os.getpid()}: ")

        worker.close()
        assert shown(primary) == []


def test_the_warning_ends_when_the_state_shrinks_or_the_worker_takes_over(where):
    with connect(Pages, where).serve() as primary, connect(Pages, where).serve() as worker:
        primary.execute(Pages.put, 1, 80_000)
        assert is_local(worker) and shown(primary)
        primary.execute(Pages.put, 1, 1)
        assert is_local(worker) and not shown(primary)

        primary.execute(Pages.put, 1, 200_000)
        assert not is_local(worker) and shown(primary)
        primary.close()
        worker.execute(Pages.put, 2, 1)
        assert is_local(worker) and not shown(worker)


def test_the_keyword_of_the_warning_makes_queries_local_again(where, caplog):
    with connect(Pages, where).serve() as primary, connect(Pages, where).serve() as worker:
        primary.once("first").execute(Pages.put, 1, 200_000)
        assert not is_local(worker)
        # One worker restarts while the other still runs, as in a rolling restart.
        worker.close()
        with connect(Pages, where, backend="sqlite").serve() as first:
            first.execute(Pages.put, 2, 1)
            primary.close()
            with connect(Pages, where, backend="sqlite").serve() as second:
                second.execute(Pages.put, 3, 1)

                assert is_local(first) and is_local(second)
                assert "sqlite" in first.status()["backend"]
                assert (len(logged(caplog)), shown(first)) == (1, [])


@pytest.mark.parametrize("source", ["following", "log", "snapshot"])
def test_idempotency_keys_take_no_room_in_a_read_cache(where, source, caplog):
    with connect(Pages, where).serve() as primary, connect(Pages, where).serve() as worker:
        if source == "following":
            assert is_local(worker)
        for number in range(10):
            primary.once(f"key {number}").execute(Pages.echo, 30_000)
            primary.once(f"put {number}").execute(Pages.put, number, number)
        if source == "snapshot":
            dispatcher = primary._dispatcher()
            dispatcher.run(dispatcher.worker.node.take_snapshot())

        assert is_local(worker) and worker.query(Pages.sizes) == [*range(10)]
        assert worker._local().run(lambda state: state.store.size_bytes) < 20_000
        assert logged(caplog) == []

        # The worker takes over with the node's state, which has all keys.
        primary.execute(Pages.put, 3, 7)
        primary.close()
        worker.once("put 3").execute(Pages.put, 3, 3)
        assert worker.query(Pages.sizes)[3] == 7


def test_the_warning_of_a_dead_process_is_removed(tmp_path):
    (tmp_path / ".connect").mkdir()
    (left := tmp_path / ".connect" / "replica-1-00").write_text("process 1: too large")

    assert (read_cache_warnings(tmp_path), left.exists()) == ([], False)


def test_a_snapshot_that_is_too_large_is_not_loaded(tmp_path, monkeypatch):
    written = []
    monkeypatch.setattr(read_cache._LimitedEngine, "write", lambda _, rows: written.extend(rows))
    monkeypatch.setattr(local_reads, "READ_CACHE_BYTES", 100_000)
    with connect(Pages, tmp_path).serve() as primary:
        primary.once("key").execute(Pages.put, 1, 200_000)
        cli("snapshot", "--target", tmp_path)

        with connect(Pages, tmp_path).serve() as worker:
            assert not is_local(worker)

    assert written == []


def test_a_read_cache_that_is_too_large_from_the_start_frees_its_rows(tmp_path, monkeypatch):
    engines, create = [], read_cache._LimitedEngine
    monkeypatch.setattr(
        read_cache, "_LimitedEngine", lambda *a: engines.append(create(*a)) or engines[-1]
    )
    monkeypatch.setattr(local_reads, "READ_CACHE_BYTES", 100_000)
    with connect(Pages, tmp_path).serve() as primary:
        primary.execute(Pages.put, 1, 200_000)

        with connect(Pages, tmp_path).serve() as worker:
            assert not is_local(worker)

    assert [one.size_bytes for one in engines] == [0]
