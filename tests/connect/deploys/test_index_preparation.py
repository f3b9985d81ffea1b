"""A worker with a new index builds it while the earlier code serves, and only then takes over."""

# ruff: noqa: F401, F811 - fixtures are imported

from __future__ import annotations

import fcntl
import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import attrs
import pytest
from connect.election_clock import worker_state
from connect.site_calls import do, show
from support.cli import cli
from support.index_builds import FILL, UNIQUE, gate
from support.polling import until
from support.site import site, version_2
from support.urls import url
from support.variants import usually

from dengine_sm import ClientError, UniqueViolation, connect
from dengine_sm._connect.application.preparation import Preparation
from dengine_sm._connect.election.decisions import Candidate
from dengine_sm._connect.election.fingerprint import CodeFingerprint
from dengine_sm.application import SchemaError
from dengine_sm.application._runtime import dry_run
from dengine_sm.node._state import machine_manager as _machine_manager

pytestmark = pytest.mark.slow
ANN = "[*self.users.index('name').find('ann').keys()]"
PLACES = "directory file", "directory sqlite", "directory lmdb", "url file", "url sqlite"


def usually_on(*places):
    return pytest.mark.parametrize("place", usually(PLACES, *places), indirect=True)


@pytest.fixture
def place(request, tmp_path):
    kind, backend = request.param.split()
    if backend != "file":
        pytest.importorskip(f"dengine_sm_{backend}")
    return request.getfixturevalue("url") if kind == "url" else f"{tmp_path}/data/", backend


@pytest.fixture
def worker(place):
    with ExitStack() as stack:

        def worker(machine, **options):
            stack.callback((made := connect(machine, place[0], backend=place[1], **options)).close)
            return made

        yield worker


def deploy(connection, code="pass"):
    """Let a connection serve, and then run a command."""
    connection.serve()
    do(connection, code)


@pytest.fixture
def service(worker):
    deploy(service := worker(site()), FILL)
    return service


@pytest.fixture
def new(worker, service, monkeypatch):
    """A standby worker whose index is not deployed yet, and whose `open` has checked the rows."""
    monkeypatch.setattr(CodeFingerprint, "supersedes", lambda *_: False)
    monkeypatch.setattr(Candidate, "has_newer_code", Candidate.has_other_code)
    standby = worker(site(UNIQUE))
    standby.serve()
    standby.open()
    return standby


@pytest.fixture
def later(gate):
    with ThreadPoolExecutor() as pool:
        yield pool.submit
        gate.is_open.set()


def progress_of(connection):
    return connection.status()["machine"].get("deploy_progress")


def shows_progress(worker):
    with suppress(ClientError):  # `status` gives up after 2 s while the worker joins the service
        return progress_of(worker)


@usually_on("directory file", "directory lmdb", "url sqlite")
def test_the_service_commits_while_one_of_two_new_workers_builds(
    place,
    worker,
    service,
    gate,
    later,
    monkeypatch,
):
    new, node = site(UNIQUE), worker_state(service).node
    workers = worker(new), worker(new)
    calls = [later(deploy, one, "self.users[99] = User('ann')") for one in workers]

    [shown] = until(lambda: progress_of(service))
    do(service, "self.users[3].name = 'ann'; del self.users[4]")
    assert show(workers[0], "self.users[3].name") == "'ann'"
    assert worker_state(service).node is node
    until(lambda: all(map(shows_progress, workers)))
    monkeypatch.delattr(_machine_manager, "begin_state")  # no state is loaded during the takeover
    gate.is_open.set()

    for call in calls:
        with pytest.raises(UniqueViolation):
            call.result()
    assert shown == {"field": "users", "checked": 10, "rows": 50, "process": shown["process"]}
    assert (show(workers[1], ANN), show(service, "len(self.users)")) == ("[3]", "49")
    assert len(gate.checked) == 51
    assert not progress_of(service)


@usually_on("directory sqlite", "url file")
def test_writes_just_before_the_takeover_are_checked(worker, service, gate, monkeypatch):
    gate.is_open.set()
    new, check = worker(site(UNIQUE)), Preparation._check

    def write_afterwards(*args):
        check(*args)
        do(service, "self.users[3].name = 'ann'")

    monkeypatch.setattr(Preparation, "_check", write_afterwards)
    deploy(new)

    assert show(new, ANN) == "[3]"
    assert len(gate.checked) == 51


@usually_on("url file")
def test_a_duplicate_from_during_the_build_leaves_the_service_alone(
    worker,
    service,
    gate,
    later,
):
    node, call = (
        worker_state(service).node,
        later(deploy, worker(site(UNIQUE)), "self.users.clear()"),
    )
    assert gate.is_reached.wait(30)
    do(service, "self.users[3].name = 'user 7'")
    gate.is_open.set()

    with pytest.raises(SchemaError, match=r"users\[7\] .* users\[3\] has the same"):
        call.result()
    do(service, "self.users[4].name = 'user 7'")
    assert worker_state(service).node is node


