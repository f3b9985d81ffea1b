"""Queries in the caller's process, and the short way for commands."""

from __future__ import annotations

import asyncio
import contextvars
import gc
import os
import shutil
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, closing, contextmanager, suppress

import psutil
import pytest
from support.applications import node_of, python
from support.polling import until
from support.site import site, version_2
from support.variants import usually

from dengine_sm import ClientError, CommandFailed, ConfigError, NodeConfig, connect, connect_async
from dengine_sm.application import SchemaError
from dengine_sm.client import Client
from dengine_sm.config import NodeSection, ServerSection, StateMachineSection
from dengine_sm.server import NodeServer

pytestmark = pytest.mark.free_threaded

SITE = site(more="import threading")
NAMES = vars(sys.modules[SITE.__module__])
PRIMARY = """
import dengine_sm, sys, time
from support.site import site
with dengine_sm.connect(site(more="import threading"), sys.argv[1]).serve():
    print()
    time.sleep(60)
"""
THREAD = "threading.get_ident()"


def config_of(directory, backend="file", **options):
    return NodeConfig(
        node=NodeSection(data_dir=directory),
        state_machine=StateMachineSection(storage=backend, options=options),
        server=ServerSection(enabled=False),
    )


def do(connection, code):
    connection.execute(connection._machine.do, code)


def show(connection, code):
    return connection.query(connection._machine.show, code)


def is_local(connection):
    return show(connection, THREAD) == str(threading.get_ident())


@pytest.mark.slow
@pytest.mark.every_python
@pytest.mark.parametrize("backend", ["file", "sqlite", "lmdb", "rocksdb"])
def test_a_query_runs_in_its_callers_thread_where_the_state_can_be_read(tmp_path, backend):
    config = config_of(tmp_path, backend)
    with (
        connect(SITE, config).serve() as primary,
        connect(SITE, tmp_path).serve() as other,
        connect(SITE, tmp_path, local_queries=True).serve() as forced,
        connect(SITE, tmp_path, local_queries=False).serve() as asking,
    ):
        everyone = primary, other, forced, asking
        for number, writer in enumerate(everyone * 2, 1):
            do(writer, f"self.users[{number}] = User('ann')")
            assert {show(one, "len(self.users), 0 in self.users") for one in everyone} == {
                f"({number}, False)"
            }

        assert [*map(is_local, everyone)] == [True, backend != "rocksdb", True, False]


def test_a_query_has_its_callers_context_and_raises_what_a_server_would(tmp_path):
    NAMES["user"] = user = contextvars.ContextVar("user")
    user.set("ann")

    with connect(SITE, tmp_path).serve(), connect(SITE, tmp_path).serve() as other:
        assert (
            show(
                other,
                f"user.get(), {time.time()} - self.now.timestamp() < 1",
            )
            == "('ann', True)"
        )
        with pytest.raises(CommandFailed, match="KeyError") as raised:
            show(other, "self.users[1]")

    assert type(raised.value) is CommandFailed


def test_a_large_state_is_left_to_the_primary_worker(tmp_path, monkeypatch):
    monkeypatch.setattr("dengine_sm._connect.application.local_reads.READ_CACHE_BYTES", 100_000)
    with connect(SITE, tmp_path).serve() as primary, connect(SITE, tmp_path).serve() as other:
        totals = other.watch(SITE.show, "len(self.queue)")
        assert is_local(other) and next(totals) == "0"

        do(primary, "self.queue.append(User('a' * 100_000))")

        assert next(totals) == "1" and not is_local(other) and is_local(primary)
        totals.close()


def test_local_queries_that_cannot_be_had_are_refused(tmp_path):
    for where, options in [
        ("127.0.0.1:1", {"local_queries": True}),
        (tmp_path, {"local_queries": "no"}),
        (tmp_path, {"local_queries": False, "readonly": True}),
    ]:
        with pytest.raises(ConfigError, match="local_queries: expected"):
            connect(SITE, where, **options)


