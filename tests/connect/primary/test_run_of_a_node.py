"""How a primary worker starts its node, serves it on sockets, and stops it."""

import asyncio
import stat

import pytest
from connect.stepped_workers import Check, code, soon
from connect.stepped_workers import host as host
from connect.stepped_workers import host_on_url as host_on_url
from support.polling import skip_time
from support.sums import Sum
from support.urls import url as url

from dengine_sm import NotRunningError
from dengine_sm._connect.election.fingerprint import GivesWay
from dengine_sm._connect.election.peers import receive, send
from dengine_sm._rpc import _unix
from dengine_sm.config import HistorySection
from dengine_sm.errors import UpgradeRequiredError
from dengine_sm.files import DirectoryLock
from dengine_sm.log._embedded.writer import FileLog
from dengine_sm.node._internal import core_of


class SlowLog(FileLog):
    """A log that opens only when the test lets it, and then raises `error` unless that is None."""

    error = None

    def __init__(self, directory):
        super().__init__(directory)
        self.is_opening = asyncio.Event()
        self.may_open = asyncio.Event()

    async def open(self, clock, *, is_new):
        self.is_opening.set()
        await self.may_open.wait()
        if self.error is not None:
            raise self.error
        await super().open(clock, is_new=is_new)


async def begin_start(host, worker):
    """Let a worker's start get as far as the opening of its log; return that log."""
    log = worker.part.log = SlowLog(host.directory.path / "log")
    worker.step()
    await log.is_opening.wait()
    return log


async def skip_checks(count):
    """Let a closing worker check about so many times whether to abandon its start."""
    for _ in range(count):
        skip_time(0.1)
        for _ in range(3):
            await asyncio.sleep(0)


def sockets_of(host):
    return {path.name for path in host.directory.socket.parent.iterdir() if path.is_socket()}


def snapshots_of(host):
    return [*host.directory.path.glob("snapshots/*/SNAPSHOT")]


async def connection_to(socket):
    return await asyncio.open_connection(sock=_unix.connect(str(socket)))


async def test_a_start_replaces_what_a_killed_primary_worker_has_left(host):
    folder = host.directory.socket.parent
    folder.chmod(0o755)
    for name in ("node", "lanes", "peers", "process-1-dead"):
        (folder / name).touch()
    earlier = folder.with_name(".connect-earlier")  # of an unfinished change of the user
    earlier.mkdir()
    (earlier / "kept").touch()
    worker = host.worker()
    changed = worker.state.changed

    await worker.start()

    assert changed.is_set()
    assert sockets_of(host) == {"node", "lanes", "peers"}
    assert not (folder / "process-1-dead").exists()
    assert (folder / "kept").exists()
    assert worker.state.membership.count() == 1
    assert stat.S_IMODE(folder.stat().st_mode) == 0o700


async def test_a_start_removes_the_file_of_a_process_that_has_died_meanwhile(host):
    worker = host.worker()
    log = await begin_start(host, worker)
    dead = host.directory.socket.with_name("process-1-dead")
    dead.touch()

    log.may_open.set()
    await soon(lambda: worker.state.node)

    assert not dead.exists()


async def test_a_stop_ends_all_connections_and_removes_the_sockets(host):
    worker = host.worker()
    node = await worker.start()
    calls, calls_writer = await connection_to(host.directory.command_socket)
    peers, peers_writer = await connection_to(host.directory.peers_socket)
    assert await receive(peers) == worker.state.own.code

    worker.election.close()
    await worker.ended()

    assert not node.status().running
    assert sockets_of(host) == set()
    assert not worker.state.holder.is_shown()
    assert worker.obstacle() == "the node has stopped, and no process has taken over"
    for reader, writer in [(calls, calls_writer), (peers, peers_writer)]:
        await reader.read()
        writer.close()
        await writer.wait_closed()


async def test_a_challenged_worker_saves_and_pauses_and_can_serve_again(host):
    host.member()
    worker = host.worker()
    node = await worker.start()
    await node.propose(b"add 1")
    reader, writer = await connection_to(host.directory.peers_socket)

    send(writer, code("b"))

    assert await worker.ended() == 0.5
    assert snapshots_of(host)
    await reader.read()
    writer.close()
    await writer.wait_closed()

    assert await worker.start() is not node
    assert not worker.state.own.is_superseded


async def test_a_start_ends_an_earlier_failure_and_the_check_of_the_deploy(host):
    worker = host.worker()
    await worker.tries_to_start()
    worker.part.error = None
    check = worker.state.preparation = Check()

    await worker.start()

    assert worker.state.own.failure is None
    assert check.is_ended


async def test_the_other_workers_see_who_holds_the_lock_during_a_start(host):
    worker = host.worker()
    log = await begin_start(host, worker)

    assert worker.state.holder.is_shown()
    assert worker.state.own.is_starting

    log.may_open.set()
    await soon(lambda: worker.state.node)
    assert not worker.state.own.is_starting


async def test_an_election_runs_the_node_until_its_close(host):
    worker = host.worker()
    running = asyncio.create_task(worker.election.run())
    node = await soon(lambda: worker.state.node)

    worker.election.close()
    await running

    assert core_of(node).stopped.is_set()