@pytest.mark.parametrize("has_queried", [False, True])
@usually_on("directory sqlite", "url file")
def test_the_build_goes_on_when_the_service_stops(worker, service, gate, later, has_queried):
    new = worker(site(UNIQUE))
    if has_queried:
        show(new, "0")
    opening = later(new.serve)
    assert gate.is_reached.wait(30)
    do(service, "self.users[3].name = 'ann'")
    service.close()
    gate.is_open.set()

    opening.result()
    deploy(new)
    assert show(new, ANN) == "[3]"
    assert len(gate.checked) == 51


@pytest.mark.parametrize("place", ["directory file"], indirect=True)
def test_a_worker_that_gives_up_leaves_the_turn_to_another(worker, service, gate, later):
    first = worker(new := site(UNIQUE))
    serving = later(first.serve)
    assert gate.is_reached.wait(30)
    assert "checks its deploy" in worker_state(first).obstacle
    first.close()
    gate.is_open.set()

    assert isinstance(serving.exception(), ClientError)
    deploy(second := worker(new), "self.users[3].name = 'ann'")
    assert show(second, ANN) == "[3]"


@usually_on("directory sqlite")
def test_a_version_is_converted_beside_the_service(worker, service, gate, later):
    new = worker(site(UNIQUE, more=version_2("User(old.name.lower())")))
    call = later(deploy, new, "pass")
    assert gate.is_reached.wait(30)
    do(service, "self.users[3].name = 'ANN'")
    gate.is_open.set()

    call.result()
    assert show(new, ANN) == "[3]"
    assert len(gate.checked) == 51


@pytest.mark.parametrize("place", ["directory file"], indirect=True)
def test_the_copy_of_a_directory_that_was_replaced_is_not_used(
    place,
    worker,
    service,
    gate,
    later,
    tmp_path,
):
    with connect(old := site(), tmp_path / "other").serve() as other:
        for _ in range(5):
            other.execute(old.do, "self.users[70] = User('ann')")
    call = later(deploy, new := worker(site(UNIQUE)), "pass")
    assert gate.is_reached.wait(30)
    service.close()
    shutil.move(place[0], tmp_path / "away")
    shutil.move(tmp_path / "other", place[0].rstrip("/"))
    gate.is_open.set()

    call.result()
    assert show(new, "[*self.users]") == "[70]"


@usually_on("directory file", "url file")
def test_the_status_shows_the_progress_of_a_start_without_a_service(
    place, worker, service, gate, later
):
    service.close()
    opening = later(worker(site(UNIQUE)).serve)

    until(lambda: "has checked 10 of 50 rows" in cli("status", "--target", place[0]).output)
    gate.is_open.set()
    opening.result()
    assert "deploy_progress" not in cli("status", "--target", place[0]).output


@usually_on("directory lmdb", "url file")
def test_the_check_in_open_is_used_when_the_service_stops_first(service, new, monkeypatch):
    monkeypatch.delattr(dry_run._Scan, "check_all")
    do(service, "self.users[3].name = 'ann'")
    service.close()
    deploy(new)

    assert show(new, ANN) == "[3]"


@pytest.mark.parametrize("place", ["directory file"], indirect=True)
def test_the_check_in_open_is_not_used_for_another_log(place, service, new, tmp_path):
    with connect(old := site(), tmp_path / "other").serve() as other:
        other.execute(old.do, FILL.replace("[n]", "[n + 100]"))
        for _ in range(5):
            other.execute(old.do, "pass")
    own = worker_state(new)
    own.own = attrs.evolve(own.own, may_run_node=False)  # until the directory is replaced
    service.close()
    shutil.move(place[0], tmp_path / "away")
    shutil.move(tmp_path / "other", place[0].rstrip("/"))
    until(lambda: own.own.primary is None and "cannot" in own.obstacle)
    own.own = attrs.evolve(own.own, may_run_node=True)
    deploy(new)

    assert show(new, "[*self.users.index('name').find('user 3').keys()]") == "[103]"


@pytest.mark.parametrize("place", ["directory file"], indirect=True)
def test_a_suspended_check_holds_up_no_other_worker(worker, service):
    with open(worker_state(service).directory.socket.parent / "preparing", "w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        os.utime(file.name, (0, 0))

        deploy(new := worker(site(UNIQUE)), "self.users[3].name = 'ann'")

    assert show(new, ANN) == "[3]"


@pytest.mark.parametrize("place", ["directory file"], indirect=True)
def test_an_open_script_keeps_its_index_for_the_next_workers(worker, service, monkeypatch):
    deploy(script := worker(site(UNIQUE)), "pass")
    monkeypatch.delattr(dry_run._Scan, "check_all")
    do(service, "self.users[3].name = 'ann'")
    service.close()
    deploy(new := worker(site(UNIQUE)), "pass")
    script.close()

    assert show(new, ANN) == "[3]"