@pytest.mark.parametrize("backend", ["file", "lmdb"])
def test_a_slow_command_or_query_delays_no_query(tmp_path, backend):
    NAMES["begun"], NAMES["released"] = begun, released = threading.Semaphore(0), threading.Event()
    slow = "begun.release(), released.wait()"

    with (
        connect(SITE, config_of(tmp_path, backend)).serve() as primary,
        ThreadPoolExecutor() as pool,
    ):
        try:
            for call in (do, show):
                pool.submit(call, primary, slow)
                begun.acquire()
            with closing(connect(SITE, tmp_path)) as new:
                assert show(new, "len(self.users)") == show(primary, "len(self.users)") == "0"
        finally:
            released.set()


async def test_a_slow_query_leaves_the_event_loop_and_other_queries_alone(tmp_path):
    NAMES["released"] = threading.Event()
    async with connect_async(SITE, tmp_path).serve() as connection:
        slow = [asyncio.create_task(show(connection, "released.wait()")) for _ in range(6)]
        await asyncio.sleep(0)

        assert await show(connection, "released.set()") == "None"
        assert await asyncio.gather(*slow) == ["True"] * 6


@pytest.mark.slow
@pytest.mark.every_python
def test_a_process_that_only_queries_leaves_the_node_where_it_is(tmp_path, caplog):
    mine = "@query\n    def mine(self) -> int:\n        return 7"
    edited = site(("exec(code", "self.queue.append(User('')); exec(code"), Site=mine)

    with connect(SITE, tmp_path).serve() as service, connect(edited, tmp_path) as script:
        assert script.query(edited.mine) == 7
        do(service, "assert not self.queue")
        with connect(edited, tmp_path, local_queries=False) as asking:
            assert show(asking, "1") == show(asking, "1") == "1"
            do(service, "assert not self.queue")

            asking.serve()
            assert asking.query(edited.mine) == 7
            do(service, "assert self.queue")

    assert caplog.text.count("the host runs this process's queries, and has other code") == 1


def test_newer_code_that_does_not_fit_learns_so_at_its_start(tmp_path):
    with connect(SITE, tmp_path).serve() as service:
        do(service, "for key in 1, 2: self.users[key] = User('ann')")

        with pytest.raises(SchemaError, match="an index cannot be built"):
            connect(site(("table()", "table(unique=['name'])")), tmp_path).serve()


@pytest.mark.slow
@pytest.mark.parametrize("backend", usually(["file", "sqlite"], "sqlite"))
def test_a_new_version_converts_only_the_rows_that_change_until_it_deploys(tmp_path, backend):
    new = site(more="converted = []" + version_2("converted.append(1) or User(old.name.upper())"))
    converted = sys.modules[new.__module__].converted

    with connect(SITE, config_of(tmp_path, backend)).serve() as old:
        do(old, "for key in range(100): self.users[key] = User('ann')")
        with connect(new, tmp_path) as reader:
            for name in "abc":
                do(old, f"self.users[1] = User({name!r})")
                assert show(reader, "self.users[1].name") == repr(name.upper())
            assert len(converted) < 120

            reader.serve()
            # The primary worker answers for older code.
            assert show(old, "self.users[1].name") == "'C'"


@pytest.mark.slow
@pytest.mark.every_python
async def test_closing_finishes_the_queries_under_way(tmp_path):
    async with connect_async(SITE, tmp_path).serve() as connection:
        slow = "threading.Event().wait(0.02)"
        queries = [asyncio.create_task(show(connection, slow)) for _ in range(20)]
        await asyncio.sleep(0)

    assert await asyncio.gather(*queries) == ["False"] * 20


