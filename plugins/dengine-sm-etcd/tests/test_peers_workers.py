"""The keeper that an application starts, and a start that waits for the other hosts."""

import asyncio
import os
import re
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest
from dengine_sm_etcd._peers.directory import is_locked
from dengine_sm_etcd._peers.keeper import LINGER_S
from support.cli import cli
from support.peers import CLI, end_processes_in, skip_without_etcd
from support.polling import until, until_async
from support.ports import reserved_ports

from dengine_sm import NodeBuilder, NodeConfig, connect
from dengine_sm.config import LogSection
from dengine_sm.errors import ClientError, CommitLogError, NotRunningError

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
GUIDE = (ROOT / "docs/operate/peers.md").read_text()
[SHOP] = re.findall(r"```py\n(.*?)```", GUIDE, re.S)
ONLY_THE_CLASS = SHOP.partition("with connect")[0]


def start_worker(peers, key, url, code=SHOP):
    if not (program := peers.root / "shop.py").exists():
        program.write_text(code)
    return peers.spawn(key, sys.executable, program, LOG=url)


def counts(peers, key):
    return [*map(int, re.findall(r"(?m)^\d+$", peers.output(key)))]


def until_sold(peers, key):
    earlier = counts(peers, key)
    until(lambda: counts(peers, key) != earlier or peers.processes[key].poll(), interval_s=0.1)
    assert peers.processes[key].poll() is None, peers.output(key)


def test_the_guide_forms_a_cluster_on_one_computer(tmp_path):
    skip_without_etcd()
    (tmp_path / "shop.py").write_text(SHOP)
    [commands] = re.findall(r"```sh\n(PEERS=.*?)```", GUIDE, re.S)
    check = 'until dengine-sm peers status "$PEERS" && grep -qx 9 printed; do sleep 2; done'
    variables = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}

    with reserved_ports() as port, (tmp_path / "printed").open("a") as printed:
        commands = re.sub(r"127\.0\.0\.(\d|\$n)", rf"\g<0>:{port}", commands)
        script = f"trap 'kill -9 $(jobs -p); wait' EXIT\n{commands}{check}"
        try:
            shell = "timeout", "200", "bash", "-ec", script
            subprocess.run(shell, cwd=tmp_path, env=variables, stdout=printed, check=True)
        finally:
            end_processes_in(tmp_path)

    sold = re.findall(r"(?m)^\d+$", (tmp_path / "printed").read_text())
    assert len(sold) == len(set(sold)) > 6


def test_the_readme_and_the_unit_have_the_commands_of_the_guide():
    [commands] = re.findall(r"```sh\n(export LOG.*?)```", (ROOT / "README.md").read_text(), re.S)
    unit = (ROOT / "deploy/dengine-sm-peers.service").read_text()

    assert all(line.partition("  #")[0] in GUIDE for line in commands.splitlines())
    cli(*re.search("ExecStart=(.*)", unit)[1].split()[1:], "--help")


def test_a_keeper_serves_all_workers_and_logs_and_ends_after_the_last(peers):
    peers.init()
    start_worker(peers, "primary", peers.url(0))
    peers.start(1, 2)
    until_sold(peers, "primary")
    start_worker(peers, "standby", peers.url(0))
    until_sold(peers, "standby")
    peers.until_voting()
    keeper = peers.keeper(0)

    peers.processes["primary"].kill()
    start_worker(peers, "other log", peers.url(0, "stock"))
    until_sold(peers, "other log")
    until_sold(peers, "standby")
    assert (counts(peers, "other log")[0], peers.keeper(0)) == (1, keeper)

    keeper.kill()
    until(lambda: peers.keeper(0) not in (None, keeper), interval_s=0.3)
    peers.until_voting()

    peers.processes["standby"].kill()
    peers.processes["other log"].kill()
    peers.until_problem(0, "no keeper runs there")
    assert peers.etcd(0) is None


def test_a_keeper_gives_way_to_new_settings_and_to_the_command_member(peers):
    peers.init()
    worker = start_worker(peers, "old", peers.url(0))
    peers.start(1, 2)
    peers.until_voting()

    start_worker(peers, "new", peers.url(0) + "&quota_bytes=1000000000")
    until_sold(peers, "new")
    worker.kill()

    def has_the_new_quota():
        etcd = peers.etcd(0)
        return etcd is not None and "=1000000000" in str(etcd.as_dict(["cmdline"]))

    until(has_the_new_quota, interval_s=0.3)

    peers.start(0)
    peers.until_printed(0, "its member votes")
    assert peers.spawn("second", *CLI, "peers", "member", peers.url(0)).wait() == 3

    peers.stop(0)
    peers.until_printed("new", "start 'dengine-sm peers member URL' again")
    until_sold(peers, "new")
    assert not is_locked(peers.data(0))


