"""`connect` with a custom state machine: calls, options, takeovers, upgrades and failures."""

import asyncio
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from connect.custom_connections import configured
from connect.custom_connections import data as data
from connect.custom_connections import where as where
from connect.election_clock import election, pause_of, step, worker_state
from support.cli import cli
from support.notes import in_memory, on_disk, plain_class, subclass
from support.polling import until
from support.sums import Hundreds, Sum
from support.urls import url as url
from support.variants import spread

from dengine_sm import (
    ClientError,
    ConfigError,
    CustomRejected,
    DataLossError,
    NodeBuilder,
    NodeConfig,
    PluginError,
    ProposalOutcomeUnknown,
    QueryError,
    ResultLostError,
    UnsupportedError,
    connect,
    connect_async,
    sandbox,
)
from dengine_sm._connect.calls.command_socket import CommandClient
from dengine_sm.client import Client
from dengine_sm.config import (
    HistorySection,
    LogSection,
    NodeSection,
)
from dengine_sm.errors import UpgradeRequiredError
from dengine_sm.node._internal import core_of
from dengine_sm.node._switch import Switch
from dengine_sm.server import NodeServer


@pytest.fixture
def installed(tmp_path, monkeypatch):
    (info := tmp_path / "sums" / "sums-1.dist-info").mkdir(parents=True)
    (info / "METADATA").write_text("Name: sums\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[dengine_sm]\nsum = support.sums\n")
    monkeypatch.syspath_prepend(info.parent)


@pytest.mark.slow
def test_the_primary_worker_and_another_worker_get_the_same_answers(where, served):
    for total, one in enumerate([served(Sum, where), served(Sum, where)], 1):
        assert one.execute(b"add 1") == one.query(b"total") == b"%d" % total
        assert [one.execute(b"echo"), one.execute(b"nothing")] == [b"", None]
        with pytest.raises(CustomRejected, match=r"^session unknown$") as raised:
            one.execute(b"reject session unknown")  # the words of one of the node's refusals
        assert raised.value.value == b"session unknown"
        with pytest.raises(QueryError, match="KeyError"):
            one.query(b"what")
        for call in (one.execute, one.query):
            with pytest.raises(TypeError, match="as bytes, observed 'text'"):
                call("text")
        with pytest.raises(ValueError, match="observed 0"):
            one.execute(b"")
        assert one.status()["backend"] == "Sum"
        assert "dengine_sm_up 1" in one.metrics()


@pytest.mark.slow
async def test_concurrent_async_callers_of_two_workers_commit_once_each(where):
    async with (
        connect_async(Sum, where).serve() as first,
        connect_async(Sum, where).serve() as second,
    ):
        totals = await asyncio.gather(*(one.execute(b"add 1") for one in [first, second] * 50))

        assert sorted(map(int, totals)) == [*range(1, 101)]
        assert await second.query(b"total") == b"100"


@pytest.mark.slow
def test_threads_that_arrive_during_a_commit_share_the_next_sync(data, served):
    entered, release, chunks = threading.Event(), threading.Event(), []

    class Slow(Sum):
        def apply(self, command):
            if command == b"add 1":
                entered.set()
                release.wait(30)
            return super().apply(command)

    one = served(Slow, data)
    core_of(worker_state(one).node).applier.on_applied = lambda block: chunks.append(len(block))
    with ThreadPoolExecutor(10) as pool:
        for calls in range(10):
            pool.submit(one.execute, b"add 1")
            entered.wait()
            until(lambda calls=calls: len(one._opener.dispatcher().router.queue._waiting) == calls)
        release.set()

    assert chunks == [1, 9]


@pytest.mark.slow
@pytest.mark.parametrize(("machine", "backend"), [("sum", "file"), ("SUM", "sum"), (Sum, "sum")])
def test_a_backend_gets_the_options_of_a_configuration(installed, data, served, machine, backend):
    served(machine, configured(data, backend=backend, options={"start": 40}))

    assert served("sum", data).execute(b"add 2") == b"42"
    assert served(Sum, data).execute(b"add 2") == b"44"


@pytest.mark.parametrize(
    ("machine", "section", "text"),
    [
        ("sum", {"backend": "memory"}, "state_machine.backend: is 'memory'"),
        (Hundreds, {"backend": "sum"}, "connect was given 'Hundreds'"),
        (Sum, {"options": {"start": 1}}, "state_machine.options"),
        ("sum", {"options": {"begin": 1}}, "begin"),
        (Sum, {"storage": "memory"}, "state_machine.storage"),
        ("memory", {}, "is a key-value store"),
        ("summ", {}, "Did you mean 'sum'"),
    ],
)
def test_refuses_a_machine_that_does_not_fit(installed, data, machine, section, text):
    with pytest.raises((ConfigError, PluginError), match=text):
        connect(machine, configured(data, **section))


