"""`connect`, with real worker processes."""

from __future__ import annotations

import asyncio
import json
import multiprocessing
import os
import stat
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, aclosing
from pathlib import Path
from typing import Any

import psutil
import pytest
from support import tickets as program
from support.polling import until
from support.ports import reserved_ports
from support.sums import Brittle
from support.tickets import SoldOut, Tickets

from dengine_sm import (
    ClientError,
    CommandFailed,
    ConfigError,
    DataLossError,
    IdempotencyKeyReused,
    Machine,
    Node,
    NodeBuilder,
    NodeConfig,
    command,
    connect,
    connect_async,
)
from dengine_sm.client import BlockingClient, Client
from dengine_sm.config import NodeSection, ServerSection
from dengine_sm.kv import Put, encode_command
from dengine_sm.server import Access, NodeServer

pytestmark = [
    pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning"),
    pytest.mark.newest_python,
    pytest.mark.free_threaded,
]

TOKEN = "a-token-that-is-long-enough"


class Other(Machine):
    @command
    def nothing(self) -> None:
        pass


class Worker:
    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process, self.pid = process, process.pid

    def send(self, *call: Any) -> None:
        print(json.dumps(call), file=self.process.stdin, flush=True)

    def receive(self) -> Any:
        assert self.process.stdout is not None
        return json.loads(self.process.stdout.readline())

    def ask(self, *call: Any) -> Any:
        self.send(*call)
        return self.receive()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


Start = Callable[..., Worker]


@pytest.fixture
def data(tmp_path: Path) -> Path:
    return tmp_path / "data"


@pytest.fixture
def start(tmp_path: Path, data: Path) -> Iterator[Start]:
    """Start a worker, with one text of its program replaced if that is given."""

    def start(old: str = "", new: str = "", **options: Any) -> Worker:
        file = tmp_path / f"worker{len(new)}.py"
        if not file.exists():
            file.write_text(Path(program.__file__).read_text().replace(old, new))
        pipe = subprocess.PIPE
        process = subprocess.Popen(
            [sys.executable, file, data], stdin=pipe, stdout=pipe, text=True, **options
        )
        stack.enter_context(process)
        stack.callback(process.kill)
        return Worker(process)

    with ExitStack() as stack:
        yield start


def node_in(data: Path) -> Node:
    return NodeBuilder(NodeConfig(NodeSection(data_dir=data))).state_machine(Tickets).build()


@pytest.fixture
def address() -> Iterator[str]:
    """An address that no other test gets, even while nothing listens on it."""
    with reserved_ports() as port:
        yield f"127.0.0.1:{port}"


# Where


@pytest.mark.parametrize(
    "where", ["localhost", "10.0.0.1", "localhost:908l", "http//localhost", "http://node/", ""]
)
def test_a_mistyped_address_is_refused(
    where: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)

    with pytest.raises(ConfigError, match="HOST:PORT"):
        connect(Tickets, where)

    assert list(tmp_path.iterdir()) == []


def test_settings_without_effect_are_refused(data: Path) -> None:
    with pytest.raises(ConfigError, match="token: only for addresses"):
        connect(Tickets, data, token=TOKEN)
    with pytest.raises(ConfigError, match="quota_bytes"):
        connect(Tickets, NodeConfig(server=ServerSection(quota_bytes=1)))


def test_nothing_is_opened_before_the_first_call(data: Path) -> None:
    tickets = connect(Tickets, data)
    tickets.close()

    assert not data.exists()


def test_a_foreign_directory_is_refused_and_left_alone(tmp_path: Path) -> None:
    (tmp_path / "letter.txt").touch()

    with (
        pytest.raises(DataLossError, match="not a data directory"),
        connect(Tickets, tmp_path).serve(),
    ):
        pass

    assert os.listdir(tmp_path) == ["letter.txt"]


def test_the_directory_of_another_machine_is_refused(data: Path) -> None:
    with (
        connect(Tickets, data).serve(),
        pytest.raises(ConfigError, match="holds Tickets, not Other"),
    ):
        connect(Other, data).serve()


