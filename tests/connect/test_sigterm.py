"""SIGTERM stops what the main thread serves, and then ends the process."""

import signal
import subprocess
import sys

import pytest

ON_NEWEST = [pytest.mark.newest_python, pytest.mark.every_python]
"""Marks the cases that rely on how the interpreter, or its `asyncio.run`, exits."""

PRELUDE = """
import asyncio, os, signal, sys, threading, time
from dengine_sm import NodeBuilder, NodeConfig, SimpleStateMachine, connect, connect_async
from dengine_sm._base.system import termination
from dengine_sm.config import NodeSection

termination._GRACE_S = 1000

def terminate():
    os.kill(os.getpid(), signal.SIGTERM)

def hang():
    while True:  # one long wait could begin just after the signal, and then miss it
        time.sleep(0.01)

class Wallet(SimpleStateMachine):
    total = 0
    in_save = in_load = staticmethod(lambda: None)

    def apply(self, command):
        self.total += int(command)
        return b"ok"

    def query(self, query):
        return b"%d" % self.total

    def save(self, path):
        self.in_save()
        path.write_text(str(self.total))

    def load(self, path):
        self.in_load()
        self.total = int(path.read_text())
"""

IN_A_BLOCK = """
threading.Thread(target=hang).start()
with connect(Wallet, "./one") as wallet, wallet.serve(), wallet.serve():
    try:
        terminate()
        hang()
    except SystemExit as error:
        terminate()
        wallet.execute(b"5")
        print(error.code)
        raise
"""
BARE_AND_IN_A_THREAD = """
from concurrent.futures import ThreadPoolExecutor

def serve_another():
    with connect(Wallet, "./two").serve() as other:
        other.execute(b"5")
        terminate()
        hang()

wallet = connect(Wallet, "./one")
wallet.serve()
wallet.execute(b"5")
ThreadPoolExecutor().submit(serve_another)
hang()
"""
AFTER_THE_MAIN_THREAD = """
def go_on():
    threading.main_thread().join()
    while True:
        signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)
        time.sleep(0.01)

wallet = connect(Wallet, "./one")
wallet.serve()
wallet.execute(b"5")
threading.Thread(target=go_on).start()
"""
DURING_A_STOP = """
def save_slowly():
    Wallet.in_save = staticmethod(terminate)
    terminate()
    time.sleep(0.2)  # an interrupted stop would meanwhile let the process end

outer = connect(Wallet, "./one")
outer.serve()
outer.execute(b"5")
with connect(Wallet, "./two").serve() as inner:
    inner.execute(b"5")
    Wallet.in_save = staticmethod(save_slowly)
hang()
"""
DURING_A_START = """
from dengine_sm._connect.calls import dispatcher

def load_for_ever():
    while True:
        terminate()
        time.sleep(0.01)

dispatcher._INTERRUPTED_S = 0.01
with connect(Wallet, "./one").serve() as wallet:
    wallet.execute(b"5")
Wallet.in_load = staticmethod(load_for_ever)
wallet.serve()
"""
SWALLOWED = """
termination._GRACE_S = 0
with connect(Wallet, "./one").serve() as wallet:
    wallet.execute(b"5")
    try:
        terminate()
        hang()
    except SystemExit:
        hang()
"""
ASYNC = """
async def main():
    bare = connect_async(Wallet, "./two")
    await bare.serve()
    await bare.execute(b"5")
    async with connect_async(Wallet, "./one").serve() as wallet:
        try:
            terminate()
            await asyncio.Future()
        finally:
            await wallet.execute(b"5")

asyncio.run(main())
"""
NODE = """
async def main():
    config = NodeConfig(node=NodeSection(data_dir="one"))
    async with NodeBuilder(config).state_machine(Wallet).build() as node:
        try:
            asyncio.get_running_loop().call_soon(terminate)
            await node.wait_stopped()
        finally:
            await node.propose(b"5")

asyncio.run(main())
"""
NODE_THAT_GOES_ON = """
termination._GRACE_S = 0

async def main():
    config = NodeConfig(node=NodeSection(data_dir="one"))
    async with NodeBuilder(config).state_machine(Wallet).build() as node:
        await node.propose(b"5")
        try:
            terminate()
            await asyncio.Future()
        except asyncio.CancelledError:
            await asyncio.Future()

asyncio.run(main())
"""
NODE_THAT_IS_LEAVING = """
async def main():
    config = NodeConfig(node=NodeSection(data_dir="one"))
    async with NodeBuilder(config).state_machine(Wallet).build() as node:
        await node.propose(b"5")
        signal.raise_signal(signal.SIGTERM)  # as uvicorn does when its `serve()` returns

asyncio.run(main())
"""
NODE_OF_AN_ENDED_TASK = """
from contextlib import AsyncExitStack

async def main():
    config = NodeConfig(node=NodeSection(data_dir="one"))
    node = NodeBuilder(config).state_machine(Wallet).build()
    async with AsyncExitStack() as stack:
        await asyncio.gather(stack.enter_async_context(node))
        await node.propose(b"5")
        asyncio.get_running_loop().call_soon(terminate)
        await asyncio.Future()

asyncio.run(main())
"""
AROUND_UVICORN = """
import uvicorn

async def app(scope, receive, send):
    await receive()
    terminate()
    await send({"type": "lifespan.startup.complete"})
    await receive()
    await send({"type": "lifespan.shutdown.complete"})

with connect(Wallet, "./one").serve() as wallet:
    wallet.execute(b"5")
    uvicorn.run(app, uds="socket", log_level="critical")
    hang()
"""
IN_A_GREENLET = """
with connect(Wallet, "./one").serve() as wallet:
    wallet.execute(b"5")
    wallet._dispatcher().call_soon(terminate)
    hang()
"""


