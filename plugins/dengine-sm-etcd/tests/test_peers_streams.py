"""When a keeper restarts or moves its member: the rules, and the kernel's tables."""

import ctypes
import errno
import os
import socket
import struct
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import attrs
import pytest
from dengine_sm_etcd._peers import addresses, host, sockets
from dengine_sm_etcd._peers.directory import Record
from dengine_sm_etcd._peers.greeting import Silence
from dengine_sm_etcd._peers.rules import (
    StreamView,
    reason_to_restart,
    restart_wait_s,
    restarts_in_vain,
)
from dengine_sm_etcd._peers.sockets import Backlog, Connection, backlogs, stuck_connections
from peers_model import greeting_of
from support.polling import until

from dengine_sm import ConfigError
from dengine_sm.plugin_support import log_options

pytestmark = pytest.mark.newer_etcd

HOSTS = "a:9379", "b:9379", "c:9379"
A, B, C = HOSTS
IPS = {B: ["fd00::2", "10.0.0.2"], C: ["10.0.0.3"]}
SO_ATTACH_FILTER = 26

needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs the tables of Linux")


def stream_to(ip):
    return Connection(9380, ip, 50_000)


def view_of(*stuck, silent=(), minor=5, size_bytes=100, **changes):
    others = {
        one: Silence("down")
        if one in silent
        else greeting_of(Record(host=one, disk_id=one), HOSTS, minor)
        for one in IPS
    }
    view = StreamView(
        host=A,
        etcd_minor=minor,
        votes=False,
        stuck=dict.fromkeys(stuck, size_bytes),
        others=others,
        addresses={one: ips for one, ips in IPS.items() if one not in silent},
        restarts=0,
        since_restart_s=0,
        has_voted_since=False,
    )
    return attrs.evolve(view, **changes)


def test_the_reason_names_the_hosts_that_answer_although_their_streams_are_stuck():
    view = view_of(stream_to("10.0.0.2"), stream_to("10.0.0.3"), silent=[C])

    assert reason_to_restart(view) == (
        "it does not vote, and its Raft connections to b:9379 are stuck, although new connections "
        "get through"
    )


@pytest.mark.parametrize(
    "view",
    [
        pytest.param(view_of(stream_to("fd00::2"), silent=[C]), id="any address of a name"),
        pytest.param(view_of(Connection(50_000, "10.0.0.2", 9380)), id="a dialled connection"),
        pytest.param(view_of(stream_to("10.9.9.2")), id="NAT, and all answer"),
        pytest.param(
            view_of(stream_to("10.9.9.2"), stream_to("10.9.9.3"), silent=[C]),
            id="NAT, and more streams than silent hosts",
        ),
        pytest.param(view_of(stream_to("10.0.0.2"), etcd_minor=4), id="only the others on 3.5"),
        pytest.param(view_of(stream_to("10.0.0.2"), restarts=2, since_restart_s=60), id="waited"),
    ],
)
def test_a_member_is_restarted(view):
    assert reason_to_restart(view)


@pytest.mark.parametrize(
    "view",
    [
        pytest.param(view_of(since_restart_s=1e6), id="no vote for long, but nothing is stuck"),
        pytest.param(view_of(stream_to("10.0.0.2"), votes=True), id="it votes"),
        pytest.param(view_of(stream_to("10.0.0.3"), silent=[C]), id="that host is down"),
        pytest.param(
            view_of(stream_to("10.9.9.3"), Connection(50_000, "10.0.0.3", 9380), silent=[C]),
            id="that host may be down, behind NAT",
        ),
        pytest.param(
            view_of(stream_to("10.0.0.2"), stream_to("10.0.0.3"), silent=[B, C]), id="cut off"
        ),
        pytest.param(view_of(Connection(9379, "10.0.0.2", 50_000)), id="a client's connection"),
        pytest.param(view_of(Connection(50_000, "10.9.9.2", 9380)), id="dialled an old address"),
        pytest.param(view_of(stream_to("10.0.0.2"), minor=4), id="etcd 3.4 dials again"),
        pytest.param(view_of(stream_to("10.0.0.2"), restarts=2, since_restart_s=59), id="too soon"),
    ],
)
def test_a_member_is_spared(view):
    assert reason_to_restart(view) == ""


@pytest.mark.parametrize(
    ("has_voted", "size_bytes", "since_s", "expected"),
    [(False, 100, 5000, 3), (True, 100, 1, 0), (True, 1500, 700, 3), (True, 1500, 5000, 0)],
)
def test_a_vote_ends_the_waits_unless_only_large_messages_are_soon_stuck_again(
    has_voted, size_bytes, since_s, expected
):
    view = view_of(stream_to("10.0.0.2"), size_bytes=size_bytes, restarts=3)
    view = attrs.evolve(view, has_voted_since=has_voted, since_restart_s=since_s)

    assert restarts_in_vain(view) == expected


