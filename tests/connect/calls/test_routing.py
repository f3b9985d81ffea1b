"""What a sender tells the election about its calls, and concludes from the election's state."""

from types import SimpleNamespace

import pytest

from dengine_sm._connect.calls import sender as sender_module
from dengine_sm._connect.custom.sender import CustomSender
from dengine_sm._connect.election.fingerprint import GivesWay
from dengine_sm._connect.election.rules import Action, Happened
from dengine_sm.application._hosted.connect.call import MachineCall
from dengine_sm.application._hosted.connect.sender import MachineSender
from dengine_sm.client import Client

NODE = SimpleNamespace(machine_class=SimpleNamespace(version=1))


class Election:
    """Stands for the election and its state, and records the events that it is told of."""

    def __init__(self, path):
        self.worker = self
        self.directory = SimpleNamespace(path=path, command_socket=path / "s", has_own_log=True)
        self.membership = SimpleNamespace(has_commanded=False)
        self.own = SimpleNamespace(primary=None, code=SimpleNamespace(gives_way=GivesWay.NO))
        self.node = None
        self.action = Action.NOTHING
        self.events = []

    def find_node(self, is_known):
        self.was_known = is_known
        return self.node

    def note_command(self):
        self.events.append(Happened.COMMAND_CALLED)

    def report_call(self, event):
        self.events.append(event)

    def report(self, event):
        return self.action


@pytest.fixture
def election(tmp_path):
    return Election(tmp_path)


@pytest.fixture
def sender(election, tmp_path):
    return MachineSender(Client(f"unix:{tmp_path}/unused"), election)


def call_of_version_2(*, is_task=False):
    return MachineCall([2, "add", []], b"", "", is_task)


@pytest.mark.parametrize(
    ("node", "has_commanded", "are_tasks", "events"),
    [
        (None, False, [True, False], [Happened.COMMAND_CALLED, Happened.OWN_CODE_NEEDED]),
        (None, True, [False], [Happened.OWN_CODE_NEEDED]),
        (None, False, [True], []),
        (NODE, False, [False], [Happened.COMMAND_CALLED]),
        (NODE, True, [False], []),
    ],
)
def test_the_commands_of_tasks_do_not_count_in_the_election(
    sender, election, node, has_commanded, are_tasks, events
):
    election.node = node
    election.membership.has_commanded = has_commanded

    assert sender.route([call_of_version_2(is_task=is_task) for is_task in are_tasks]) is node
    assert election.events == events


@pytest.mark.parametrize("may_have_run", [False, True])
def test_the_election_learns_whether_the_calls_may_have_run(sender, election, may_have_run):
    call = call_of_version_2()
    call.may_have_run = may_have_run

    sender.route([call])

    assert election.was_known != may_have_run


def test_a_task_sends_the_deployed_version_unless_its_process_may_deploy(sender, election):
    calls = [call_of_version_2(is_task=True), call_of_version_2()]
    for node, action, versions in [
        (NODE, Action.NOTHING, [1, 2]),
        (NODE, Action.DEPLOY, [2, 2]),
        (None, Action.NOTHING, [2, 2]),
    ]:
        election.node = node
        election.action = action

        sender.route(calls)

        assert [call.version for call in calls] == versions


@pytest.mark.parametrize(
    ("has_commanded", "gives_way", "may_send"),
    [
        (True, GivesWay.NO, True),
        (True, GivesWay.OUTDATED, True),
        (True, GivesWay.AWAITS_DEPLOY, False),
        (False, GivesWay.NO, False),
    ],
)
def test_no_command_skips_the_election_while_that_has_to_know_of_it(
    sender, election, has_commanded, gives_way, may_send
):
    election.membership.has_commanded = has_commanded
    election.own.code.gives_way = gives_way

    assert sender.may_send_directly("the primary worker's code") == may_send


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

    assert CustomSender(sender.client, election, "sum/1", ()).uses_sessions_here != has_own_log


def test_a_connection_to_servers_has_no_election_to_ask(tmp_path):
    sender = MachineSender(Client(f"unix:{tmp_path}/unused"), None)

    assert sender.route([call_of_version_2()]) is None
    assert not sender.is_outage()
    assert not sender.hands_over
