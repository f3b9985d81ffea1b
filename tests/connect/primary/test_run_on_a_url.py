"""What a primary worker checks and passes on when its directory is the cache of a shared log."""

import shutil

import pytest
from connect.stepped_workers import code, soon
from connect.stepped_workers import host_on_url as host_on_url
from support.sums import Hundreds
from support.urls import url as url

from dengine_sm import ConfigError, DEngineError
from dengine_sm.config import HistorySection
from dengine_sm.node._internal import core_of


async def run_and_stop(worker, *commands):
    """Run a node for some commands; return the log index up to which it counts as a replay."""
    node = await worker.start()
    replayed_to = core_of(node).last_snapshot.replayed_to
    for command in commands:
        await node.propose(command)

    worker.state.leave.set()
    await worker.ended()
    return replayed_to


async def test_the_commands_of_the_same_code_do_not_count_as_replayed(host_on_url):
    worker = host_on_url.worker()
    at_first_start = await run_and_stop(worker, b"add 1")

    assert await run_and_stop(worker) == at_first_start
    assert await run_and_stop(host_on_url.worker(code("b"))) > at_first_start


async def test_a_worker_refuses_a_cache_that_another_has_filled_from_a_new_log(
    host_on_url, tmp_path
):
    worker = host_on_url.worker()
    await run_and_stop(worker)
    shutil.rmtree(host_on_url.directory.path)
    for path in tmp_path.glob("log.db*"):
        path.unlink()
    await host_on_url.worker().start()

    await worker.attempt()

    with pytest.raises(DEngineError, match="was deleted or replaced"):
        worker.election.find_node()


async def test_the_temporary_node_of_a_client_runs_only_the_deployed_version(host_on_url):
    await run_and_stop(host_on_url.worker(), b"add 1")

    client = host_on_url.worker(is_temporary=True)
    assert await client.start()
    await client.close()

    with pytest.raises(ConfigError, match="deploy that version first"):
        await host_on_url.worker(machine=Hundreds, is_temporary=True).start()


async def test_a_new_cache_gets_the_retention_that_the_log_remembers(host_on_url):
    history = HistorySection(max_age_s=60)
    host_on_url.directory.store_history(history)
    await run_and_stop(host_on_url.worker(), b"add 1")
    shutil.rmtree(host_on_url.directory.path)

    await host_on_url.worker().start()

    await soon(lambda: host_on_url.directory.stored_history() == history)
