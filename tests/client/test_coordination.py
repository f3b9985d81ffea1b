"""Locks, elections and watches of the client, with processes and connections that break."""

from __future__ import annotations

import asyncio
import json
import os
import random
import signal
import subprocess
import sys
import time
from asyncio import StreamReader, StreamWriter
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, aclosing, asynccontextmanager, contextmanager, suppress
from pathlib import Path
from unittest.mock import ANY

import pytest
from support.cli import cli_async
from support.effort import EFFORT
from support.polling import until_async

from dengine_sm import ClientError, Node, NodeBuilder, NodeConfig, RevisionError
from dengine_sm._base.system.clock import SystemClock
from dengine_sm.cli import _exit_codes
from dengine_sm.client import BlockingClient, Client
from dengine_sm.config import NodeSection, StateMachineSection
from dengine_sm.kv import Compact, GrantLease, Put, encode_command
from dengine_sm.server import NodeServer
from dengine_sm.server._etcd import _watch as etcd_watch

WATCHERS = 300 if EFFORT == 1 else 1000
"""More than one connection carries, so that the client opens several."""
HOLDERS = 3 * EFFORT
DENGINE_SM = [sys.executable, "-m", "dengine_sm.cli"]
HOLDER = [sys.executable, Path(__file__).parents[1] / "support" / "lock_holder.py"]


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    async with NodeBuilder(NodeConfig(node=NodeSection(data_dir=tmp_path))).build() as node:
        yield node


@pytest.fixture
async def server(node: Node) -> AsyncIterator[NodeServer]:
    async with NodeServer(node) as server:
        yield server


@pytest.fixture
async def client(server: NodeServer) -> AsyncIterator[Client]:
    async with Client(server.address) as client:
        yield client


class Writes:
    """The holders that wrote to the key `job`, as `(token, process id)`."""

    def __init__(self) -> None:
        self.all: list[tuple[int, int]] = []
        self._changed = asyncio.Event()

    async def follow(self, client: Client) -> None:
        async for event in client.watch(b"job"):
            assert event.entry is not None
            token, process_id = map(int, event.entry.value.split())
            self.all.append((token, process_id))
            self._changed.set()

    async def after(self, token: int) -> tuple[int, int]:
        """Wait for a holder with a higher token."""
        while not self.all or self.all[-1][0] <= token:
            self._changed.clear()
            await self._changed.wait()
        return self.all[-1]


@pytest.mark.slow
@pytest.mark.timeout(900)
async def test_a_lock_is_taken_over_from_killed_and_stopped_holders(
    server: NodeServer, client: Client
) -> None:
    writes, loop, took_s = Writes(), asyncio.get_running_loop(), []
    following = asyncio.create_task(writes.follow(client))
    with ExitStack() as stack:

        def start() -> None:
            process = stack.enter_context(subprocess.Popen([*HOLDER, server.address]))
            stack.callback(process.kill)

        for _ in range(3):
            start()
        token, holder = await writes.after(0)
        for number in range(HOLDERS):
            is_killed, before, begin_s = number % 2, holder, loop.time()
            os.kill(holder, signal.SIGKILL if is_killed else signal.SIGSTOP)
            token, holder = await writes.after(token)
            took_s.append(loop.time() - begin_s)
            if is_killed:
                start()
            else:
                os.kill(before, signal.SIGCONT)  # it goes on to write, and must be refused
    following.cancel()

    tokens = [token for token, _ in writes.all]
    assert tokens == sorted(tokens)
    print(f"taken over within {min(took_s):.2f} to {max(took_s):.2f} s")
    if HOLDERS == 100:
        assert max(took_s) < 3


class HeldClock(SystemClock):
    """No time passes until `release`; after that, it passes as usual."""

    def __init__(self) -> None:
        self._released_ms: int | None = None

    def release(self) -> None:
        self._released_ms = super().boot_ms()

    def boot_ms(self) -> int:
        return 0 if self._released_ms is None else super().boot_ms() - self._released_ms


