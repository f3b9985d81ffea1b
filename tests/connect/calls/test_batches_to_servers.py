"""`execute_many` to the addresses of servers: few requests, in order and at most once."""

import socket
import threading
from contextlib import ExitStack, closing, suppress

import pytest
from connect.calls.journals import BytesJournal, Journal, Writer, counting
from connect.calls.journals import machine as machine
from connect.calls.journals import new_writer as new_writer
from connect.calls.journals import steady_sizes as steady_sizes
from connect.variants import connecting as connecting
from support.polling import until
from support.ports import free_port
from support.urls import url as url

from dengine_sm import BatchError, NodeConfig, Rejected, connect
from dengine_sm.config import LogSection, NodeSection, ServerSection

pytestmark = pytest.mark.usefixtures("steady_sizes")
only_blocking = pytest.mark.parametrize("connecting", [connect])
MARK = 987_654_321
"""The number of the command at which a `Relay` fails."""


class Relay:
    """A second address of a server, which passes one connection on until a request has `mark`.

    The relay then drops its client. It keeps that request until `deliver` is called.
    """

    def __init__(self, server_address, mark, delivers_at_once):
        host, port = server_address.split(":")
        self._server = socket.create_connection((host, int(port)))
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._mark = mark
        self._delivers_at_once = delivers_at_once
        self.held = b""
        self._thread = threading.Thread(target=self._pass_requests, daemon=True)
        self._thread.start()

    def deliver(self):
        self._server.sendall(self.held)

    def close(self):
        self._server.shutdown(socket.SHUT_RDWR)
        self._server.close()
        self._listener.close()

    def _pass_requests(self):
        client, _ = self._listener.accept()
        self._listener.close()
        threading.Thread(target=self._pass_answers, args=[client], daemon=True).start()

        with client:
            while (data := client.recv(1 << 20)) and self._mark not in data:
                self._server.sendall(data)
            self.held = data
            client.shutdown(socket.SHUT_RDWR)
        if self._delivers_at_once:
            self.deliver()

    def _pass_answers(self, client):
        with suppress(OSError):
            while data := self._server.recv(1 << 20):
                if not self.held:
                    client.sendall(data)


@pytest.fixture
def service(new_writer, tmp_path):
    server = ServerSection(listen=f"127.0.0.1:{free_port()}")
    writer = new_writer(NodeConfig(node=NodeSection(data_dir=tmp_path / "data"), server=server))
    writer.address = server.listen
    return writer.serve()


def requests_of(client, monkeypatch):
    """Return a list that gets the method of each request."""
    servers = client.queue.sender.grpc.client.servers
    usual = servers.call
    methods = []

    async def call(path, *arguments, **options):
        methods.append(path.rpartition("/")[2])
        return await usual(path, *arguments, **options)

    monkeypatch.setattr(servers, "call", call)
    return methods


def test_commands_and_their_sessions_share_requests(service, new_writer, monkeypatch):
    client = new_writer(service.address)
    requests = requests_of(client, monkeypatch)

    outcomes = client.note([*range(300), -1, 300], return_exceptions=True)

    assert isinstance(outcomes.pop(300), Rejected)
    assert outcomes == counting(301)
    assert len(requests) < 60
    assert service.read() == [*range(301)]


@pytest.mark.parametrize("machine", [BytesJournal])
def test_few_commands_share_a_time_limit_and_a_response(service, new_writer, monkeypatch):
    """Quick commands with small answers say nothing about the commands that follow them."""

    def send_envelopes(commands):
        sizes.append(len(commands))
        return usual(commands)

    client = new_writer(service.address)
    calls = client.queue.sender.grpc
    usual, sizes = calls.send_envelopes, []
    monkeypatch.setattr(calls, "send_envelopes", send_envelopes)

    assert client.note(range(600)) == counting(600)
    assert 1 < max(sizes) <= 64


@pytest.mark.parametrize("is_late", [False, True], ids=["lost answer", "late commit"])
def test_a_batch_runs_once_and_in_order_across_a_failover(service, new_writer, machine, is_late):
    numbers = [*range(40), MARK, *range(40, 80)]
    mark = MARK.to_bytes(4) if machine is Journal else b"%d" % MARK
    with closing(Relay(service.address, mark, delivers_at_once=not is_late)) as relay:
        client = new_writer(f"{relay.address},{service.address}")

        outcomes = client.note(numbers)

        assert relay.held
        if is_late:
            proposer = service.core.committer or service.core.proposer
            answered = sum(proposer.durations.counts)
            relay.deliver()
            until(lambda: sum(proposer.durations.counts) > answered)

    assert outcomes == counting(81)
    assert service.read() == numbers


@only_blocking
def test_a_batch_goes_on_in_new_sessions_if_the_node_has_lost_them(service, new_writer):
    client = new_writer(service.address)
    client.note(range(40))
    queue = client.queue
    queue._idle_sessions = [(session_id ^ 1 << 40, 0) for session_id, _ in queue._idle_sessions]
    newest = queue._idle_sessions[-1][0] ^ 1 << 40
    queue._idle_sessions.append((newest, 1000))  # the first attempt succeeds, and the next is large
    for session_id, _ in queue._idle_sessions[:-1]:
        queue.session_ids[session_id] = -1, queue.session_ids[newest][1]

    assert client.note(range(40, 100)) == counting(100)[40:]
    assert service.read() == [*range(100)]


class First(BytesJournal):
    snapshot_format = "journal/1"


class Lenient(BytesJournal):
    snapshot_format = "journal/2"
    readable_formats = ("journal/1",)
    same_commands_as = ("journal/1",)


class Strict(BytesJournal):
    snapshot_format = "journal/2"
    readable_formats = ("journal/1",)


@pytest.fixture
def hosts(url, tmp_path):
    """Yield a client of two addresses, and a function that serves a version at the next of them."""

    def connected(machine, where):
        writer = Writer(connect(machine, where), is_typed=False)
        stack.callback(writer.close)
        return writer

    def serve(machine):
        config = NodeConfig(
            node=NodeSection(data_dir=tmp_path / machine.__name__, name=machine.__name__),
            log=LogSection(url=url),
            server=ServerSection(listen=addresses.pop(0)),
        )
        return connected(machine, config).serve()

    addresses = [f"127.0.0.1:{free_port()}" for _ in range(2)]
    with ExitStack() as stack:
        yield connected(First, ",".join(addresses)), serve


@pytest.mark.slow
def test_a_batch_outlasts_a_switch(hosts):
    def numbers():
        yield from range(300)
        old.close()
        successors.append(serve(Lenient))
        successors[0].connection.switch_version()
        yield from range(300, 600)

    client, serve = hosts
    old, successors = serve(First), []

    assert client.note(numbers()) == counting(600)
    assert successors[0].read() == [*range(600)]


@pytest.mark.slow
def test_an_upgrade_without_the_old_rules_ends_a_batch_with_true_outcomes(hosts):
    def numbers():
        yield from range(300)
        old.close()
        successors.append(serve(Strict))
        yield from range(300, 600)

    client, serve = hosts
    old, successors = serve(First), []

    with pytest.raises(BatchError, match="journal/2") as raised:
        client.note(numbers())

    outcomes = raised.value.outcomes
    answers = [int(outcome) for outcome in outcomes if isinstance(outcome, bytes)]
    in_doubt = [outcome for outcome in outcomes if not getattr(outcome, "outcome_known", True)]
    ran = successors[0].read()
    assert answers == counting(len(answers))
    assert ran == [*range(len(ran))]
    assert 0 < len(answers) <= len(ran) <= min(300, len(answers) + len(in_doubt))