def test_at_sigterm_a_keeper_waits_for_its_workers_and_hands_over(peers):
    peers.init()
    for number in peers.listed:
        start_worker(peers, number, peers.url(number))

    def stop_the_leader():  # on a busy computer, another member may win an election meanwhile
        rows = peers.until_voting()
        leader = next((one for one in rows if rows[one]["state"] == "leader"), 0)
        etcd, began_s = peers.etcd(leader), time.monotonic()
        etcd.parent().terminate()
        etcd.wait()
        assert time.monotonic() - began_s >= LINGER_S
        return "has handed its leadership" in (peers.data(leader) / "keeper.log").read_text()

    until(stop_the_leader)
    for number in peers.listed:
        until_sold(peers, number)


def test_a_busy_port_is_an_error_of_the_start(peers):
    peers.init()

    with socket.create_server(("127.0.0.1", peers.port + 1)):
        peers.start(0)  # a failed `member` must not keep the application from trying
        assert peers.processes[0].wait() == 3
        start_worker(peers, 0, peers.url(0)).wait()

    assert f"ConfigError: cannot listen on 127.0.0.1:{peers.port + 1}" in peers.output(0)


WITH_A_HANDLER = """
import asyncio, signal
from dengine_sm import connect_async

for number in (signal.SIGTERM, signal.SIGINT):  # as in a web server
    signal.signal(number, lambda *_: print("own handler", flush=True))

async def main():
    await asyncio.gather(*(connect_async(Shop, os.environ["LOG"]).serve() for _ in "12"))
"""


@pytest.mark.parametrize(
    ("start", "number", "code"),
    [
        ("connect(Shop, os.environ['LOG'], timeout_s=0.1).serve()", signal.SIGTERM, 143),
        ("asyncio.run(main())", signal.SIGINT, -signal.SIGINT),
        (None, signal.SIGTERM, 0),
    ],
    ids=["blocking", "async", "run"],
)
def test_a_start_outlasts_the_timeout_and_ends_at_a_signal(start, number, code, peers):
    peers.init()
    url = peers.url(0) + "&timeout_s=0.1"
    if start:
        process = start_worker(peers, 0, url, ONLY_THE_CLASS + WITH_A_HANDLER + start)
    else:
        process = peers.spawn(0, *CLI, "run", "--target", url, "--listen", "127.0.0.1:0")
    peers.until_printed(0, f"{peers.host(1)}: no keeper runs there")
    peers.start(1)
    peers.until_printed(0, f"{peers.host(1)}: it has no data yet")

    process.send_signal(number)

    assert process.wait(120) == code, peers.output(0)
    assert ("own handler" in peers.output(0)) == bool(start)


async def test_a_waiting_node_ends_at_its_shutdown_event_or_its_limit(peers, caplog):
    peers.init()
    shutdown = asyncio.Event()

    def node(limit):
        url = f"{peers.url()}&start_timeout_s={limit}"
        return NodeBuilder(NodeConfig(log=LogSection(url=url)), shutdown).build()

    with pytest.raises(CommitLogError, match="no keeper runs there"):
        await node("0.1").start()

    caplog.clear()
    starting = asyncio.create_task(node("1h").start())
    await until_async(lambda: "waits for a majority" in caplog.text)
    shutdown.set()
    with pytest.raises(NotRunningError, match="shut down while it waited"):
        await starting


class Echo:
    snapshot_format = "Echo/1"

    def apply(self, command):
        return command

    def query(self, query):
        return query

    def save(self, path):
        path.write_text("")

    def load(self, path):
        path.read_text()


def test_calls_and_tools_keep_their_timeouts(peers):
    peers.init()
    url = f"{peers.url()}&start_timeout_s=1h&timeout_s=0.1"
    echo = connect(Echo, url, timeout_s=0.5)

    try:
        with pytest.raises(ClientError):
            echo.execute(b"command")
    finally:
        echo.close()

    assert "no keeper runs there" in cli("get", "key", "--target", url, code=5).output