@pytest.mark.slow
async def test_a_holder_without_a_server_knows_first_that_its_lock_is_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    told: list[str] = []
    clock = HeldClock()  # the lease must last until its holder is cut off
    monkeypatch.setattr("dengine_sm.client.coordination.SystemClock", lambda: clock)

    async def take_over() -> None:
        async with client.lock("l"):
            told.append("new holder")

    async with (
        NodeBuilder(NodeConfig(node=NodeSection(data_dir=tmp_path))).clock(clock).build() as node,
        NodeServer(node) as reachable,
        Client(reachable.address) as client,
        NodeServer(node) as server,
        Client(server.address) as cut_off,
    ):
        async with cut_off.lock("l", ttl=2) as lock:
            other = asyncio.create_task(take_over())
            await server.stop()
            assert lock.is_held
            clock.release()
            await lock.wait_lost()
            told.append("old holder")
            assert not lock.is_held
        await other

    assert told == ["old holder", "new holder"]


def watched(server: NodeServer) -> list[bytes]:
    """Return the key or prefix of each watch that has caught up with the store."""
    watchers = server._feed._watchers
    return sorted(one.key for one in watchers if not one.is_behind)


async def test_a_lock_is_lost_with_its_key(server: NodeServer, client: Client) -> None:
    async with client.lock("l", ttl=600) as lock:
        await until_async(lambda: lock.key in watched(server))
        await client.delete(lock.key)
        async with asyncio.timeout(30):
            await lock.wait_lost()
        assert not lock.is_held


async def test_other_keys_below_the_name_of_a_lock_do_not_matter(client: Client) -> None:
    for number in range(30):
        await client.put(b"l/%d" % number, b"")
    assert await client.election("l").leader() is None

    async with client.lock("l/1"), client.lock("l") as lock:
        await client.put(b"l/last", b"")
        leader = await client.election("l").leader()
        assert leader is not None
        assert leader.key == lock.key


async def test_a_taken_lock_can_be_given_up(client: Client) -> None:
    shared, other = client.lock("l", wait_s=0), client.lock("l", wait_s=0.1)
    async with shared:
        for taken in (shared, other):
            with pytest.raises(ClientError, match=r"^lock 'l' was not free within 0") as refused:
                async with taken:
                    pass
            assert refused.value.code == "TAKEN"
    async with other:
        pass


async def test_tasks_that_share_a_lock_take_turns(client: Client) -> None:
    lock, inside = client.lock("l"), 0

    async def job() -> int:
        nonlocal inside
        async with lock:
            inside += 1
            assert inside == 1
            await asyncio.sleep(0.1)
            inside -= 1
            return lock.token

    tokens = await asyncio.gather(job(), job(), job())
    assert len({*tokens}) == 3


@asynccontextmanager
async def unreliable(address: str) -> AsyncIterator[str]:
    """A proxy that cuts each connection after some bytes of answers; later ones later."""
    rng, (host, port) = random.Random(1), address.split(":")
    cuts = 0

    async def copy(source: StreamReader, target: StreamWriter, left: int) -> None:
        with suppress(OSError):
            while data := await source.read(left):
                target.write(data)
                left -= len(data)
        target.close()

    async def serve(reader: StreamReader, writer: StreamWriter) -> None:
        nonlocal cuts
        cuts += 1
        from_server, to_server = await asyncio.open_connection(host, port)
        answer_bytes = rng.randrange(1_000, 20_000 * cuts)
        await asyncio.gather(
            copy(reader, to_server, 1 << 30), copy(from_server, writer, answer_bytes)
        )

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as proxy:
        yield "{}:{}".format(*proxy.sockets[0].getsockname())
    assert cuts > 5


@pytest.mark.slow
async def test_an_observer_goes_on_where_its_connection_broke(
    server: NodeServer, client: Client
) -> None:
    async def observe(reader: Client) -> None:
        async for leader in reader.election("e").observe():
            if leader.value == b"last":
                break

    async with (
        unreliable(server.address) as address,
        Client(address) as reader,
        client.election("e").campaign(b"first") as leadership,
    ):
        observing = asyncio.create_task(observe(reader))
        for number in range(300):
            await leadership.proclaim(b"%099d" % number)
        await leadership.proclaim(b"last")
        await observing


async def changes(client: Client, start_revision: int, last: bytes) -> list[tuple[int, bytes]]:
    """Watch the keys that begin with `k`, up to one of them."""
    seen = []
    async with aclosing(client.watch(prefix=b"k", start_revision=start_revision)) as events:
        async for event in events:
            seen.append((event.revision, event.key))
            if event.key == last:
                break
    return seen