def test_a_long_path_gets_a_private_socket(data: Path) -> None:
    data /= "long " * 30

    with connect(Tickets, data).serve(), connect(Tickets, data).serve() as guest:
        assert guest.execute(Tickets.sell, 1) == 1
        paths = data / ".connect", data / ".connect/node"
        assert [stat.S_IMODE(path.stat().st_mode) for path in paths] == [0o700, 0o600]

    assert os.listdir(data / ".connect") == []


@pytest.mark.slow
@pytest.mark.every_python
def test_the_server_of_a_config_moves_with_the_primary_worker(
    tmp_path: Path, data: Path, address: str
) -> None:
    file = tmp_path / "node.toml"
    file.write_text(
        f"[node]\ndata_dir='{data}'\n[server]\nlisten='{address}'\nroot_token='{TOKEN}'"
    )
    first, second = connect(Tickets, file), connect(Tickets, str(file))

    with first.serve(), second.serve(), connect(Tickets, address, token=TOKEN) as remote:
        assert [second.execute(Tickets.sell, 1), remote.execute(Tickets.sell, 1)] == [1, 2]
        first.close()
        assert remote.execute(Tickets.sell, 1) == 3
        with pytest.raises(ClientError) as refusal, connect(Tickets, [address]):
            pass

    assert refusal.value.code == "UNAUTHENTICATED"


@pytest.mark.slow
def test_the_command_line_reaches_the_primary_worker(data: Path) -> None:
    def first_line(*words: str) -> Any:
        command = [sys.executable, "-m", "dengine_sm.cli", *words, "--target", str(data)]
        done = subprocess.run(command, capture_output=True, text=True, check=True)
        return json.JSONDecoder().raw_decode(done.stdout)[0]

    with connect(Tickets, data).serve():
        assert first_line("status", "--json")["running"]
        assert first_line("dump")["machine"] == "Tickets"


# Calls


@pytest.mark.slow
@pytest.mark.every_python
@pytest.mark.parametrize("is_primary", [True, False])
def test_results_and_errors_are_the_same_in_the_primary_worker_and_elsewhere(
    data: Path, is_primary: bool
) -> None:
    wrong: Any = "one"
    with connect(Tickets, data).serve() as primary, connect(Tickets, data).serve() as guest:
        tickets = primary if is_primary else guest

        assert [tickets.once("a").execute(Tickets.sell, 2) for _ in range(2)] == [2, 2]
        assert tickets.execute(Tickets.sell, count=1) == tickets.query(Tickets.total) == 3
        with pytest.raises(IdempotencyKeyReused):
            tickets.once("a").execute(Tickets.sell, 3)
        with pytest.raises(SoldOut, match="left=100"):
            tickets.execute(Tickets.sell, 101)
        with pytest.raises(CommandFailed, match="ZeroDivisionError"):
            tickets.query(Tickets.share, 0)
        with pytest.raises(TypeError):
            tickets.query(Tickets.share, wrong)
        with pytest.raises(TypeError, match="expected a method of Tickets"):
            tickets.execute(Other.nothing)  # type: ignore[arg-type]  # the subject of the test


def test_one_connection_serves_many_threads_and_event_loops(data: Path) -> None:
    tickets = connect_async(Tickets, data)
    tickets.serve()

    async def sell() -> list[int]:
        return await asyncio.gather(*(tickets.execute(Tickets.sell, 1) for _ in range(25)))

    with ThreadPoolExecutor(4) as pool:
        parts = list(pool.map(lambda _: asyncio.run(sell()), range(4)))
    asyncio.run(tickets.close())

    assert sorted(one for part in parts for one in part) == [*range(1, 101)]


def test_a_call_without_a_server_times_out(address: str) -> None:
    tickets = connect(Tickets, address, timeout_s=0.2)

    with pytest.raises(ClientError, match=r"no result within 0\.2 s"):
        tickets.execute(Tickets.sell, 1)
    tickets.close()


@pytest.mark.slow
@pytest.mark.every_python
async def test_calls_and_watches_wait_for_a_server_that_restarts(data: Path, address: str) -> None:
    tickets = connect_async(Tickets, address)
    totals = tickets.watch(Tickets.total)

    for expected in (1, 2):
        selling = asyncio.create_task(tickets.execute(Tickets.sell, 1))
        await asyncio.sleep(0.05)
        async with node_in(data) as node, NodeServer(node, listen=address):
            assert await selling == expected
            while await anext(totals) != expected:
                pass
            await node.stop()
    await totals.aclose()
    await tickets.close()


