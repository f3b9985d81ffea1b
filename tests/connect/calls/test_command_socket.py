"""The bytes on the command socket, and what each end concludes from them."""

import asyncio
import signal
import socket
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest

from dengine_sm import ApplyResult, ClientError, Outcome
from dengine_sm._base.codec import encode
from dengine_sm._connect.calls import command_socket
from dengine_sm._connect.calls.command_socket import (
    Answer,
    CommandClient,
    CommandServer,
    SocketPool,
    framed,
    send_batch,
)
from dengine_sm.errors import ProposalOutcomeUnknown
from dengine_sm.node._state.session_table import Refusal

DONE = framed(Answer.APPLIED, b"done")


class Socket(socket.socket):
    """A socket whose methods a test can replace."""


@pytest.fixture
def link(monkeypatch):
    """Return a function that prepares the next connection, with the primary worker's answer."""

    def connect(path):
        if not prepared:
            raise ConnectionRefusedError(path)
        return prepared.pop(0)

    def link(answer=b""):
        near, primary = socket.socketpair()
        caller = stack.enter_context(Socket(fileno=near.detach()))
        stack.enter_context(primary).setblocking(False)
        primary.sendall(answer)
        prepared.append(caller)
        return SimpleNamespace(caller=caller, primary=primary)

    prepared = []
    monkeypatch.setattr(command_socket, "_unix", SimpleNamespace(connect=connect))
    with ExitStack() as stack:
        yield link


@pytest.fixture
def client(link):
    with closing(CommandClient("socket", 60)) as client:
        yield client


def is_closed(connection):
    return connection.fileno() == -1


# The caller's end


@pytest.mark.parametrize(
    ("options", "head"),
    [
        ({}, b"\x00\0\0\3"),
        ({"is_query": True}, b"\x80\0\0\3"),
        ({"is_query": True, "may_be_stale": True}, b"\xc0\0\0\3"),
    ],
)
def test_a_request_begins_with_its_kind_and_size(client, link, options, head):
    ends = link(DONE)

    client.send(b"add", **options)

    assert ends.primary.recv(100) == head + b"add"


@pytest.mark.parametrize("chunk_bytes", [1, 5, 100])
@pytest.mark.parametrize(
    ("answer", "result"),
    [
        (b"\0\0\0\2\0ok", ApplyResult(0, Outcome.APPLIED, b"ok")),
        (b"\0\0\0\0\0", ApplyResult(0, Outcome.APPLIED, None)),
        (b"\0\0\0\2\1no", ApplyResult(0, Outcome.REJECTED, b"no")),
        (b"\0\0\0\0\2", None),
    ],
)
def test_an_answer_may_arrive_in_parts(client, link, monkeypatch, chunk_bytes, answer, result):
    monkeypatch.setattr(command_socket, "CHUNK_BYTES", chunk_bytes)
    link(answer).primary.shutdown(socket.SHUT_WR)

    assert client.send(b"add") == result


@pytest.mark.parametrize(
    ("answer", "text"),
    [
        (b"", "the node has stopped"),
        (DONE[:3], "the node has stopped"),
        (DONE[:-1], "the node has stopped"),
        (b"\0\0\0\4\3lost", "lost"),
    ],
)
def test_a_command_that_was_sent_and_has_no_result_may_have_run(client, link, answer, text):
    link(answer).primary.shutdown(socket.SHUT_WR)

    with pytest.raises(ProposalOutcomeUnknown, match=f"^{text}$"):
        client.send(b"add")


def test_a_command_that_could_not_be_sent_has_not_run(client, link):
    assert client.send(b"nobody listens") is None

    ends = link()
    ends.primary.close()
    assert client.send(b"the primary worker has hung up") is None
    assert is_closed(ends.caller)