@pytest.mark.slow
async def test_a_watch_goes_on_where_its_connection_broke(
    server: NodeServer, client: Client
) -> None:
    written = []
    async with unreliable(server.address) as address, Client(address, address) as reader:
        watching = asyncio.create_task(changes(reader, 2, b"klast"))
        for number in range(300):
            keys = [b"k%d" % key for key in range(1 + number % 6)]
            answer = await client.transaction(success=[Put(key, bytes(99)) for key in keys])
            written += [(answer.revision, key) for key in keys]
        answer = await client.transaction(success=[Put(b"klast", b"")])

        assert await watching == [*written, (answer.revision, b"klast")]


async def test_a_watch_begins_at_once_though_its_first_server_hangs(
    server: NodeServer, client: Client
) -> None:
    async def hang(reader: StreamReader, writer: StreamWriter) -> None:
        await reader.read()
        writer.close()

    async with await asyncio.start_server(hang, "127.0.0.1", 0) as hanging:
        address = "{}:{}".format(*hanging.sockets[0].getsockname())
        async with Client(address, server.address, timeout_s=3600) as reader:
            watching = asyncio.create_task(changes(reader, 0, b"k"))
            await until_async(lambda: watched(server))
            await client.put(b"k", b"")

            assert await watching == [(2, b"k")]


async def test_watches_share_connections_and_end_one_by_one(client: Client) -> None:
    await client.put(b"k", b"1")
    before = len(os.listdir("/dev/fd"))
    *others, last = [client.watch(b"k", start_revision=1) for _ in range(150)]
    for changes in (*others, last):
        await anext(changes)
    assert len(os.listdir("/dev/fd")) < before + 20

    for changes in others:
        await changes.aclose()
    async with aclosing(last):
        await client.put(b"k", b"2")
        assert (await anext(last)).revision == 3


async def test_a_watch_tells_when_the_store_went_back(
    server: NodeServer, client: Client, tmp_path: Path
) -> None:
    await client.put(b"k", b"")
    events, address = client.watch(b"k", start_revision=1), server.address
    await anext(events)
    await server.stop()

    config = NodeConfig(node=NodeSection(data_dir=tmp_path / "restored"))
    async with NodeBuilder(config).build() as restored, NodeServer(restored, listen=address):
        with pytest.raises(RevisionError, match="went back from revision 2 to 1"):
            await asyncio.wait_for(anext(events), 30)


async def test_a_blocking_client_closes_its_watches(
    server: NodeServer, caplog: pytest.LogCaptureFixture
) -> None:
    def work() -> None:
        with BlockingClient(server.address) as client, client.lock("l", ttl=60) as lock:
            watches = [client.watch(lock.key, start_revision=1) for _ in range(10)]
            assert all(map(next, watches))
            assert not lock.wait_lost(0.01)

    await asyncio.to_thread(work)

    assert not caplog.records


async def test_a_timeout_does_not_end_a_watch(client: Client) -> None:
    events, seen = client.watch(b"k"), list[int]()
    while len(seen) < 3:
        try:
            async with asyncio.timeout(0.1):
                seen.append((await anext(events)).revision)
        except TimeoutError:
            await client.put(b"k", b"")
            await client.put(b"k", b"")
    await events.aclose()

    assert seen == [*range(seen[0], seen[0] + 3)]


async def test_a_watch_of_forgotten_changes_is_refused(client: Client) -> None:
    for _ in range(5):
        await client.put(b"k", b"")
    await client.apply([encode_command(Compact(4))])

    assert await changes(client, 5, b"k") == [(5, b"k")]
    with pytest.raises(RevisionError, match=r"revision 3 is gone, the history begins with .* 4;"):
        await changes(client, 3, b"k")


@pytest.mark.slow
async def test_compaction_does_not_overtake_an_idle_watch(
    node: Node, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_watch, "_NOTICE_S", 0.01)
    async with (
        NodeServer(node) as first,
        Client(first.address, *client.servers.targets) as reader,
        aclosing(reader.watch(b"k", start_revision=2)) as events,
    ):
        await client.put(b"k", b"1")
        await anext(events)
        for _ in range(5):
            await client.put(b"other", b"")
        for _ in range(200):  # notices arrive, though each wait is too short for one
            with suppress(TimeoutError):
                await asyncio.wait_for(anext(events), 0.003)
        await client.apply([encode_command(Compact(7))])
        await first.stop()
        await client.put(b"k", b"2")

        assert (await anext(events)).revision == 8