@pytest.mark.slow
@pytest.mark.every_python
def test_a_signal_handler_may_close_the_primary_worker_during_a_query(tmp_path):
    with connect(SITE, config_of(tmp_path, "sqlite")).serve() as primary:
        NAMES["handler"] = primary.close

        assert show(primary, "handler(), len(self.users)") == "(None, 0)"
        with primary.serve():
            do(primary, "pass")


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
@pytest.mark.parametrize("is_busy", [False, True])
def test_a_child_shares_no_storage_that_was_open_at_the_fork(tmp_path, is_busy):
    NAMES["begun"], NAMES["released"] = begun, released = threading.Event(), threading.Event()
    with connect(SITE, config_of(tmp_path, "sqlite")).serve() as first:
        do(first, "pass")

    with python("-c", PRIMARY, str(tmp_path)) as process, ThreadPoolExecutor() as pool:
        process.stdout.readline()
        with connect(SITE, tmp_path) as parent:
            slow = pool.submit(show, parent, f"begun.set(), released.wait({5 * is_busy})")
            (begun.wait if is_busy else slow.result)()
            if not (child := os.fork()):
                try:
                    os._exit(is_local(parent))
                finally:
                    os._exit(2)  # After an error, the child must not run the remaining tests.
            released.set()

            assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == (not is_busy)


# Watches

RUNS = "runs.append(1) or (self.users.get(1), self.named.get('a'), self.owner)"


@pytest.mark.slow
@pytest.mark.every_python
@pytest.mark.parametrize("door", ["connect", "node", "client"])
async def test_a_watch_runs_again_only_when_what_it_has_read_changes(tmp_path, door):
    NAMES["runs"] = runs = []

    async def check(execute, results):
        await execute(SITE.do, "self.users[0] = User(''); self.named[''] = User('')")
        async with aclosing(results):
            await anext(results)
            for count, target in enumerate(["users[1]", "named['a']", "owner"], 2):
                waiting = asyncio.ensure_future(anext(results))
                for other in range(3):
                    key = 10 * count + other
                    code = f"self.users[{key}] = User(''); self.named['{key}'] = User('')"
                    await execute(SITE.do, code)
                    await asyncio.sleep(0.01)
                await execute(SITE.do, f"self.{target} = User('ann')")

                assert (await waiting).count("ann") == count - 1 == len(runs) - 1

    if door == "connect":
        async with connect_async(SITE, tmp_path).serve() as connection:
            await check(connection.execute, connection.watch(SITE.show, RUNS))
        return
    async with (
        node_of(SITE, tmp_path) as node,
        NodeServer(node) as server,
        Client(server.address) as client,
    ):
        watch = node.watch if door == "node" else client.watch_query
        await check(node.execute, watch(SITE.show, RUNS))


@pytest.mark.parametrize("code", ["len(self.users)", "[*self.users.range(5).keys()]", "self.now"])
def test_a_watch_notices_new_rows_and_the_time(tmp_path, code):
    with (
        connect(SITE, tmp_path).serve() as primary,
        closing(primary.watch(SITE.show, code)) as results,
    ):
        first = next(results)
        time.sleep(0.002)
        do(primary, "self.users[7] = User('')")

        assert next(results) != first


# Signals


class SignalError(TimeoutError):
    pass


@contextmanager
def timeouts():
    """Yield what calls a function, and interrupts it after some microseconds."""

    def interrupt(*_):
        if is_armed:
            raised.append(SignalError())
            raise raised[-1]

    def attempt(call, delay_us):
        nonlocal is_armed
        before = len(raised)
        try:
            is_armed = True
            signal.setitimer(signal.ITIMER_REAL, delay_us / 1e6)
            call()
            is_armed = False
        except SignalError as exc:
            is_armed = False
            assert exc is raised[-1] and type(exc) is SignalError
            return True
        assert len(raised) == before or raised[-1] in ignored, "it was swallowed"
        return False

    # Python itself ignores an exception in a finalizer, and so does cbor2 in one of its checks.
    raised, ignored, is_armed = [], [], False
    hook, sys.unraisablehook = sys.unraisablehook, lambda one: ignored.append(one.exc_value)
    earlier = signal.signal(signal.SIGALRM, interrupt), signal.setitimer(signal.ITIMER_REAL, 0)
    try:
        yield attempt
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, earlier[0])
        signal.setitimer(signal.ITIMER_REAL, *earlier[1])
        raised.clear()
        gc.collect()
        sys.unraisablehook = hook