def run(program, directory, launcher=()):
    words = [*launcher, sys.executable, "-c", program]
    return subprocess.run(words, cwd=directory, capture_output=True, text=True, timeout=60)


def saved_totals(directory):
    return {
        file.parents[2].name: file.read_text() for file in directory.glob("*/snapshots/*/state")
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "names"),
    [
        pytest.param(BARE_AND_IN_A_THREAD, ["one", "two"], id="bare", marks=ON_NEWEST),
        pytest.param(AFTER_THE_MAIN_THREAD, ["one"], id="after the main thread", marks=ON_NEWEST),
        pytest.param(DURING_A_STOP, ["one", "two"], id="stop"),
        pytest.param(DURING_A_START, ["one"], id="start"),
        pytest.param(SWALLOWED, ["one"], id="swallowed"),
        pytest.param(ASYNC, ["one", "two"], id="async", marks=ON_NEWEST),
        pytest.param(NODE, ["one"], id="node"),
        pytest.param(NODE_THAT_GOES_ON, ["one"], id="node that goes on"),
        pytest.param(NODE_THAT_IS_LEAVING, ["one"], id="node that is leaving"),
        pytest.param(NODE_OF_AN_ENDED_TASK, ["one"], id="node of an ended task", marks=ON_NEWEST),
        pytest.param(AROUND_UVICORN, ["one"], id="uvicorn"),
    ],
)
def test_the_process_leaves_a_snapshot_and_ends_by_the_signal(program, names, tmp_path):
    ended = run(PRELUDE + program, tmp_path)

    assert (ended.returncode, ended.stderr) == (-signal.SIGTERM, "")
    assert saved_totals(tmp_path) == dict.fromkeys(names, "5")


@pytest.mark.slow
def test_a_block_sees_one_system_exit_and_no_thread_is_joined(tmp_path):
    ended = run(PRELUDE + IN_A_BLOCK, tmp_path)

    assert (ended.returncode, ended.stdout, ended.stderr) == (-signal.SIGTERM, "143\n", "")
    assert saved_totals(tmp_path) == {"one": "5"}


TASK_ON_A_SHARED_LOOP = """
from datetime import timedelta
from dengine_sm import Machine, after_commit, command, task

has_begun = asyncio.Event()

@task(shutdown_grace=timedelta(seconds=50))
async def send() -> None:
    has_begun.set()
    await asyncio.sleep(0.2)  # an interrupted stop would meanwhile cancel this task
    print("sent")

class Outbox(Machine):
    @command
    def post(self) -> None:
        after_commit(send)

async def main():
    async with connect_async(Outbox, "./one").serve(share_loop=True) as outbox:
        await outbox.execute(Outbox.post)
        await has_begun.wait()
        signal.raise_signal(signal.SIGTERM)

asyncio.run(main())
"""