async def test_writes_that_overtake_the_server_end_only_watches_that_miss_something(
    tmp_path: Path,
) -> None:
    limited = StateMachineSection(options={"history_bytes": 10_000})
    config = NodeConfig(node=NodeSection(data_dir=tmp_path), state_machine=limited)
    async with (
        NodeBuilder(config).build() as node,
        NodeServer(node) as server,
        Client(server.address) as client,
    ):
        await client.put(b"kept", b"1")
        waiter = client.lock("l")
        async with client.lock("l") as held:
            coming = [anext(client.watch(b"kept")), anext(client.watch(prefix=b"k"))]
            kept, changes, waiting = map(asyncio.create_task, [*coming, waiter.__aenter__()])
            # The holder and the waiter both watch the holder's key.
            await until_async(lambda: watched(server) == [b"k", b"kept", held.key, held.key])

            await client.apply([encode_command(Put(b"k", bytes(1000))) for _ in range(200)])
            with pytest.raises(RevisionError):
                await changes

            # A change before the watch has caught up ends it: it might hide an earlier change.
            revision, _ = await node.revisions()
            await until_async(lambda: server._feed.revision == revision)
            await until_async(lambda: b"kept" in watched(server))
            await client.put(b"kept", b"2")
            assert (await kept).key == b"kept"
            assert not waiting.done()
        await waiting
        await waiter.__aexit__()


@contextmanager
def running(data_dir: Path) -> Iterator[tuple[subprocess.Popen[bytes], str]]:
    """Run a node in a process of its own."""
    command = [*DENGINE_SM, "run", "--json", "--listen", "127.0.0.1:0", "--data-dir", data_dir]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        try:
            yield process, json.loads(process.stdout.readline())["listen"]
        finally:
            process.kill()


@pytest.mark.slow
async def test_a_cancelled_holder_does_not_wait_for_a_server_that_hangs(tmp_path: Path) -> None:
    with running(tmp_path) as (process, address):
        async with asyncio.timeout(120), Client(address, timeout_s=3600) as client:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(None) as timer, client.lock("l"):
                    process.send_signal(signal.SIGSTOP)
                    os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WNOWAIT)  # else it may answer
                    timer.reschedule(0)
                    await asyncio.Event().wait()
            assert timer.expired()


