"""What a worker does while another process is the primary worker, which the test plays."""

import asyncio
import errno
import fcntl
import json
import math

import attrs
import pytest
from connect.stepped_workers import CODE, Check, code, soon
from connect.stepped_workers import host as host

from dengine_sm import ConfigError, DataLossError
from dengine_sm._connect.election.fingerprint import GivesWay
from dengine_sm._connect.election.peers import send
from dengine_sm.application.failures import SchemaError
from dengine_sm.config import HistorySection

NEWER = code("b", loaded_ns=200)
OTHER_SCHEMA = code("b", loaded_ns=200, schema="other")


async def test_a_worker_follows_the_same_code_and_wakes_its_calls(host):
    worker = host.worker()
    changed = worker.state.changed

    primary = await host.greet(worker)

    assert worker.election.find_node() is None
    assert changed.is_set()
    assert worker.state.membership.count() == 1
    assert worker.pause_s == math.inf
    assert await primary.stop() == []


async def test_calls_wait_once_the_primary_worker_has_gone(host):
    worker = host.worker()
    primary = await host.greet(worker)

    await primary.stop()

    assert worker.obstacle() == "the primary worker has stopped, and no process has taken over"
    assert worker.pause_s == 0
    assert not worker.state.peers.connected
    assert not worker.state.is_starting


async def test_a_primary_worker_that_does_not_greet_holds_up_neither_queries_nor_serve(host):
    host.worker().state.holder.show()
    worker = host.worker()

    primary = await host.accept(worker)
    await soon(lambda: worker.state.peers.connected)
    assert worker.state.has_looked.is_set()

    await primary.stop()
    assert "the primary worker does not answer" in worker.obstacle()
    assert worker.pause_s == 0.05
    assert not worker.state.is_starting


async def test_a_worker_that_closes_while_it_connects_awaits_no_greeting(host, monkeypatch):
    worker = host.worker()
    connect = worker.state.peers.connect

    async def close_and_connect(socket):
        worker.election.close()
        return await connect(socket)

    monkeypatch.setattr(worker.state.peers, "connect", close_and_connect)
    primary = await host.accept(worker)

    assert await primary.challenges() == []
    assert worker.state.own.failure is None


async def test_a_cancelled_election_hangs_up_and_leaves_nothing_behind(host):
    worker = host.worker(OTHER_SCHEMA)
    worker.part.check = Check()
    await host.greet(worker)
    worker.state.gave_way.show(CODE.to_json())
    running = asyncio.create_task(worker.election.run())
    await asyncio.sleep(0)

    running.cancel()
    await asyncio.wait([running])

    assert not worker.state.peers.connected
    assert worker.part.check.is_ended
    assert [*host.directory.socket.parent.iterdir()] == []


async def test_a_closed_election_begins_no_attempt(host):
    worker = host.worker()
    worker.election.close()

    worker.election.step()

    assert worker.election._attempt is None


async def test_the_primary_worker_of_another_machine_is_refused(host):
    worker = host.worker()
    primary = await host.accept(worker)

    send(primary.writer, attrs.evolve(CODE, data_name="Other"))

    assert await primary.challenges() == []
    with pytest.raises(ConfigError, match=r"data: holds Other, not Sum$"):
        worker.election.find_node()


async def test_a_worker_begins_no_empty_state_where_it_has_met_a_primary_worker(host):
    worker = host.worker()
    primary = await host.greet(worker)
    await primary.stop()

    await worker.attempt()

    with pytest.raises(DataLossError, match="was deleted or emptied"):
        worker.election.find_node()


async def test_a_worker_waits_for_an_announced_successor_and_lets_it_go_first(host):
    worker = host.worker()
    primary = await host.greet(worker)

    send(primary.writer, NEWER)
    await soon(lambda: worker.state.own.is_superseded)
    worker.clock.advance(3600)
    assert worker.state.is_starting

    await primary.stop()
    assert worker.pause_s == 0.5
    assert worker.waits_for(3)


async def test_a_client_does_not_wait_longer_for_an_announced_successor(host):
    client = host.worker(is_served=False)
    primary = await host.greet(client)

    send(primary.writer, NEWER)
    await primary.stop()

    assert not client.state.is_starting