@pytest.mark.slow
def test_a_task_keeps_its_grace_if_the_signal_comes_as_the_block_ends(tmp_path):
    ended = run(PRELUDE + TASK_ON_A_SHARED_LOOP, tmp_path)

    assert (ended.returncode, ended.stdout, ended.stderr) == (-signal.SIGTERM, "sent\n", "")


@pytest.mark.slow
def test_the_first_process_of_a_container_exits_with_143(tmp_path):
    launcher = ["unshare", "--pid", "--fork", "--kill-child"]
    if subprocess.run([*launcher, "true"], capture_output=True).returncode:
        pytest.skip("this user cannot create a PID namespace")

    ended = run(PRELUDE + IN_A_BLOCK, tmp_path, launcher)

    assert ended.returncode == 143
    assert saved_totals(tmp_path) == {"one": "5"}


@pytest.mark.slow
def test_under_gevent_the_exit_is_not_raised_in_a_greenlet_of_the_node(tmp_path):
    pytest.importorskip("gevent")
    patch = "from gevent import monkey; monkey.patch_all()"

    ended = run(patch + PRELUDE + IN_A_GREENLET, tmp_path)

    assert (ended.returncode, ended.stderr) == (-signal.SIGTERM, "")
    assert saved_totals(tmp_path) == {"one": "5"}


HANDLERS = """
def is_default():
    return signal.getsignal(signal.SIGTERM) is signal.SIG_DFL

def own(number, frame):
    print("own handler")

wallet = connect(Wallet, "./one")
with wallet.serve():
    with connect(Wallet, "./two").serve():
        pass
    assert not is_default()
assert is_default()

signal.signal(signal.SIGTERM, own)
with wallet.serve():
    signal.raise_signal(signal.SIGTERM)
assert signal.signal(signal.SIGTERM, signal.SIG_DFL) is own

with wallet.serve():
    signal.signal(signal.SIGTERM, own)
    signal.raise_signal(signal.SIGTERM)
assert signal.signal(signal.SIGTERM, signal.SIG_DFL) is own

async def main():
    async with connect_async(Wallet, "./one").serve():
        assert not is_default()
    assert is_default()

    async with connect_async(Wallet, "./one") as connection:
        await connection.serve()
    assert is_default()

    failed = connect_async(Wallet, "./none", create=False).serve()
    assert isinstance((await asyncio.gather(failed, return_exceptions=True))[0], Exception)
    assert is_default()

asyncio.run(main())

# Another thread cannot put the default action back, so the handler has to act like it.
wallet.serve()
closing = threading.Thread(target=wallet.close)
closing.start()
closing.join()
sys.stdout.flush()
signal.raise_signal(signal.SIGTERM)
"""


@pytest.mark.slow
def test_an_own_handler_stays_and_the_default_action_returns_after_serving(tmp_path):
    ended = run(PRELUDE + HANDLERS, tmp_path)

    assert ended.returncode == -signal.SIGTERM, ended.stderr
    assert ended.stdout == "own handler\n" * 2


FORKS = """
import multiprocessing

forks = multiprocessing.get_context("fork")

def serve_in_child():
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
    child_wallet = connect(Wallet, "./two")
    child_wallet.serve()
    child_wallet.execute(b"5")
    terminate()
    hang()

with connect(Wallet, "./one").serve():
    for _ in range(10):
        child = forks.Process(target=time.sleep, args=[5])
        child.start()
        child.terminate()
        child.join()
        assert child.exitcode == -signal.SIGTERM

    child = forks.Process(target=serve_in_child)
    child.start()
    child.join()
    assert child.exitcode == -signal.SIGTERM
"""


@pytest.mark.slow
@pytest.mark.newest_python
@pytest.mark.every_python
def test_a_fork_has_the_default_action_from_its_start_until_it_serves(tmp_path):
    ended = run(PRELUDE + FORKS, tmp_path)

    assert ended.returncode == 0, ended.stderr
    assert saved_totals(tmp_path)["two"] == "5"
