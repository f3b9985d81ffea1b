"""Code without the old rules takes over on `peers`, whose hosts have started their own keepers."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from support.peers import local_peers
from support.polling import until
from support.programs import Program, Programs

pytestmark = pytest.mark.slow

OLD = """
from dengine_sm import SimpleStateMachine

class App(SimpleStateMachine):
    snapshot_format = "wallet/1"
    fee = 0
    total = 0

    def apply(self, command):
        self.total += int(command) - self.fee

    def query(self, query):
        return b"%d" % self.total

    def save(self, path):
        path.write_text(str(self.total))

    def load(self, path):
        self.total = int(path.read_text())
"""
NEW = f"""{OLD}
class App(App):
    snapshot_format = "wallet/2"
    readable_formats = ("wallet/1",)
    fee = 1
"""


class Hosts:
    """The applications of three hosts. Each starts its keeper, unless that has its own service."""

    def __init__(self, peers, programs):
        self.applications = {}
        self._peers = peers
        self._programs = programs

    def start(self, source, *numbers):
        """Start applications at the same time, and return what the `serve()` of each has given."""
        for number in numbers:
            self._programs.location = self._peers.url(number)
            self.applications[number] = self._programs.start(f"host{number}", source)

        started = [self.applications[number] for number in numbers]
        with ThreadPoolExecutor() as threads:
            return [*threads.map(lambda application: application("bool(db.serve())"), started)]

    def deposit(self, number):
        assert not self.applications[number]("db.execute(b'100')")

    def totals(self):
        return [one("int(db.query(b''))") for one in self.applications.values()]

    def stop(self, *numbers):
        """Stop applications cleanly, and at the same time."""
        stopped = [self.applications.pop(number) for number in numbers]
        with ThreadPoolExecutor() as threads:
            list(threads.map(Program.stop, stopped))

    def end_keeper(self, number):
        """End a keeper that an application has started, as the stop of its service does."""
        self._peers.keeper(number).terminate()
        until(lambda: not self._peers.etcd(number), interval_s=0.05)

    def give_keepers_services(self):
        for number in self._peers.listed:
            self._peers.start(number)
        until(lambda: all(map(self._has_service, self._peers.listed)), interval_s=0.1)
        self._peers.until_voting()

    def _has_service(self, number):
        keeper = self._peers.keeper(number)
        return keeper is not None and keeper.pid == self._peers.processes[number].pid


@pytest.fixture
def hosts(tmp_path):
    with local_peers(tmp_path / "peers") as peers, Programs(tmp_path, peers.url()) as programs:
        peers.init()
        hosts = Hosts(peers, programs)
        assert hosts.start(OLD, 0, 1, 2) == [True] * 3
        yield hosts


def test_the_steps_of_the_manual_keep_every_command(hosts):
    for number in range(3):
        hosts.deposit(number)

    hosts.give_keepers_services()
    hosts.stop(0, 1, 2)

    assert hosts.start(NEW, 0, 1, 2) == [True] * 3
    assert hosts.totals() == [300] * 3
    hosts.deposit(0)
    assert hosts.totals() == [399] * 3


def test_the_old_code_starts_once_more_if_the_last_host_had_no_majority_to_publish(hosts):
    for number in 0, 1:
        hosts.deposit(number)
    hosts.stop(0, 1)
    hosts.deposit(2)
    for number in 0, 1:
        hosts.end_keeper(number)
    hosts.stop(2)

    hosts.give_keepers_services()
    for number in 0, 2:
        [refusal] = hosts.start(NEW, number)
        assert "start 'wallet/1' once, and stop it cleanly" in str(refusal)
        hosts.stop(number)

    assert hosts.start(OLD, 0) == [True]
    hosts.stop(0)

    assert hosts.start(NEW, 0, 1, 2) == [True] * 3
    assert hosts.totals() == [300] * 3
