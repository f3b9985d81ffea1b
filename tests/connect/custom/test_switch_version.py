"""`switch_version` of a connection, and code without the old rules beside an old service."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest
from connect.custom_connections import data as data
from connect.election_clock import worker_state
from connect.variants import connecting as connecting
from connect.variants import finished
from support.polling import until
from support.ports import free_port
from support.tills import Raised, Till, WithReset
from support.urls import url as url
from support.variants import spread

from dengine_sm import (
    ClientError,
    ConfigError,
    CustomRejected,
    NodeConfig,
    UpgradeRequiredError,
    connect,
    connect_async,
)
from dengine_sm.config import LogSection, NodeSection, ServerSection
from dengine_sm.errors import StorageFormatError
from dengine_sm.node import Node

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _no_wait_for_rejoining_hosts(monkeypatch):
    monkeypatch.setattr("dengine_sm.node._switch.REJOIN_S", 0)


@pytest.fixture
def move_to(monkeypatch, tmp_path):
    """Return a function after which new connections to a URL are made from another host."""
    return lambda host: monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / host))


@pytest.mark.parametrize(
    ("caller", "connecting"),
    spread(["primary", "standby", "client", "addresses"], [connect, connect_async]),
)
def test_each_kind_of_caller_is_refused_beside_an_old_host_and_then_switches(
    caller, connecting, url, served, move_to, tmp_path, request
):
    old = served(Till, url)
    old.execute(b"5")
    move_to("new")
    where = url
    if caller == "addresses":
        server = ServerSection(listen=f"127.0.0.1:{free_port()}")
        node = NodeSection(data_dir=tmp_path / "server")
        served(WithReset, NodeConfig(node, log=LogSection(url=url), server=server))
        where = [server.listen, f"127.0.0.1:{free_port()}"]  # the second server is down
    elif caller == "standby":
        served(WithReset, url)

    new = connecting(WithReset, where, timeout_s=3600)
    request.addfinalizer(lambda: finished(new.close()))
    if caller in ("primary", "standby"):
        new.serve()

    with pytest.raises(ConfigError, match=r"^the switch to 'till/2' would stop these hosts"):
        finished(new.switch_version())
    with pytest.raises(CustomRejected):
        old.execute(b"refuse")

    old.close()
    assert [finished(new.switch_version()) for _ in range(2)] == ["till/2"] * 2
    assert finished(new.query(b"")) == b"4"
    with pytest.raises(UpgradeRequiredError, match="till/2"):
        old.serve()


def test_a_short_program_leaves_a_snapshot_of_the_new_version(url, served, move_to):
    class Watched(WithReset):
        def load(self, path):
            super().load(path)
            loaded.append((self.loaded_format, self.total))

    loaded = []
    with connect(Till, url) as old, old.serve():
        old.execute(b"5")

    with connect(WithReset, url) as new, new.serve():
        new.switch_version()

    move_to("another host")
    served(Watched, url)
    assert loaded[-1] == ("till/2", 4)


def test_a_client_cannot_switch_the_directory_of_an_old_service(data, served):
    old = served(Till, data)

    with connect(WithReset, data) as client, pytest.raises(ConfigError, match="till/1"):
        client.switch_version()

    assert old.switch_version() == "till/1"


def test_a_switch_that_has_timed_out_has_an_unknown_outcome(data, served, monkeypatch):
    async def hang(node, version):
        await node.wait_stopped()

    till = served(Till, data)
    till.switch_version()  # so that the next request needs no time to connect
    monkeypatch.setattr(Node, "switch_version", hang)
    monkeypatch.setattr("dengine_sm._connect.custom.router._SWITCH_S", 0)
    monkeypatch.setattr(till._opener.dispatcher().router, "timeout_s", 0.2)

    with pytest.raises(ClientError, match="may or may not") as raised:
        till.switch_version()

    assert not raised.value.outcome_known


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_a_client_without_the_old_rules_is_told_to_deploy_first(url, served, has_snapshot):
    old = served(Till, url)
    old.execute(b"5")
    if has_snapshot:
        old.close()
        old.serve()

    with connect(Raised, url, timeout_s=3600) as client:
        for call in lambda: client.execute(b"5"), lambda: client.query(b""), client.switch_version:
            with pytest.raises(ConfigError, match=r"the service runs 'till/1'.*deploy"):
                call()

    assert old.execute(b"5") == b"8"


@pytest.mark.parametrize("host", ["an old host", "a new host"])
def test_a_worker_without_the_old_rules_leaves_an_old_service_running(url, served, move_to, host):
    move_to("an old host")
    workers = [served(Till, url)]
    move_to("another old host")
    workers.append(served(Till, url))
    assert [worker.execute(b"5") for worker in workers] == [b"4", b"8"]
    move_to(host)

    with closing(connect(Raised, url, timeout_s=3600)) as new:
        with pytest.raises(StorageFormatError, match="same_commands_as"):
            new.serve()

        assert [worker.execute(b"5") for worker in workers] == [b"12", b"16"]


def test_a_worker_without_the_old_rules_takes_a_directory_over_under_load(data, served):
    workers = [served(Till, data) for _ in range(2)]
    totals, in_doubt = [], []

    def deposit(worker):
        with suppress(UpgradeRequiredError):
            while True:
                try:
                    totals.append(int(worker.execute(b"2")))
                except ClientError as exc:  # the old node has stopped with the command under way
                    assert "an upgrade has closed it" in str(exc)
                    in_doubt.append(exc)

    with ThreadPoolExecutor() as pool:
        depositing = [pool.submit(deposit, worker) for worker in workers * 2]
        until(lambda: len(totals) > 50)
        new = served(Raised, data)
        for future in depositing:
            future.result()

    assert worker_state(new).node
    assert len(set(totals)) == len(totals)
    assert max(totals) <= int(new.execute(b"10")) <= len(totals) + len(in_doubt)


def test_after_a_kill_the_old_code_has_to_run_once(data, served):
    with subprocess.Popen(
        [sys.executable, "-m", "support.tills", "Till", data],
        env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        bufsize=0,
    ) as old:
        old.stdin.write(b"101\n")
        assert old.stdout.readline() == b"100\n"
        old.kill()

    with pytest.raises(StorageFormatError, match="same_commands_as"):
        served(Raised, data, timeout_s=3600)

    served(Till, data).close()
    assert served(Raised, data).execute(b"11") == b"101"
