"""`serve()`, with several connections in one process."""

import asyncio
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from connect.election_clock import election, worker_state
from connect.served_machines import STEPS, Declared, DeclaredHundreds, Plain, Shop, User
from connect.served_machines import opened as opened
from support.polling import until, until_async
from support.urls import url  # noqa: F401 - a fixture

from dengine_sm import (
    ClientError,
    CommitLogError,
    ConfigError,
    DEngineError,
    Machine,
    NodeConfig,
    Rejected,
    Table,
    UniqueViolation,
    command,
    connect,
    connect_async,
    every,
    sandbox,
    table,
)
from dengine_sm._connect.calls.router import Router
from dengine_sm._connect.target import resolve
from dengine_sm.application import SchemaError
from dengine_sm.config import HistorySection, LogSection, NodeSection, ServerSection


class Unique(Machine, data_name="Shop"):
    count: int = 0
    users: Table[int, User] = table(unique=["email"])

    @command
    def sign_up(self) -> None:
        self.users.add(User("same@example.org"))


class Second(Shop, version=2):
    count: float = 0.0

    @staticmethod
    def convert_count(old: int) -> float:
        return float(old)

    @command
    def halve(self) -> float:
        self.count /= 2
        return self.count


class Ticking(Shop):
    @every(timedelta(days=1))
    @command
    def tick(self) -> None:
        self.count += 1


@pytest.fixture(params=["directory", "url"])
def where(request, tmp_path):
    return request.getfixturevalue("url") if request.param == "url" else tmp_path / "data"


def is_serving(connection):
    return worker_state(connection).directory.is_served


@pytest.mark.slow
def test_a_connection_serves_for_its_block_and_can_serve_again(opened, where):
    shop = opened(Shop, where)

    for expected in 1, 2:
        with shop.serve() as same:
            assert same is shop
            assert shop.execute(Shop.add) == expected
        assert shop.query(Shop.read) == expected
        assert not is_serving(shop)


@pytest.mark.slow
def test_the_block_of_a_connection_does_not_wait_for_the_service_that_it_starts(opened, where):
    with opened(Shop, where, timeout_s=600) as shop:
        shop.serve()
        assert shop.execute(Shop.add) == 1

    assert not is_serving(shop)


def test_only_the_outermost_call_or_a_close_ends_the_service(opened, tmp_path):
    shop = opened(Shop, tmp_path)
    shop.serve()
    node = worker_state(shop).node

    with shop.serve(), shop:
        pass
    with shop:
        pass

    assert worker_state(shop).node is node
    shop.close()
    assert not is_serving(shop)


@pytest.mark.slow
@pytest.mark.parametrize("machine", [Shop, Declared])
def test_the_errors_of_a_client_name_serve_and_it_creates_nothing(opened, where, machine):
    client = opened(machine, where, timeout_s=0.1)
    until(worker_state(client).has_looked.is_set)
    send, ask = (Shop.add, Shop.read) if machine is Shop else (b"add 1", b"total")

    for call in lambda: client.execute(send), lambda: client.query(ask), client.open, client.status:
        with pytest.raises((ClientError, CommitLogError), match=r"serve\(\)"):
            call()

    assert isinstance(where, str) or not where.exists()


@pytest.mark.slow
def test_a_client_on_a_shared_log_in_a_configured_directory_names_serve(opened, url, tmp_path):  # noqa: F811
    node, server = NodeSection(data_dir=tmp_path / "data"), ServerSection(enabled=False)
    shop = opened(Shop, NodeConfig(node, log=LogSection(url=url), server=server), timeout_s=0.5)
    with shop.serve():
        until(lambda: shop.query(Shop.read) == 0)

    for call in lambda: shop.execute(Shop.add), lambda: shop.query(Shop.read):
        with pytest.raises(ClientError, match=r"serve\(\)"):
            call()


@pytest.mark.slow
def test_a_client_on_a_url_leaves_the_jobs_to_the_service_and_shows_them(opened, url):  # noqa: F811
    ran = threading.Event()
    STEPS["note"] = ran.set
    shop = opened(Shop, url, timeout_s=1)
    with shop.serve():
        pass

    until(lambda: shop.open() is None)
    shop.execute(Shop.begin, "note")
    shop.execute(Shop.add_later, 0)

    with pytest.raises(ClientError, match=r"a timer is due.*serve\(\)"):
        shop.execute(Shop.add)
    machine = shop.status()["machine"]
    assert (machine["tasks"]["pending"], machine["timers"]["states"]["pending"]) == (1, 1)
    assert not ran.is_set()
    with shop.serve():
        until(ran.is_set)
        assert shop.query(Shop.read) == 1