async def test_a_worker_follows_on_a_full_disk_and_writes_its_file_later(host, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    worker = host.worker()
    membership = worker.state.membership
    with monkeypatch.context() as patch:
        patch.setattr("dengine_sm.node._process_notes.uninherited_file", refuse)
        await host.greet(worker)
    assert worker.election.find_node() is None
    assert membership.is_put_off

    membership.create()

    assert (membership.count(), membership.is_put_off) == (1, False)


async def test_a_worker_that_follows_stores_its_retention(host):
    history = HistorySection(max_age_s=60)

    await host.greet(host.worker(history=history))

    assert host.directory.stored_history() == history


@pytest.mark.parametrize("forwards_queries", [False, True])
async def test_open_queries_that_move_to_other_code_get_a_warning(host, caplog, forwards_queries):
    worker = host.worker(is_served=False)
    worker.state.forwards_queries = forwards_queries

    await host.greet(worker, NEWER)

    assert ("has other code" in caplog.text) is forwards_queries


# Newer code


async def test_newer_code_holds_its_calls_and_challenges_the_primary_worker(host):
    worker = host.worker(NEWER)
    worker.part.check = Check()  # the same schema needs none

    primary = await host.greet(worker)

    assert worker.obstacle() == "the primary worker runs older code, and has not stepped down"
    assert worker.pause_s == math.inf
    assert [sent.modules for sent in await primary.stop()] == [NEWER.modules]


async def test_newer_code_that_cannot_start_holds_its_calls_without_a_challenge(host):
    worker = host.worker(NEWER, may_run_node=False)

    primary = await host.greet(worker)

    assert worker.pause_s == math.inf
    assert "runs older code" in worker.obstacle()
    assert await primary.stop() == []


async def test_a_worker_that_follows_does_not_compare_again(host):
    worker = host.worker()

    await host.greet(worker)

    assert worker.pause_s == math.inf


async def test_another_schema_challenges_only_after_its_check(host):
    worker = host.worker(OTHER_SCHEMA)
    check = worker.part.check = Check()

    primary = await host.greet(worker)
    assert worker.obstacle() == "this process checks its deploy, while the earlier code serves"
    check.finish()
    assert await primary.challenges() == []

    worker.part.check = Check()
    primary = await host.greet(worker)
    assert [sent.modules for sent in await primary.stop()] == [OTHER_SCHEMA.modules]
    assert not check.is_ended


async def test_a_schema_that_its_check_refuses_never_challenges(host):
    worker = host.worker(OTHER_SCHEMA)
    check = worker.part.check = Check()
    primary = await host.greet(worker)

    check.finish(SchemaError("it does not fit"))

    assert await primary.challenges() == []
    assert check.is_ended
    primary = await host.greet(worker)
    with pytest.raises(SchemaError, match="it does not fit"):
        worker.election.find_node()
    assert await primary.stop() == []


async def test_a_worker_asks_again_for_its_turn_to_check(host):
    worker = host.worker(OTHER_SCHEMA)
    worker.part.check = Check()
    worker.part.check.has_turn = False

    primary = await host.greet(worker)

    assert worker.obstacle() == "another process checks a deploy, while the earlier code serves"
    assert worker.pause_s == 0.25
    worker.step()
    assert await primary.challenges() == []


async def test_a_check_ends_when_the_same_code_has_taken_over(host):
    worker = host.worker(OTHER_SCHEMA)
    worker.part.check = Check()
    primary = await host.greet(worker)
    await primary.stop()

    await host.greet(worker, OTHER_SCHEMA)

    assert worker.part.check.is_ended
    assert not worker.state.is_starting


# Rollbacks


def roll_back(host, at_ns):
    """Leave the note of a worker that has deployed `CODE`, and has handed the node back."""
    worker = host.worker()
    worker.state.gave_way.show(code(loaded_ns=at_ns).to_json())
    return worker


async def test_only_the_first_worker_of_a_rollback_challenges(host):
    first = roll_back(host, at_ns=300)
    worker = host.worker()

    primary = await host.greet(worker, OTHER_SCHEMA)

    assert worker.election.find_node() is None
    assert worker.state.own.code.gives_way == GivesWay.OUTDATED
    assert await primary.stop() == []

    await first.close()
    assert worker.state.gave_way_ns() == CODE.loaded_ns  # its own note remains


async def test_a_rollback_deploys_again_after_a_third_release(host):
    roll_back(host, at_ns=300)
    host.member(code("c", loaded_ns=400))

    primary = await host.greet(host.worker(), OTHER_SCHEMA)

    assert len(await primary.stop()) == 1


async def test_a_worker_that_has_followed_once_does_not_challenge_for_its_deploy_again(host):
    worker = host.worker()
    primary = await host.greet(worker, CODE)
    await primary.stop()

    primary = await host.greet(worker, NEWER)

    assert await primary.stop() == []


# Processes of 0.15.0


async def test_the_file_of_a_worker_names_its_indexes_and_schedules(host):
    described = [{"application": "b"}, [], True, False]
    settings = json.dumps([[1, 50], {"sweep": "hourly"}, None, described])
    content = json.dumps([[1, "other"], [["", settings, False], ["users", "name", True]]])
    membership = host.worker().state.membership

    with host.directory.socket.with_name("process-1-old").open("wb", buffering=0) as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.write(content.encode() + b"!")

        assert membership.declarations() == {("users", "name", True)}
        assert membership.has_other_schema()
        assert membership.kept_schedules({"sweep": "hourly"}) == {"sweep"}
