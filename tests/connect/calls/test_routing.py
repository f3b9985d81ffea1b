"""What a sender tells the election about its calls, and concludes from the election's state."""

from functools import partial
from types import SimpleNamespace

import pytest

from dengine_sm._connect.application.call import MachineCall
from dengine_sm._connect.application.sender import MachineSender
from dengine_sm._connect.calls import sender as sender_module
from dengine_sm._connect.custom.sender import CustomSender
from dengine_sm.client import Client

NODE = SimpleNamespace(machine_class=SimpleNamespace(version=1))


class Election:
    """Stands for the election and its state."""

    def __init__(self, path):
        self.worker = self
        self.directory = SimpleNamespace(path=path, command_socket=path / "s", has_own_log=True)
        self.membership = SimpleNamespace(is_put_off=False)
        self.own = SimpleNamespace(primary=None)
        self.node = None

    def find_node(self, is_known):
        self.was_known = is_known
        return self.node


@pytest.fixture
def election(tmp_path):
    return Election(tmp_path)


@pytest.fixture
def sender(election, tmp_path):
    return MachineSender(partial(Client, f"unix:{tmp_path}/unused"), 10.0, election)


def call_of_version_2():
    return MachineCall([2, "add", []], b"", "")


@pytest.mark.parametrize("may_have_run", [False, True])
def test_the_election_learns_whether_the_calls_may_have_run(sender, election, may_have_run):
    call = call_of_version_2()
    call.may_have_run = may_have_run

    sender.route([call])

    assert election.was_known != may_have_run


def test_no_command_is_sent_before_a_membership_file_that_was_put_off(sender, election):
    created = []
    election.membership = SimpleNamespace(is_put_off=True, create=lambda: created.append(True))

    assert not sender.may_send_directly("the primary worker's code")
    sender.route([call_of_version_2()])

    assert created


@pytest.mark.parametrize(
    ("node", "primary", "has_own_log", "cause", "is_outage"),
    [
        (None, None, True, "", True),
        (NODE, None, True, "of an earlier log", False),
        (None, "its code", False, "", False),
        (None, "its code", False, "no route", True),
    ],
)
def test_an_outage_is_a_missing_node_or_an_unreachable_shared_log(
    sender, election, monkeypatch, node, primary, has_own_log, cause, is_outage
):
    monkeypatch.setattr(sender_module, "noted_cause", lambda _: cause)
    election.node = node
    election.own.primary = primary
    election.directory.has_own_log = has_own_log

    assert sender.is_outage() == is_outage


def test_only_a_worker_on_a_shared_log_hands_batches_over(sender, election):
    assert not sender.hands_over

    election.directory.has_own_log = False
    assert sender.hands_over


@pytest.mark.parametrize("has_own_log", [False, True])
def test_a_custom_command_needs_a_session_in_its_own_node_only_on_a_shared_log(
    sender, election, has_own_log
):
    election.directory.has_own_log = has_own_log

    custom_sender = CustomSender(partial(Client, "unix:unused"), 10.0, election, "sum/1", ())

    assert custom_sender.uses_sessions_here != has_own_log


def test_a_connection_to_servers_has_no_election_to_ask(tmp_path):
    sender = MachineSender(partial(Client, f"unix:{tmp_path}/unused"), 10.0, None)

    assert sender.route([call_of_version_2()]) is None
    assert not sender.is_outage()
    assert not sender.hands_over