def test_a_request_above_the_largest_size_is_not_sent(client, link, monkeypatch):
    monkeypatch.setattr(command_socket, "MOST_BYTES", 3)
    ends = link(DONE)

    assert client.send(b"four") is None
    assert client.send(b"add").value == b"done"
    assert ends.primary.recv(100) == b"\0\0\0\3add"


def test_requests_share_a_connection_and_may_replace_its_timeout(client, link):
    ends = link()
    for timeout_s, expected_s in (None, 60), (70, 70), (None, 70):
        ends.primary.sendall(DONE)

        assert client.send(b"add", timeout_s).value == b"done"
        assert ends.caller.gettimeout() == expected_s

    client.close()
    assert is_closed(ends.caller)


@pytest.mark.parametrize(
    ("error", "expected", "text"),
    [
        (TimeoutError(), ProposalOutcomeUnknown, "the node does not answer"),
        (KeyboardInterrupt("Ctrl-C"), KeyboardInterrupt, "Ctrl-C"),
    ],
)
def test_a_late_answer_never_reaches_the_next_command(client, link, error, expected, text):
    def fail(size):
        raise error

    first = link(framed(Answer.APPLIED, b"late"))
    first.caller.recv = fail
    link(DONE)

    with pytest.raises(expected, match=text):
        client.send(b"first")

    assert is_closed(first.caller)
    assert client.send(b"second").value == b"done"


def test_the_timeout_of_a_signal_handler_reaches_the_caller(client, link):
    def time_out(number, frame):
        raise TimeoutError("of the framework")

    link().caller.recv = lambda size: signal.raise_signal(signal.SIGUSR1)
    usual_handler = signal.signal(signal.SIGUSR1, time_out)
    try:
        with pytest.raises(TimeoutError, match="of the framework"):
            client.send(b"add")
    finally:
        signal.signal(signal.SIGUSR1, usual_handler)


# The pool


def test_a_pool_lends_each_connection_to_one_caller_at_a_time():
    pool = SocketPool("socket", 60, 2)
    assert not pool.is_in_use

    first = pool.take()
    assert pool.is_in_use
    second = pool.take_or_add()
    assert pool.take() is None
    third = pool.take_or_add()
    assert len({first, second, third} - {None}) == 3

    pool.put_back(first)
    pool.put_back(second)
    assert pool.is_in_use
    pool.put_back(third)
    assert not pool.is_in_use
    assert pool.take_or_add() is third


def test_a_pool_without_a_path_lends_nothing():
    assert SocketPool("", 60, 2).take() is None


def test_closing_a_pool_disconnects_its_idle_connections(link):
    pool = SocketPool("socket", 60, 1)
    ends = link(DONE)
    client = pool.take()
    client.send(b"add")

    pool.put_back(client)
    assert not is_closed(ends.caller)

    pool.close()
    assert is_closed(ends.caller)


@pytest.fixture
def closed_meanwhile(link):
    """A borrowed connection, whose pool is closed just before its answer arrives."""

    def recv(size):
        pool.close()
        try:
            ends.primary.send(DONE, command_socket.NO_SIGNAL)
        except OSError:
            return b""
        return socket.socket.recv(ends.caller, size)

    pool = SocketPool("socket", 60, 1)
    ends = link()
    ends.caller.recv = recv
    client = pool.take()
    yield client

    pool.put_back(client)
    assert is_closed(ends.caller)


def test_closing_a_pool_fails_a_waiting_query(closed_meanwhile):
    with pytest.raises(ProposalOutcomeUnknown):
        closed_meanwhile.send(b"read", is_query=True)


def test_closing_a_pool_lets_a_waiting_command_get_its_answer(closed_meanwhile):
    assert closed_meanwhile.send(b"add").value == b"done"


# The primary worker's end


class Transport(asyncio.Transport):
    written = b""
    is_aborted = False

    def write(self, data):
        self.written += data

    def abort(self):
        self.is_aborted = True

    def is_closing(self):
        return self.is_aborted