async def test_clients_have_keys_and_watch_queries(data: Path) -> None:
    def blocking() -> tuple[int, int]:
        with BlockingClient(server.address) as client:
            repeated = client.once("a").execute(Tickets.sell, 1)
            return repeated, next(client.watch_query(Tickets.total))

    async with node_in(data) as node, NodeServer(node) as server, Client(server.address) as client:
        async with aclosing(client.watch_query(Tickets.total)) as totals:
            assert await anext(totals) == 0
            await client.execute(Tickets.price)
            assert await client.once("a").execute(Tickets.sell, 1) == await anext(totals) == 1
        assert await asyncio.to_thread(blocking) == (1, 1)


async def test_watching_a_query_needs_a_login(data: Path) -> None:
    async with node_in(data) as node:
        access = Access(ServerSection(root_token=TOKEN), node)
        async with NodeServer(node, access=access) as server, Client(server.address) as client:
            with pytest.raises(ClientError) as refusal:
                await anext(client.watch_query(Tickets.total))

    assert refusal.value.code == "UNAUTHENTICATED"


# Workers


@pytest.mark.slow
def test_no_command_is_lost_or_repeated_when_primary_workers_are_killed(
    start: Start, data: Path
) -> None:
    tickets, results, is_over = connect(Tickets, data), [], False

    def sell(thread: int) -> None:
        while not is_over:
            key = f"{thread}-{len(results)}"
            results.append((tickets.once(key) if thread % 2 else tickets).execute(Tickets.sell, 1))

    workers = [start() for _ in range(3)]
    for worker in workers:  # all at once, in a new directory
        worker.send("primary_pid")
    assert len({worker.receive() for worker in workers}) == 1
    with tickets.serve(), ThreadPoolExecutor(8) as pool:
        assert tickets.execute(Tickets.primary_pid) != os.getpid()
        totals = tickets.watch(Tickets.total)
        assert next(totals) == 0
        selling = [pool.submit(sell, thread) for thread in range(8)]
        try:
            while (primary_pid := tickets.execute(Tickets.primary_pid)) != os.getpid():
                next(totals)
                next(worker for worker in workers if worker.pid == primary_pid).kill()
        finally:
            is_over = True
        assert [one.result() for one in selling] == [None] * 8
        last = tickets.execute(Tickets.sell, 1)
        assert last in totals

    assert sorted(results) == [*range(1, last)]


@pytest.mark.slow
def test_timers_and_tasks_continue_without_a_call(start: Start, tmp_path: Path) -> None:
    primary, standby = start(), start()
    file, gate = tmp_path / "pid", tmp_path / "gate"
    primary.ask("remind", str(file), str(gate))
    assert standby.ask("primary_pid") == primary.pid

    primary.kill()
    gate.touch()
    until(lambda: file.exists() and file.read_text())

    assert int(file.read_text()) == standby.pid


@pytest.mark.slow
def test_edited_code_takes_over_and_equal_code_does_not(start: Start) -> None:
    old = start()
    assert old.ask("price") == 10
    edited, equal = start("PRICE = 10", "PRICE = 12"), start("PRICE = 10", "PRICE = 12")

    assert [edited.ask("price"), old.ask("price")] == [12, 12]
    assert equal.ask("primary_pid") == edited.pid


@pytest.mark.slow
def test_code_that_cannot_start_raises_and_the_old_code_continues(start: Start) -> None:
    old = start()
    old.ask("sell", 1)
    broken = start("sold: int = 0", "sold: str = ''")

    assert broken.ask("total") == "SchemaError"
    assert old.ask("sell", 1) == 2
    assert broken.ask("total") == "SchemaError"


@pytest.mark.slow
@pytest.mark.full_exit
def test_a_primary_worker_closes_the_node_at_exit(start: Start, data: Path) -> None:
    worker = start(stderr=subprocess.PIPE)
    worker.ask("sell", 1)

    assert worker.process.communicate() == ("", "")
    assert os.listdir(data / ".connect") == []


# Forks