def test_refuses_by_name_what_only_a_machine_has(data):
    options = {"readonly": True, "at": 0}
    for name, value in options.items():
        with pytest.raises(ConfigError, match=f"{name}: only for a Machine"):
            connect(Sum, data, **{name: value})
    for one in (connect(Sum, data), connect_async(Sum, data)):
        with pytest.raises(UnsupportedError, match="once: only for a Machine"):
            one.once("a")
        with pytest.raises(ConfigError, match="sandbox: only for a Machine"), sandbox(one):
            pass
    assert not data.exists()


@pytest.mark.slow
def test_refuses_an_empty_directory_or_another_machine(data, served):
    class Other(Sum):
        snapshot_format = "other/7"

    with pytest.raises(DataLossError):
        served(Sum, data, create=False)
    served(Sum, data)
    with pytest.raises(ConfigError, match="holds the custom machine 'sum'"):
        served(Other, data)


@pytest.mark.slow
def test_backup_and_history_take_effect(data, tmp_path, served):
    (backup := tmp_path / "backup").mkdir()
    history, restored = HistorySection(max_age_s=60), tmp_path / "restored"
    with (
        connect(Sum, data, backup=backup, history=history).serve() as first,
        connect(Sum, data).serve() as second,
    ):
        first.execute(b"add 1")
        second.execute(b"add 2")
        first.close()
        second.execute(b"add 4")
        assert core_of(worker_state(second).node).role.history() == history

    cli("restore", backup, "--target", restored)

    assert served(Sum, restored, create=False).query(b"total") == b"7"


@pytest.mark.slow
def test_a_command_whose_primary_worker_is_killed_commits_once(where, served):
    with subprocess.Popen(
        [sys.executable, "-m", "support.sums", where],
        env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as primary:
        assert primary.stdout.readline() == b"primary\n"
        workers = [served(Sum, where), served(Sum, where)]
        commands = [b"add 1"] * 100 + [b"kill 1"] + [b"add 1"] * 99
        with ThreadPoolExecutor(20) as pool:
            totals = [*pool.map(lambda one, what: one.execute(what), workers * 100, commands)]

    assert primary.returncode == -signal.SIGKILL
    assert sorted(map(int, totals)) == [*range(1, 201)]
    assert workers[0].query(b"total") == b"200"


@pytest.mark.slow
@pytest.mark.parametrize("is_kept", [True, False])
def test_a_lost_answer_is_looked_up_after_a_takeover(data, served, monkeypatch, is_kept):
    first, second = served(Sum, data), served(Sum, data)
    second.execute(b"add 1")

    def lose(*args):
        monkeypatch.undo()
        CommandClient.send(*args)
        first.close()
        raise ProposalOutcomeUnknown("the node has stopped")

    monkeypatch.setattr(CommandClient, "send", lose)

    if not is_kept:
        with pytest.raises(ResultLostError):
            second.execute(b"echo " + bytes(2 << 20))
    assert second.execute(b"add 1") == second.query(b"total") == b"2"
    assert worker_state(second).node


@pytest.mark.slow
def test_a_higher_version_takes_over_and_an_older_one_never_takes_it_back(where, served):
    class Alike(Hundreds):
        same_commands_as, factor = ("sum/1",), 1

    old = served(Sum, where)
    old.execute(b"add 7")
    new = served(Alike, where)
    new.switch_version()

    assert new.execute(b"add 5") == b"12"
    for one in (old, served(Sum, where)):
        assert (one.execute(b"add 0"), one.query(b"code")) == (b"12", b"sum/2")

    new.close()
    with pytest.raises(UpgradeRequiredError, match="sum/2"):
        old.query(b"total")
    new.serve()
    assert old.execute(b"add 0") == b"12"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("where", "version"),
    spread(["data", "url"], [subclass, plain_class, in_memory, on_disk]),
    indirect=["where"],
)
def test_an_old_workers_command_never_reaches_a_new_version(where, served, version):
    primary, standby = served(version(1), where), served(version(1), where)
    standby.execute(b"5")
    new = served(version(2), where)

    with connect(version(1), where) as client:
        for old in (primary, standby, client):
            with pytest.raises(UpgradeRequiredError, match="needs the upgrade"):
                old.execute(b"6")

    new.execute(b"7")
    assert new.query(b"") == b"5 7"


@pytest.mark.slow
def test_an_older_worker_that_could_roll_back_waits_for_a_slow_newer_one(data, served):
    class Prepared(Sum):
        readable_formats = ("sum/2",)

    first, slow, old = served(Hundreds, data), served(Hundreds, data), served(Prepared, data)
    slow._opener.dispatcher().call_soon((release := threading.Event()).wait)
    first.close()
    until(lambda: worker_state(old).node or "higher version" in worker_state(old).obstacle)
    release.set()

    assert old.query(b"code") == b"sum/2"


