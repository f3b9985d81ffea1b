"""How often a rollback starts the node, while the withdrawn release's workers still run."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
from connect.election_clock import worker_state
from connect.served_machines import Declared
from support.logs import PLACES, location
from support.polling import until
from support.variants import usually

from dengine_sm import Machine, command, connect
from dengine_sm._connect.election.worker import WorkerState


class Shop(Machine):
    count: int = 0

    @command
    def add(self) -> int:
        self.count += 1
        return self.count


class Later(Machine, data_name="Shop"):
    count: int = 0
    returned: int = 0

    @command
    def add(self) -> int:
        return -1


class Service(ExitStack):
    def __init__(self, where):
        super().__init__()
        self.where, self.starts = where, []

    def starters(self, machine):
        """Count the workers with some code that have started the node."""
        return len({one for one in self.starts if one.machine.cls is machine})

    def start(self, machine, count=1, at_once=1, **options):
        workers = [connect(machine, self.where, **options) for _ in range(count)]
        with ThreadPoolExecutor(at_once) as threads:
            [*threads.map(lambda one: self.enter_context(closing(one)).serve(), workers)]
        return workers


@pytest.fixture
def service(request, tmp_path, monkeypatch):
    def counted(worker, note_lock=WorkerState.note_lock):
        service.starts.append(worker)
        note_lock(worker)

    monkeypatch.setattr(WorkerState, "note_lock", counted)
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "cache"))
    with (
        location(getattr(request, "param", "directory"), tmp_path) as where,
        Service(where) as service,
    ):
        yield service


def deploy_later(service):
    service.start(Shop)[0].close()
    withdrawn = service.start(Later, 2)
    service.starts.clear()
    return withdrawn


@pytest.mark.slow
@pytest.mark.parametrize("service", PLACES, indirect=True)
def test_only_the_first_worker_takes_the_node(service):
    withdrawn = deploy_later(service)

    together = service.start(Shop, 3, at_once=3)
    service.start(Shop)
    for one in together:
        one.close()
    [last] = service.start(Shop)

    assert service.starters(Shop) == 1
    assert last.execute(Shop.add) == -1
    for one in sorted(withdrawn, key=lambda one: bool(worker_state(one).node)):
        one.close()
    assert last.execute(Shop.add) == 1
    assert service.starters(Shop) == 2


@pytest.mark.slow
@pytest.mark.parametrize("since", usually(["other settings", "a deploy", "its end"], "a deploy"))
def test_a_worker_deploys_unless_a_live_one_has_done_the_same(service, since):
    class Latest(Later):
        @command
        def refund(self) -> None:
            self.returned += 1

    live = deploy_later(service) + service.start(Shop)
    if since == "a deploy":
        live += service.start(Latest)
    elif since == "its end":
        live.pop().close()
    # Otherwise one that still tries the lock could get it first.
    until(lambda: all(worker_state(one).node or worker_state(one).own.primary for one in live))

    [second] = service.start(Shop, **({"run_tasks": False} if since == "other settings" else {}))

    assert worker_state(second) in service.starts


@pytest.mark.slow
@pytest.mark.parametrize("service", PLACES, indirect=True)
def test_the_rollback_of_a_custom_machine_takes_the_node_once(service):
    class Earlier(Declared):
        factor = 2

    class Edited(Declared):
        factor = 3

    service.start(Edited, 2)

    service.start(Earlier, 3, at_once=3)
    service.start(Earlier)

    assert service.starters(Earlier) == 1