@pytest.mark.slow
def test_a_child_of_a_killed_primary_worker_holds_nobody_up(start: Start, data: Path) -> None:
    reading, writing = os.pipe()
    with open(reading), open(writing, "w"):
        primary = start(pass_fds=[reading])
        primary.ask("sell", 1)
        with connect(Tickets, data).serve() as tickets:
            tickets.execute(Tickets.sell, 1)
            primary.ask("fork", reading)

            primary.kill()

            assert tickets.execute(Tickets.sell, 1) == 3


@pytest.mark.slow
@pytest.mark.every_python
@pytest.mark.full_exit
def test_the_exit_of_a_child_leaves_the_primary_worker_running(start: Start, data: Path) -> None:
    reading, writing = os.pipe()
    with open(reading), open(writing, "w"):
        primary = start(pass_fds=[reading])
        primary.ask("sell", 1)
        child = psutil.Process(primary.ask("fork", reading))
    until(lambda: child.status() == psutil.STATUS_ZOMBIE)

    with connect(Tickets, data).serve() as tickets:
        assert tickets.execute(Tickets.sell, 1) == 2
        assert tickets.execute(Tickets.primary_pid) == primary.pid


def test_a_child_calls_its_parent_and_then_takes_over(data: Path) -> None:
    context = multiprocessing.get_context("fork")
    ours, theirs = context.Pipe()

    def work() -> None:
        tickets.serve()
        for _ in range(2):
            theirs.send((tickets.execute(Tickets.sell, 1), tickets.execute(Tickets.primary_pid)))
            theirs.recv()

    with ours, theirs:
        with connect(Tickets, data).serve() as tickets:
            child = context.Process(target=work, daemon=True)
            child.start()
            assert ours.recv() == (1, os.getpid())
        ours.send(None)
        assert ours.recv() == (2, child.pid)
        ours.send(None)
        child.join()

    assert (child.exitcode, os.listdir(data / ".connect")) == (0, [])


# The wrong event loop


async def test_a_node_refuses_another_event_loop(data: Path) -> None:
    async with node_in(data) as node:
        for call in (
            node.execute(Tickets.sell, 1),
            node.once("a").execute(Tickets.sell, 1),
            node.query(Tickets.total),
            node.take_snapshot(),
            node.stop(),
        ):
            with pytest.raises(RuntimeError, match="the node belongs to another event loop"):
                await asyncio.to_thread(asyncio.run, call)

        assert await node.execute(Tickets.sell, 1) == 1


async def test_a_key_value_node_and_its_client_refuse_other_threads(data: Path) -> None:
    node, put = NodeBuilder(NodeConfig(NodeSection(data_dir=data))).build(), Put(b"k", b"v")
    async with node, NodeServer(node) as server, Client(server.address) as client:
        await client.status()

        with pytest.raises(RuntimeError, match="the node belongs"):
            await asyncio.to_thread(node.submit, encode_command(put))
        with pytest.raises(RuntimeError, match="the client belongs"):
            await asyncio.to_thread(asyncio.run, client.put(b"k", b"v"))

        assert await client.get(b"k") is None


@pytest.mark.slow
async def test_a_forked_child_and_its_parent_both_reach_their_server(data: Path) -> None:
    def sell_around_a_fork() -> int:
        with connect(Tickets, server.address) as tickets:
            tickets.execute(Tickets.sell, 1)

            forking = multiprocessing.get_context("fork")
            child = forking.Process(target=tickets.execute, args=(Tickets.sell, 1))
            child.start()
            child.join()

            return tickets.execute(Tickets.sell, 1)

    async with node_in(data) as node, NodeServer(node) as server:
        assert await asyncio.to_thread(sell_around_a_fork) == 3


async def test_a_node_refuses_a_forked_child(data: Path) -> None:
    def work() -> None:
        with pytest.raises(RuntimeError, match="the node belongs"):
            asyncio.run(node.execute(Tickets.sell, 1))

    async with node_in(data) as node:
        child = multiprocessing.get_context("fork").Process(target=work)
        child.start()
        await asyncio.to_thread(child.join)

        assert (child.exitcode, await node.query(Tickets.total)) == (0, 0)


def test_an_exception_group_from_apply_is_reported_with_its_remedy(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Newer Pythons copy a group on its way up, and `make test-python` runs this file."""
    with connect(Brittle, tmp_path).serve() as connection, pytest.raises(ClientError):
        connection.execute(b"group")

    assert caplog.text.count("fix the code") == 1