@pytest.mark.slow
def test_the_settings_of_the_service_take_effect_only_while_it_serves(opened, tmp_path):
    data, backup = tmp_path / "data", tmp_path / "backup"
    backup.mkdir()
    opened(Shop, data).serve()
    shop = opened(Shop, data, backup=backup, history=HistorySection("1h"), run_tasks=False)

    assert shop.execute(Shop.add) == 1
    assert resolve(data).stored_history() == HistorySection()
    assert not [*backup.iterdir()]

    with shop.serve():
        assert resolve(data).stored_history() == HistorySection("1h")
        until(lambda: [*backup.iterdir()])


@pytest.mark.slow
def test_without_tasks_the_service_still_runs_timers(opened, where):
    with opened(Shop, where, run_tasks=False).serve() as shop:
        shop.execute(Shop.begin, "undefined")
        shop.execute(Shop.add_later, 0.01)

        until(lambda: shop.query(Shop.read))
        assert shop.status()["machine"]["tasks"]["states"]["pending"] == 1


@pytest.mark.slow
def test_a_unique_index_holds_for_older_code_when_serve_returns(opened, where):
    with opened(Shop, where).serve() as old:
        old.execute(Shop.sign_up)

        with opened(Unique, where).serve() as new:
            assert "pending" not in new.status()["machine"]
            with pytest.raises(UniqueViolation):
                old.execute(Shop.sign_up)


@pytest.mark.slow
def test_serve_deploys_although_older_code_has_started_since_the_connect(opened, tmp_path):
    new = opened(Unique, tmp_path)

    with opened(Shop, tmp_path).serve() as old, new.serve():
        old.execute(Shop.sign_up)
        with pytest.raises(UniqueViolation):
            old.execute(Shop.sign_up)


@pytest.mark.slow
def test_a_rollback_has_its_unique_index_although_the_newer_code_keeps_the_node(opened, where):
    class Newer(Machine, data_name="Shop"):
        count: int = 0
        users: Table[int, User]
        note: str = ""
        sign_up = command(Plain.sign_up.function)

    with opened(Unique, where).serve():
        pass
    with opened(Newer, where).serve() as newer, opened(Unique, where).serve():
        newer.execute(Newer.sign_up)
        with pytest.raises(UniqueViolation):
            newer.execute(Newer.sign_up)


@pytest.mark.slow
def test_clients_of_one_computer_run_their_own_code(opened, url):  # noqa: F811
    class Edited(Declared):
        def query(self, query):  # another `apply` would stop this client at the first checksum
            return b"edited"

    with opened(Declared, url).serve() as service:
        service.execute(b"add 5")
        cron, notebook = opened(Declared, url), connect(Edited, url)
        with notebook:
            answers = [one.query(b"total") for one in (cron, notebook, cron)]

    assert answers == [b"5", b"edited", b"5"]


@pytest.mark.slow
def test_a_client_without_the_overrides_of_the_service_is_rejected(opened, url):  # noqa: F811
    class Production(Shop):
        @command
        def add(self) -> int:
            return 200

    with opened(Production, url).serve(), pytest.raises(Rejected, match="not the deployed code"):
        opened(Shop, url).execute(Shop.add)


@pytest.mark.slow
def test_a_serve_that_ends_during_its_check_deploys_nothing(opened, tmp_path):
    is_checking, may_go_on = threading.Event(), threading.Event()

    class Slow(Shop, version=2):
        count: float = 0.0

        @staticmethod
        def convert_count(old: int) -> float:
            is_checking.set()
            may_go_on.wait()
            return float(old)

    with opened(Shop, tmp_path).serve() as old:
        old.execute(Shop.add)
    new = opened(Slow, tmp_path)
    with ThreadPoolExecutor() as threads:
        serving = threads.submit(new.serve)
        until(is_checking.is_set)
        loop = election(new)
        threads.submit(new.close)
        until(lambda: loop._is_closing)
        may_go_on.set()

    assert isinstance(serving.exception(), ClientError)
    with old.serve():
        assert old.execute(Shop.add) == 2


@pytest.mark.slow
def test_a_failed_deploy_raises_and_leaves_a_client_beside_the_old_service(opened, where):
    with opened(Shop, where).serve() as old:
        old.execute(Shop.sign_up)
        old.execute(Shop.sign_up)
        new = opened(Unique, where)

        with pytest.raises(SchemaError, match="email"):
            new.serve()

        assert new._opener.awaits_serve
        assert old.execute(Shop.add) == 1


@pytest.mark.slow
def test_a_new_version_and_a_schedule_take_effect_without_a_command(opened, where):
    with opened(Ticking, where).serve() as shop:
        assert shop.status()["machine"]["timers"]["states"]["pending"] == 1

    with opened(Second, where).serve() as shop:
        machine = shop.status()["machine"]
        assert machine["version"] == 2
        assert "timers" not in machine