async def test_a_start_stores_the_retention_and_tells_the_others_of_a_rollback(host):
    history = HistorySection(max_age_s=60)
    own = code(is_served=True, gives_way=GivesWay.OUTDATED)

    await host.worker(own, history=history).start()

    assert host.directory.stored_history() == history
    assert host.worker().state.gave_way_ns() == own.loaded_ns


async def test_the_other_hosts_are_not_told_of_the_private_socket(host_on_url):
    node = await host_on_url.worker().start()
    log = core_of(node).shared

    await log._membership._announce()  # the next heartbeat

    assert [member.address for member in await log.store.members()] == [""]


# Failures


@pytest.mark.parametrize(
    ("failure", "cause"),
    [(MemoryError(), ": out of memory"), (MemoryError("no room"), ": no room"), (OSError(), "")],
)
async def test_calls_learn_of_a_shortage_that_has_stopped_the_node(host, failure, cause):
    worker = host.worker()
    node = await worker.start()

    core_of(node)._fail(failure)

    assert await worker.ended() == 0
    assert worker.obstacle() == f"the node has stopped, and no process has taken over{cause}"
    assert sockets_of(host) == {"node", "lanes", "peers"}  # they might be the next worker's


async def test_a_node_that_needs_an_upgrade_does_not_start_again(host):
    worker = host.worker()
    node = await worker.start()

    core_of(node)._fail(UpgradeRequiredError("the log has a later version"))
    await worker.ended()

    with pytest.raises(UpgradeRequiredError):
        worker.election.find_node()
    assert not await worker.tries_to_start()


async def test_a_timeout_of_the_log_is_not_taken_for_a_close(host):
    worker = host.worker()
    log = await begin_start(host, worker)

    log.error = TimeoutError("no answer")
    log.may_open.set()
    await worker.ended()

    assert "no answer" in str(worker.state.own.failure)


# A close during the start


async def test_a_close_lets_a_start_finish_but_not_serve(host):
    worker = host.worker()
    changed = worker.state.changed
    log = await begin_start(host, worker)

    worker.election.close()
    await skip_checks(30)
    log.may_open.set()
    await worker.ended()

    assert worker.state.own.failure is None
    assert not changed.is_set()
    assert worker.state.membership.count() == 0


@pytest.mark.parametrize("cause", ["Ctrl-C", "an outage"])
async def test_a_close_abandons_a_start_that_is_not_worth_finishing(host, caplog, cause):
    worker = host.worker()
    await begin_start(host, worker)
    if cause == "Ctrl-C":
        worker.state.is_start_interrupted = True
    else:
        (host.directory.path / "outage.tmp").write_text("no answer")

    worker.election.close()
    await skip_checks(20)
    await worker.ended()

    with pytest.raises(NotRunningError, match="closed while the node started"):
        worker.election.find_node()
    assert "cannot host the node" not in caplog.text


async def test_an_interrupted_start_goes_on_without_a_close(host):
    worker = host.worker()
    log = await begin_start(host, worker)
    worker.state.is_start_interrupted = True

    worker.state.leave.set()
    await skip_checks(30)
    log.may_open.set()
    await worker.ended()

    assert worker.state.own.failure is None


# The last snapshot


async def leave_snapshot_to_another(host, worker):
    """Close a primary worker that has a command to save, and wait until its node has stopped."""
    node = await worker.start()
    await node.propose(b"add 1")
    worker.election.close()
    await soon(core_of(node).stopped.is_set)
    assert not snapshots_of(host)


async def test_a_worker_that_takes_over_owes_the_last_snapshot(host):
    host.member()
    worker = host.worker()
    await leave_snapshot_to_another(host, worker)

    with DirectoryLock(host.directory.path).held():
        await skip_checks(2)
        await worker.ended()

    assert worker.part.starts == 1
    assert worker.state.own.failure is None


async def test_a_worker_saves_after_all_if_the_waiting_one_has_gone(host):
    waiting = host.member()
    worker = host.worker()
    await leave_snapshot_to_another(host, worker)

    await waiting.close()
    await worker.ended()

    assert snapshots_of(host)


async def test_a_worker_saves_after_all_if_the_waiting_one_never_takes_over(host):
    host.member()
    worker = host.worker()
    await leave_snapshot_to_another(host, worker)

    while worker.part.starts == 1 and worker.election._attempt:
        await skip_checks(1)
    await worker.ended()

    assert snapshots_of(host)
    assert worker.part.starts == 2


@pytest.mark.parametrize("has_successor", [False, True])
async def test_a_long_replay_is_shortened_only_for_a_worker_with_the_same_code(host, has_successor):
    is_serving_at_save = []

    class Watched(Sum):
        def save(self, path):
            if self.total:  # not in the loader's trial
                is_serving_at_save.append(worker.state.node is not None)
            super().save(path)

    other = host.member(code("a" if has_successor else "b"))
    worker = host.worker(machine=Watched)
    node = await worker.start()
    await node.propose(b"add 1")
    core_of(node).progress.work_s += 3600

    worker.election.close()
    await soon(core_of(node).stopped.is_set)
    await other.close()
    await worker.ended()

    assert is_serving_at_save[0] is has_successor