def test_each_further_restart_waits_twice_as_long_up_to_ten_minutes():
    waits_s = [*map(restart_wait_s, [*range(8), 100_000])]

    assert waits_s == [0, 30, 60, 120, 240, 480, 600, 600, 600]


@contextmanager
def connected(ip, listening_on=None):
    """Yield the accepted end, the other end, and the first as the tables should show it."""
    bound = listening_on or ip
    if not addresses.is_local(bound):
        pytest.skip("needs IPv6")

    family = addresses.family_of(bound)
    with ExitStack() as stack:
        listener = socket.create_server((bound, 0), family=family, dualstack_ipv6=bound != ip)
        port = stack.enter_context(listener).getsockname()[1]
        receiver = stack.enter_context(socket.create_connection((ip, port)))
        sender = stack.enter_context(listener.accept()[0])
        yield sender, receiver, Connection(port, ip, receiver.getsockname()[1])


def backlog_of(connection):
    """A table that changes while it is read may lack a row."""
    return until(lambda: backlogs(os.getpid()).get(connection))


def drop_packets_to(receiver):
    """Attach a filter whose only instruction keeps no byte of a packet."""
    program = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))
    description = struct.pack("HP", 1, ctypes.addressof(program))
    receiver.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, description)


@needs_linux
@pytest.mark.parametrize(
    ("ip", "listening_on"), [("127.0.0.1", None), ("::1", None), ("127.0.0.1", "::ffff:127.0.0.1")]
)
def test_the_tables_count_unanswered_attempts(ip, listening_on):
    with connected(ip, listening_on) as (sender, receiver, connection):
        until(lambda: backlogs(os.getpid()).get(connection) == Backlog(0, 0))

        drop_packets_to(receiver)
        sender.send(bytes(300))

        until(lambda: backlog_of(connection).attempts)
        assert backlog_of(connection).size_bytes == 300


@needs_linux
@pytest.mark.slow
def test_lost_packets_make_a_connection_stuck_and_a_receiver_that_never_reads_does_not():
    with (
        connected("127.0.0.1") as (to_paused, _, paused),
        connected("127.0.0.1") as (to_lost, receiver, lost),
        subprocess.Popen(["cat"], stdin=subprocess.PIPE) as other_process,
    ):
        to_paused.setblocking(False)
        with suppress(BlockingIOError):
            while True:
                to_paused.send(bytes(1 << 16))
        drop_packets_to(receiver)
        to_lost.send(b"x")
        assert lost not in stuck_connections(os.getpid())

        until(lambda: lost in stuck_connections(os.getpid()), interval_s=0.2)

        assert backlog_of(paused).attempts <= 1
        assert stuck_connections(other_process.pid) == {}


@needs_linux
@pytest.mark.parametrize("number", [errno.EADDRNOTAVAIL, errno.EADDRINUSE, errno.EPERM])
def test_an_idle_connection_is_stuck_only_if_its_address_is_certainly_gone(number, monkeypatch):
    with connected("127.0.0.1") as (_, _, connection):
        monkeypatch.setattr(addresses, "_bind_error", lambda _: OSError(number, "refused"))

        assert backlog_of(connection).is_stuck == (number == errno.EADDRNOTAVAIL)


@needs_linux
def test_nothing_is_stuck_in_a_process_that_has_ended():
    with subprocess.Popen(["true"]) as process:
        process.wait()

    assert stuck_connections(process.pid) == {}


@pytest.mark.parametrize("table", [None, "title\n0: 0100007F:24A4 01\n"])
def test_nothing_is_stuck_if_the_tables_are_hidden_or_have_other_columns(
    table, tmp_path, monkeypatch
):
    monkeypatch.setattr(sockets, "Path", lambda _process: tmp_path)
    Path(tmp_path, "fd").mkdir()
    Path(tmp_path, "net").mkdir()
    if table:
        Path(tmp_path, "net/tcp").write_text(table)

    assert stuck_connections(1) == {}


@needs_linux
def test_a_keeper_does_not_move_to_loopback_while_the_other_names_do_not_resolve(monkeypatch):
    for module in (addresses, host):
        monkeypatch.setattr(module, "resolved", lambda name: ["127.0.1.1"] * (name == "a"))
    options = log_options("peers", "peers://a,b,c?secret_file=/s&data=/d&me=a")

    assert host.next_ip(options, "127.0.0.9") == "127.0.1.1"
    with pytest.raises(ConfigError, match=r"a is now the loopback address 127\.0\.1\.1"):
        host.next_ip(options, "192.0.2.1")