@pytest.mark.slow
def test_on_a_url_a_new_version_takes_effect_when_the_old_node_has_stopped(opened, url):  # noqa: F811
    old = opened(Shop, url)
    with old.serve():
        old.execute(Shop.add)
        (new := opened(Second, url)).serve()
        assert new.status()["machine"]["version"] == 1

    until(lambda: new.status()["machine"]["version"] == 2)
    assert opened(Second, url).execute(Second.halve) == 0.5


@pytest.mark.slow
def test_a_client_of_a_later_custom_machine_upgrades_nothing(opened, where):
    with opened(Declared, where).serve() as service:
        assert service.execute(b"add 1") == b"1"
        client = opened(DeclaredHundreds, where)

        with pytest.raises(ConfigError, match=r"serve\(\)"):
            client.execute(b"add 1")
        assert service.execute(b"add 1") == b"2"

    with client.serve():
        assert client.execute(b"add 1") == b"102"


@pytest.mark.slow
@pytest.mark.parametrize("ends_by", ["the block", "a deploy"])
def test_a_task_that_runs_at_the_end_can_send_its_command_and_runs_once(opened, where, ends_by):
    shop, runs, is_ending = opened(Shop, where), [], threading.Event()

    def step():
        runs.append(None)
        is_ending.wait()
        shop.execute(Shop.add)

    STEPS["last"] = step
    with ThreadPoolExecutor() as threads, shop.serve():
        runner = worker_state(shop).node._core.runner
        shop.execute(Shop.begin, "last")
        until(lambda: runs)
        threads.submit(lambda: until(lambda: runner._is_finishing) and is_ending.set())
        if ends_by == "a deploy":
            opened(Ticking, where).serve()
    assert not shop._opener.stays_open()  # the task has not had to open it again

    with opened(Shop, where).serve() as later:
        until(lambda: "tasks" not in later.status()["machine"])
        assert (len(runs), later.query(Shop.read)) == (1, 1)


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_fork_does_not_inherit_serve(opened, tmp_path):
    shop = opened(Shop, tmp_path)
    with shop.serve() as shop:
        if not (pid := os.fork()):
            try:
                os._exit(0 if shop.execute(Shop.add) and worker_state(shop).own.is_client else 1)
            finally:
                os._exit(2)

        assert os.waitpid(pid, 0)[1] == 0
        assert shop.execute(Shop.add) == 2


def test_a_sandbox_serves_and_serve_does_not_outlast_it(opened, tmp_path):
    shop = opened(Shop, tmp_path / "data")

    with sandbox(shop) as clock:
        shop.execute(Shop.add_later, 60)
        with shop.serve():
            clock.advance(timedelta(seconds=60))
        shop.serve()
        assert shop.query(Shop.read) == 1

    assert shop._opener.awaits_serve
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize(
    ("where", "options", "cause"),
    [
        ("./data", {"readonly": True}, "with readonly=True"),
        ("127.0.0.1:9", {}, "to servers"),
    ],
)
def test_a_connection_without_a_node_refuses_to_serve(where, options, cause):
    with pytest.raises(ConfigError, match=f"serve: expected .* observed one {cause}"):
        connect(Shop, where, **options).serve()


@pytest.mark.slow
@pytest.mark.parametrize("machine", [Shop, Declared])
async def test_an_async_connection_serves_in_a_block_or_until_it_closes(opened, where, machine):
    shop = opened(machine, where, connect_async)
    call = Shop.add if machine is Shop else b"add 1"

    async with shop, shop.serve():
        assert int(await shop.execute(call)) == 1
    assert not is_serving(shop)

    await asyncio.create_task(shop.serve())
    assert int(await shop.execute(call)) == 2
    await shop.close()
    assert not is_serving(shop)


def test_an_async_connection_serves_from_outside_an_event_loop(opened, tmp_path):
    shop = opened(Shop, tmp_path, connect_async)

    shop.serve()

    assert worker_state(shop).node is not None
    assert asyncio.run(shop.execute(Shop.add)) == 1


@pytest.mark.parametrize("has_begun", [False, True])
async def test_a_cancelled_serve_leaves_a_client(opened, tmp_path, monkeypatch, has_begun):
    monkeypatch.setattr(Router, "wait_ready", lambda _: asyncio.Event().wait())
    shop = opened(Shop, tmp_path, connect_async)
    starting = asyncio.create_task(shop.serve())
    if has_begun:
        await asyncio.sleep(0)

    starting.cancel()

    await until_async(lambda: starting.cancelled() and shop._opener.awaits_serve)


async def test_a_failed_async_serve_leaves_a_client(opened, tmp_path):
    empty = opened(Shop, tmp_path / "empty", connect_async, create=False)
    with pytest.raises(DEngineError, match="create=False"):
        await empty.serve()
    assert empty._opener.awaits_serve