@pytest.mark.slow
async def test_each_of_many_watchers_gets_each_change_once(tmp_path: Path) -> None:
    """With a thousand watchers, these are ten thousand deliveries in a second."""
    keys, rounds = 10, 10 * EFFORT
    with running(tmp_path) as (_, address):
        delays_s: list[float] = []

        async def watch(client: Client, key: bytes) -> list[int]:
            seen = []
            async with aclosing(client.watch(key, start_revision=2)) as events:
                async for event in events:
                    assert event.entry is not None
                    delays_s.append(time.monotonic() - float(event.entry.value))
                    seen.append(event.revision)
                    if len(seen) == rounds:
                        break
            return seen

        async with Client(address) as client:
            watching = [
                asyncio.create_task(watch(client, b"%d" % (number % keys)))
                for number in range(WATCHERS)
            ]
            for number in range(rounds * keys):
                if number == keys:  # all have begun
                    await until_async(lambda: len(delays_s) >= WATCHERS)
                    delays_s.clear()
                await client.put(b"%d" % (number % keys), b"%f" % time.monotonic())
                await asyncio.sleep(0.1 / keys)
            seen = await asyncio.gather(*watching)

    assert seen == [
        [*range(2 + number % keys, 2 + keys * rounds, keys)] for number in range(WATCHERS)
    ]
    p50, p99 = (sorted(delays_s)[len(delays_s) * part // 100] for part in (50, 99))
    print(f"{WATCHERS} watchers: p50 {p50 * 1000:.1f} ms, p99 {p99 * 1000:.1f} ms")


@pytest.mark.slow
async def test_keep_alive_goes_on_when_the_server_is_back(node: Node) -> None:
    has_failed = asyncio.Event()

    def hang_up(reader: StreamReader, writer: StreamWriter) -> None:
        writer.close()
        has_failed.set()

    async with NodeServer(node) as first:
        await node.propose(encode_command(GrantLease(15_000, 7)))
        command = [*DENGINE_SM, "lease", "keep-alive", "7", "--target", first.address]
        keeping = await asyncio.create_subprocess_exec(*command, stdout=PIPE)
        assert keeping.stdout is not None
        assert await keeping.stdout.readline()
    async with await asyncio.start_server(hang_up, *first.address.split(":")):
        await has_failed.wait()
    async with NodeServer(node, listen=first.address):
        assert await keeping.stdout.readline()
        keeping.terminate()
        await keeping.communicate()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("send", "number", "job", "last_words"),
    [
        (os.kill, signal.SIGHUP, "sleep 99 & echo; wait", b""),
        (os.kill, signal.SIGKILL, "echo; exec sleep 99", b""),
        (
            os.killpg,
            signal.SIGINT,
            "trap 'sleep 0.3; echo 1; exit' INT; echo; while :; do :; done",
            b"1\n",
        ),
    ],
)
async def test_a_job_ends_with_the_holder_of_its_lock(
    server: NodeServer, send: Callable[[int, int], None], number: int, job: str, last_words: bytes
) -> None:
    def restore_signals() -> None:
        for ignored in (signal.SIGINT, signal.SIGHUP):  # in the background, and by `nohup`
            signal.signal(ignored, signal.SIG_DFL)

    command = [*DENGINE_SM, "lock", "l", "--target", server.address, "--", "sh", "-c", job]
    holder = await asyncio.create_subprocess_exec(
        *command, stdout=PIPE, start_new_session=True, preexec_fn=restore_signals
    )
    assert holder.stdout is not None
    assert await holder.stdout.readline()

    send(holder.pid, number)

    assert await asyncio.wait_for(holder.communicate(), 30) == (last_words, None)


@pytest.mark.slow
async def test_commands_lock_elect_watch_and_lease(server: NodeServer) -> None:
    target = {"DENGINE_SM_TARGET": f"127.0.0.1:1,{server.address}"}

    async def start(*words: str) -> asyncio.subprocess.Process:
        environment = os.environ | target
        as_shells_do_behind = ("sh", "-c", 'trap "" INT; exec "$@"', "sh")
        return await asyncio.create_subprocess_exec(
            *as_shells_do_behind, *DENGINE_SM, *words, env=environment, stdout=PIPE, stderr=PIPE
        )

    async def run(*words: str) -> tuple[int | None, bytes]:
        if words[0] != "lock":  # only its job needs a real process
            result = await cli_async(*words, code=None, env=target)
            return result.exit_code, result.stdout_bytes.strip()
        process = await start(*words)
        output, _ = await process.communicate()
        return process.returncode, output.strip()

    async def line(process: asyncio.subprocess.Process) -> bytes:
        assert process.stdout is not None
        return (await process.stdout.readline()).strip()

    watching = await start("watch", "", "--prefix", "--json", "--revision", "2")
    leader = await start("elect", "e", "me")
    assert (await line(leader)).startswith(b"e/")
    listening = await start("elect", "e", "--listen", "--json")
    assert json.loads(await line(listening))["value"] == "me"
    assert json.loads(await line(watching))["revision"] == 2
    leader.terminate()
    assert await leader.wait() == _exit_codes.INTERRUPTED
    assert json.loads(await line(watching))["op"] == "delete"

    job = "echo $DENGINE_SM_LOCK_TOKEN; exit 7"
    assert await run("lock", "nightly", "--", "sh", "-c", job) == (7, b"4")
    endless = await start(
        "lock", "nightly", "--", "sh", "-c", "(sleep 1000 &); echo begun; sleep 1000; true"
    )
    assert await line(endless) == b"begun"
    assert await run("lock", "nightly", "--wait", "0", "--", "echo") == (_exit_codes.NEGATIVE, b"")
    _, lease = await run("lease", "list")
    assert await run("lease", "revoke", lease.decode()) == (0, b"")
    assert await endless.communicate() == (b"", ANY)  # each `sleep` has ended, too
    assert endless.returncode == _exit_codes.UNKNOWN
    assert await run("lock", "nightly", "--", "/missing") == (_exit_codes.NOT_RUN, b"")
    assert await run("lease", "revoke", "f" * 16) == (_exit_codes.USAGE, b"")

    _, lease = await run("lease", "grant", "60")
    assert await run("put", "a", "1", "--lease", lease.decode()) == (0, b"")
    _, kept = await run("lease", "keep-alive", lease.decode(), "--once")
    assert kept == lease + b"  60 s"
    _, shown = await run("lease", "timetolive", lease.decode(), "--json")
    assert json.loads(shown)["keys"] == ["a"]
    await run("lease", "revoke", lease.decode())
    assert (await run("lease", "timetolive", lease.decode()))[0] == _exit_codes.NEGATIVE
    for process in (watching, listening):
        process.kill()
        await process.communicate()