class Recorder(CommandServer):
    def __init__(self):
        self.transports = set()
        self.transport = Transport()
        self.requests = []
        super().__init__(None, self.transports)
        self.connection_made(self.transport)

    def _run(self, command):
        self.requests.append(command)

    def _ask(self, query, may_be_stale):
        self.requests.append((query, may_be_stale))
        super()._ask(query, may_be_stale)


def test_the_primary_worker_knows_its_open_connections():
    server = Recorder()
    assert server.transports == {server.transport}

    server.connection_lost(None)
    assert not server.transports


@pytest.mark.parametrize(
    ("data", "request_", "answer"),
    [
        (b"\x00\0\0\3add", b"add", b""),
        (b"\x00\0\0\0", b"", b""),
        (b"\x80\0\0\3get", (b"get", False), b"\0\0\0\0\2"),
        (b"\xc0\0\0\3get", (b"get", True), b"\0\0\0\0\2"),
    ],
)
def test_a_request_runs_once_when_its_last_byte_has_arrived(data, request_, answer):
    server = Recorder()
    for byte in data[:-1]:
        server.data_received(bytes([byte]))
    assert server.requests == []

    server.data_received(data[-1:])
    server.data_received(data)

    assert server.requests == [request_] * 2
    assert server.transport.written == answer * 2


@pytest.mark.parametrize(
    ("head", "hangs_up"),
    [(b"\x10\0\0\0", False), (b"\x10\0\0\1", True), (b"\x90\0\0\1", True), (b"\x40\0\0\0", True)],
)
def test_the_primary_worker_hangs_up_on_a_request_above_the_largest_size(head, hangs_up):
    server = Recorder()

    server.data_received(head)

    assert server.transport.is_aborted == hangs_up
    assert server.requests == []


def test_nothing_is_written_to_a_connection_that_is_closing():
    server = Recorder()
    server.transport.abort()

    server.write_outcomes([])

    assert server.transport.written == b""


# Batches


def answer_with(outcomes):
    server = Recorder()
    server.write_outcomes(outcomes)
    return server.transport.written


def test_the_outcomes_of_a_batch_arrive_in_order_and_with_their_types(client, link):
    results = [
        ApplyResult(7, Outcome.APPLIED, b"ok"),
        ApplyResult(8, Outcome.APPLIED, None),
        ApplyResult(9, Outcome.REJECTED, b""),
        Refusal(10, Outcome.REJECTED, b"session unknown"),
    ]
    errors = [
        ClientError("no room", code="UNAVAILABLE"),
        ClientError("no answer", code="UNKNOWN", outcome_known=False),
    ]
    ends = link(answer_with(results + errors))
    commands = [b"a", b"b", b"c", b"d", b"e", b"f"]

    outcomes = send_batch(client, b"prefix", commands)

    assert ends.primary.recv(100)[4:] == b"prefix" + encode(commands)
    assert outcomes[:4] == results
    assert [*map(type, outcomes)] == [*map(type, results + errors)]
    assert [(str(error), error.code, error.outcome_known) for error in outcomes[4:]] == [
        ("no room", "UNAVAILABLE", True),
        ("no answer", "UNKNOWN", False),
    ]


@pytest.mark.parametrize("flags", [[True, True], [True, False], [False, False]])
def test_the_errors_of_a_batch_are_lasting_only_if_all_of_them_are(client, link, flags):
    link(answer_with([ClientError("no", code="UNAVAILABLE", is_lasting=flag) for flag in flags]))

    errors = send_batch(client, b"", [b"a", b"b"])

    assert [error.is_lasting for error in errors] == [all(flags)] * 2


def test_a_batch_has_not_run_if_it_was_not_sent_and_is_otherwise_in_doubt(client, link):
    assert send_batch(client, b"", [b"a", b"b"]) is None

    link().primary.shutdown(socket.SHUT_WR)
    outcomes = send_batch(client, b"", [b"a", b"b"])

    assert [*map(type, outcomes)] == [ProposalOutcomeUnknown] * 2