@pytest.mark.slow
def test_an_older_worker_leaves_a_newer_one_that_has_only_queried(data, served):
    node = worker_state(new := served(Hundreds, data)).node

    with pytest.raises(UpgradeRequiredError, match="sum/2"):
        served(Sum, data).execute(b"add 0")
    assert worker_state(new).node is node


@pytest.mark.slow
def test_a_newer_client_sends_old_code_no_command(where, served):
    service = served(Sum, where)
    with connect(Sum, where) as client:
        assert client.execute(b"add 1") == b"1"

    with (
        connect(Hundreds, where) as client,
        pytest.raises(ConfigError, match="the service runs 'sum/1'"),
    ):
        client.execute(b"add 1")

    assert service.query(b"total") == b"1"


@pytest.fixture
def overlooked_old_hosts(monkeypatch):
    """Let new code start as it does beside old hosts that are cut off from the log."""

    async def no_hosts(switch, *, only_serving):
        return ""

    monkeypatch.setattr(Switch, "_old_hosts", no_hosts)


@pytest.mark.slow
@pytest.mark.usefixtures("overlooked_old_hosts")
def test_the_workers_of_an_outdated_host_are_told_to_upgrade(url, served, monkeypatch, tmp_path):
    workers = [served(Sum, url, timeout_s=3600) for _ in range(2)]
    assert [one.execute(b"add 1") for one in workers] == [b"1", b"2"]
    cli("snapshot", "--target", url)
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "another host"))

    assert (new := served(Hundreds, url)).execute(b"add 5") == b"502"

    for one in workers:
        with pytest.raises(UpgradeRequiredError, match="sum/2"):
            one.query(b"total")
        with pytest.raises(UpgradeRequiredError, match="sum/2"):
            one.execute(b"add 1")
    assert new.query(b"total") == b"502"


@pytest.mark.slow
@pytest.mark.usefixtures("overlooked_old_hosts")
async def test_clients_of_several_servers_leave_an_outdated_one(url, tmp_path):
    def node_of(machine):
        section = NodeSection(data_dir=tmp_path / machine.__name__)
        config = NodeConfig(section, log=LogSection(url=url))
        return NodeBuilder(config).state_machine(machine).build()

    old, new = node_of(Sum), node_of(Hundreds)
    async with old, NodeServer(old) as first, NodeServer(new) as second:
        addresses = [first.address, second.address]
        async with Client(*addresses) as client, connect_async(Sum, addresses) as connection:
            assert await connection.execute(b"add 7") == await client.query_bytes(b"total")
            await old.take_snapshot()
            async with new:
                with pytest.raises(UpgradeRequiredError):
                    await old.wait_stopped()

                assert (await client.apply([b"add 1"]))[0].value == b"107"
                with pytest.raises(UpgradeRequiredError, match="sum/2"):
                    await connection.execute(b"add 1")
                assert await connection.query(b"total") == b"107"
                assert await connection.query(b"code") == b"sum/2"


@pytest.mark.slow
@pytest.mark.parametrize(("where", "caller"), spread(["data", "url"], [0, 1]), indirect=["where"])
def test_a_command_that_raises_ends_the_takeovers_until_it_is_fixed(where, served, caller):
    class Fixed(Sum):
        def apply(self, command):
            return None if command == b"divide 0" else super().apply(command)

    workers = [served(Sum, where, timeout_s=3600) for _ in range(2)]
    workers[caller].execute(b"add 7")

    with pytest.raises(ClientError, match="by zero") as raised:
        workers[caller].execute(b"divide 0")

    assert not raised.value.outcome_known
    for one in workers:
        with pytest.raises(ClientError, match="Sum has raised ZeroDivisionError"):
            one.query(b"total")
        assert not one._opener.dispatcher().run(election(one)._run_node())  # it starts no node
    fixed = served(Fixed, where)
    assert fixed.execute(b"add 1") == b"8"
    until(lambda: worker_state(workers[caller]).own.primary)
    assert workers[caller].execute(b"add 1") == b"9"


@pytest.mark.slow
def test_a_later_call_retries_a_start_whose_failure_has_passed(data, served, monkeypatch):
    step(one := served(Hundreds, data))
    with monkeypatch.context() as patch:
        patch.setattr(Hundreds, "factor", None)
        with pytest.raises(ClientError, match="NoneType"):
            one.execute(b"add 1")
        until(lambda: worker_state(one).own.failure)

    def call_after(seconds):
        step(one, seconds)
        pause_of(one)  # the attempt that was due has ended
        with pytest.raises(ClientError, match="NoneType"):
            one.query(b"total")
        step(one, pause_of(one))

    call_after(9)
    pause_of(one)
    assert worker_state(one).node is None
    call_after(1)

    until(lambda: worker_state(one).node)
    assert one.query(b"total") == b"100"