@pytest.mark.slow
@pytest.mark.parametrize("backend", usually(["file", "sqlite", "lmdb"], "file", "sqlite"))
def test_the_exception_of_a_signal_handler_reaches_the_caller_and_harms_nothing(
    tmp_path, backend, caplog
):
    total = "sum(self.users[key].age for key in range(5)), self.users.get(9)"
    with (
        connect(SITE, config_of(tmp_path, backend)).serve() as primary,
        connect(SITE, tmp_path).serve() as other,
    ):
        do(primary, "for key in range(5): self.users[key] = User('')")
        readers = primary, other, connect(SITE, tmp_path, readonly=True)
        interrupted = 0
        with timeouts() as attempt:
            for step in range(1, 90):
                do(primary, "self.users[0].age += 1")
                for reader in readers:
                    interrupted += attempt(lambda r=reader: show(r, total), 5 * step)
                    assert show(reader, total) == f"({step}, None)"

        assert interrupted > 10 and all(map(is_local, readers))
    assert caplog.text == ""


# Commands


def test_an_interrupted_command_leaves_its_answer_to_nobody(tmp_path):
    with (
        connect(SITE, tmp_path).serve(),
        connect(SITE, tmp_path).serve() as other,
        timeouts() as attempt,
    ):
        for _ in range(2):
            do(other, "pass")

        assert attempt(lambda: do(other, "import time; time.sleep(0.1); 1 / 0"), 20_000)
        do(other, "pass")


@pytest.mark.slow
@pytest.mark.every_python
def test_a_command_outlasts_the_loss_of_its_session(tmp_path):
    config = config_of(tmp_path, max_sessions=1)
    with (
        connect(SITE, config).serve() as primary,
        connect(SITE, config).serve() as one,
        connect(SITE, config).serve() as two,
    ):
        for caller in (one, one, two, two) * 2:
            do(caller, "self.queue.append(User(''))")

        assert show(primary, "len(self.queue)") == "8"


@pytest.mark.slow
@pytest.mark.every_python
async def test_a_restored_directory_gives_no_session_to_two_callers(tmp_path):
    data, copy, sessions = tmp_path / "data", tmp_path / "copy", set()
    with connect(SITE, data).serve() as primary:
        do(primary, "pass")
    shutil.copytree(data, copy)

    for directory in (data, copy):
        with connect(SITE, directory).serve():
            async with Client(f"unix:{directory}/.connect/node") as client:
                sessions.add((await client.open_session()).session_id)

    assert len(sessions) == 2


@pytest.mark.slow
@pytest.mark.every_python
def test_a_stuck_command_times_out_as_unknown_and_many_callers_leak_no_socket(tmp_path):
    NAMES["released"] = released = threading.Event()
    before = psutil.Process().num_fds()

    def has_session(connection):
        """Only a connection with a session sends the next command at once, however late it is."""
        with suppress(ClientError):
            do(connection, "pass")
            return True

    with connect(SITE, tmp_path).serve() as primary, connect(SITE, tmp_path).serve() as other:
        with ThreadPoolExecutor(40) as pool:
            [*pool.map(do, [other] * 200, ["self.queue.append(User(''))"] * 200)]
        assert show(primary, "len(self.queue)") == "200"
        do(primary, "pass")
        with closing(connect(SITE, tmp_path, timeout_s=1)) as hasty:
            until(lambda: has_session(hasty))
            with pytest.raises(ClientError, match="no result within 1 s") as raised:
                do(hasty, "released.wait()")
            released.set()

    assert not raised.value.outcome_known
    assert psutil.Process().num_fds() <= before + 2
