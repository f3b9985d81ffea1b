"""One host's wrong clock ends nothing early, and a key's TTL counts the downtime of a cluster."""

import asyncio
import re
from contextlib import suppress
from datetime import timedelta

import pytest
from simulation import world
from simulation.cluster import Host, scenario
from simulation.keys import send
from simulation.store import Store
from simulation.world import now

from dengine_sm import CommitLogError, Machine, Node, command, query
from dengine_sm.config import HistorySection
from dengine_sm.kv import CompareAndSwap, GrantLease, Put, encode_command
from dengine_sm.log._records import unpack_commands
from dengine_sm.node._applier import Applier
from dengine_sm.node._start import steps

pytestmark = pytest.mark.slow

DAY_S = 86_400


class Holds(Machine):
    ended_s: list[float]

    @command
    def hold(self, seconds: int) -> float:
        self.call_at(self.now + timedelta(seconds=seconds), Holds.release)
        return now()

    @command
    def release(self) -> None:
        self.ended_s.append(now())

    @command
    def error_s(self) -> float:
        return self.now.timestamp() - world.EPOCH_S - now()

    @query
    def ended(self) -> list[float]:
        return list(self.ended_s)


async def join(cluster, skew_s=0, machine=Holds):
    host = Host(cluster, "abcdefgh"[len(cluster.hosts)], machine)
    cluster.hosts.append(host)
    host.set_clock(skew_s)
    await host.start()
    return host


async def errors_of(*hosts):
    return [round(await host.execute("error_s")) for host in hosts]


async def problem_of(host):
    async def ask(node):
        return node.status().clock_problem

    return await host.call(ask)


@pytest.mark.parametrize("skew_s", [DAY_S, -DAY_S, 90])
@pytest.mark.parametrize("when", ["before its start", "while it runs"])
@scenario
async def test_a_wrong_clock_runs_no_timer_early_and_is_shown(cluster, skew_s, when):
    right = await join(cluster)
    first_s = await right.execute("hold", 20)
    wrong = await join(cluster, skew_s if when == "before its start" else 0)
    wrong.set_clock(skew_s)

    second_s = await wrong.execute("hold", 20)
    await asyncio.sleep(21)

    assert pytest.approx([first_s + 20, second_s + 20], abs=0.1) == await right.query("ended")
    assert ("ahead" if skew_s > 0 else "behind") in await problem_of(wrong)
    assert await problem_of(right) == ""
    assert "this host's clock is" in (await wrong.call(Node.describe_log))["warning"]
    assert "the clock of simulated/" in (await right.call(Node.describe_log))["warning"]

    wrong.set_clock(0)
    await asyncio.sleep(2)
    assert await problem_of(wrong) == ""
    assert "warning" not in await right.call(Node.describe_log)


@pytest.mark.parametrize("skew_s", [0, DAY_S])
@scenario
async def test_a_host_that_starts_on_a_full_store_compares_its_clock_before_it_writes(
    cluster, skew_s
):
    host = await join(cluster, machine="file")
    await send(host, Put(b"first", b""))
    host.kill()
    host.set_clock(skew_s)

    with host.trouble("finds the store full", is_full=True):
        await host.start()
        with pytest.raises(CommitLogError, match="full"):
            await send(host, Put(b"refused", b""))

    if skew_s:
        with pytest.raises(CommitLogError, match="clock is wrong; nothing was committed"):
            await send(host, Put(b"refused", b""))
    await send(host, Put(b"second", b""))

    last = [record for record in cluster.servers.records if record.kind == "log"][-1]
    _, time_ms, _, _ = unpack_commands(last)
    assert time_ms == pytest.approx(last.stored_ms, abs=1000)


async def start_on_a_full_store(cluster):
    host = await join(cluster, machine="file")
    await send(host, Put(b"first", b""))
    host.kill()
    with host.trouble("finds the store full", is_full=True):
        await host.start()
    return host


def delay_reads(host, delay_s):
    client = host.service.node._core.shared._client
    read = client.read

    async def read_slowly(after):
        if records := await read(after):
            await asyncio.sleep(delay_s)
        return records

    client.read = read_slowly


@scenario
async def test_a_late_comparison_waits_for_a_slow_follower(cluster):
    host = await start_on_a_full_store(cluster)
    delay_reads(host, 2)
    with host.trouble("finds the store full", is_full=True):
        await asyncio.sleep(3)

    assert (await send(host, Put(b"second", b""))).succeeded


@scenario
async def test_a_late_comparison_gives_up_on_a_follower_that_is_far_behind(cluster):
    host = await start_on_a_full_store(cluster)
    delay_reads(host, 22)
    with host.trouble("finds the store full", is_full=True):
        await asyncio.sleep(3)

    with pytest.raises(CommitLogError, match="nothing was committed"):
        await send(host, Put(b"second", b""))


@scenario
async def test_the_first_command_waits_for_the_answers_to_an_earlier_question(cluster):
    cluster.servers.skew_s = DAY_S  # so only the answers overrule the wrong clock
    *right, wrong = await cluster.start("file", 3)
    wrong.kill()
    wrong.set_clock(DAY_S)
    for host in right:
        delay_reads(host, 0.5)

    with wrong.trouble("finds the store full", is_full=True):
        await wrong.start()
    clocks = wrong.service.node._core.shared._clocks
    while not clocks._is_read_back:
        await asyncio.sleep(0.01)

    with pytest.raises(CommitLogError, match="clock is wrong; nothing was committed"):
        await send(wrong, Put(b"refused", b""))


@scenario
async def test_a_wrong_clock_is_no_downtime_after_a_start_on_a_full_store(cluster):
    host = await join(cluster, machine="file")
    await send(host, Put(b"key", b"", 3_600_000))
    host.kill()
    await asyncio.sleep(4)
    host.set_clock(DAY_S)

    with host.trouble("finds the store full", is_full=True):
        await host.start()
    await asyncio.sleep(10)

    assert await keys_of(host) == [b"key"]


@pytest.fixture
def without_a_server_clock(monkeypatch):
    monkeypatch.setattr(Store, "use_clock", lambda self, wall_ms: None, raising=False)


@pytest.mark.usefixtures("without_a_server_clock")
@pytest.mark.parametrize("silent_s", [5, 15, 30])
@scenario
async def test_a_wrong_clock_ends_no_ttl_while_a_live_host_cannot_answer(cluster, silent_s):
    right = await join(cluster, machine="file")
    await send(right, Put(b"key", b"", 3_600_000))

    with right.trouble("finds the store full", is_full=True):
        joining = asyncio.create_task(join(cluster, DAY_S, "file"))
        await asyncio.sleep(silent_s)
    wrong = await joining

    with suppress(CommitLogError):  # a late comparison refuses one command
        await send(wrong, Put(b"first", b""))
    await send(wrong, Put(b"second", b""))
    await asyncio.sleep(10)

    assert b"key" in await keys_of(right)
    assert await problem_of(right) == ""
    assert "ahead" in await problem_of(wrong)


@pytest.mark.usefixtures("without_a_server_clock")
@scenario
async def test_a_command_is_refused_until_the_host_that_cannot_answer_stops(cluster):
    silent = await join(cluster, machine="file")
    await send(silent, Put(b"key", b""))
    await asyncio.sleep(100)

    with silent.trouble("finds the store full", is_full=True):
        new = await join(cluster, machine="file")
        with pytest.raises(CommitLogError, match=r"stop that host.*nothing was committed"):
            await send(new, Put(b"refused", b""))
        silent.kill()

    assert (await send(new, Put(b"second", b""))).succeeded


@pytest.mark.usefixtures("without_a_server_clock")
@scenario
async def test_a_killed_host_that_still_seems_live_hides_no_downtime(cluster):
    first, second = await cluster.start("file", 2)
    await send(first, Put(b"key", b"", 3_600_000))
    first.kill()
    second.kill()

    second.set_clock(DAY_S)  # as after a day in which the servers were down too
    await second.start()

    assert await keys_of(second) == []


def delay_opening(monkeypatch, host, delay_s):
    open_state = steps._open_state

    async def open_slowly(core):
        if core.config.node.name == host.name:
            await asyncio.sleep(delay_s)
        await open_state(core)

    monkeypatch.setattr(steps, "_open_state", open_slowly)


@pytest.mark.usefixtures("without_a_server_clock")
@scenario
async def test_a_host_that_loads_slowly_delays_no_start_and_hides_no_downtime(cluster, monkeypatch):
    quick, slow = await cluster.start("file", 2)
    await send(quick, Put(b"key", b"", 100_000))
    quick.kill()
    slow.kill()
    await asyncio.sleep(200)

    delay_opening(monkeypatch, slow, 30)
    began_s = now()
    loading = asyncio.create_task(slow.start())
    await quick.start()

    assert now() - began_s < 2
    assert await keys_of(quick) == []
    await loading


@pytest.mark.usefixtures("without_a_server_clock")
@pytest.mark.parametrize("delay_ms", range(4, 20, 2))
@scenario
async def test_a_host_that_replays_slowly_hides_no_downtime(cluster, monkeypatch, delay_ms):
    """After some of the delays, the slow host reads the question but not its roll call."""
    quick, slow = await cluster.start("file", 2)
    slow.kill()
    await send(quick, Put(b"key", b"", 100_000))
    quick.kill()
    await asyncio.sleep(200)

    delay_opening(monkeypatch, slow, delay_ms / 1000)
    apply = Applier._apply

    async def apply_slowly(*arguments):
        if world.current().process.host is slow:
            await asyncio.sleep(40)
        await apply(*arguments)

    monkeypatch.setattr(Applier, "_apply", apply_slowly)
    replaying = asyncio.create_task(slow.start())
    await quick.start()

    assert await keys_of(quick) == []
    await replaying


@scenario
async def test_a_late_comparison_in_doubt_leaves_no_command_in_doubt(cluster):
    host = await start_on_a_full_store(cluster)

    with (
        host.trouble("loses answers", loses_answers=1.0),
        pytest.raises(CommitLogError, match="nothing was committed"),
    ):
        await send(host, Put(b"second", b""))


@scenario
async def test_a_skew_of_under_a_minute_stays(cluster):
    await join(cluster)

    assert await errors_of(await join(cluster, 50)) == [50]


@scenario
async def test_two_hosts_overrule_a_third_that_shares_the_servers_wrong_clock(cluster):
    cluster.servers.skew_s = DAY_S
    hosts = [await join(cluster), await join(cluster), await join(cluster, DAY_S)]

    assert await errors_of(*hosts) == [0, 0, 0]


@scenario
async def test_clocks_behind_the_newest_entry_have_no_say(cluster):
    await errors_of(await join(cluster))
    await join(cluster, -DAY_S)
    await join(cluster, -DAY_S)

    assert await errors_of(*cluster.hosts) == [0, 0, 0]


@pytest.mark.usefixtures("without_a_server_clock")
@scenario
async def test_two_right_clocks_overrule_a_wrong_one_that_has_written_first(cluster):
    wrong = await join(cluster, 7200)
    assert await errors_of(wrong) == [7200]

    right = [await join(cluster), await join(cluster)]
    await asyncio.sleep(2)

    assert await errors_of(*cluster.hosts) == [0, 0, 0]
    assert [await problem_of(host) for host in right] == ["", ""]
    assert "2:00:00 ahead" in await problem_of(wrong)
    warning = (await right[0].call(Node.describe_log))["warning"]
    assert re.fullmatch(r"the clock of simulated/a-\w+ is 2:00:00 ahead", warning)


@pytest.mark.usefixtures("without_a_server_clock")
@scenario
async def test_two_slow_clocks_of_three_make_a_timer_late(cluster):
    right = await join(cluster)
    held_s = await right.execute("hold", 20)
    await join(cluster, -100)
    await join(cluster, -100)

    await asyncio.sleep(130)

    assert await right.query("ended") == [pytest.approx(held_s + 120, abs=1)]


@scenario
async def test_the_hosts_follow_when_all_clocks_are_set(cluster):
    hosts = await cluster.start(Holds, 2)

    cluster.servers.jump(DAY_S)
    for host in hosts:
        host.set_clock(DAY_S)
    await asyncio.sleep(2)

    assert await errors_of(*hosts) == [DAY_S, DAY_S]


@scenario
async def test_the_clocks_of_hosts_that_are_gone_do_not_count(cluster):
    right = await join(cluster)
    wrong = [await join(cluster, DAY_S) for _ in range(3)]
    await asyncio.sleep(2)
    assert await problem_of(right)

    for host in wrong:
        host.kill()
    await asyncio.sleep(5)

    assert await problem_of(right) == ""


@scenario
async def test_a_question_that_is_read_late_is_no_slow_clock(cluster):
    paused = await join(cluster)
    with paused.paused():
        await cluster.start(Holds, 2)
        await asyncio.sleep(100)
    await asyncio.sleep(3)

    assert await problem_of(paused) == ""
    assert "warning" not in await paused.call(Node.describe_log)


@scenario
async def test_an_idle_cluster_appends_nothing_for_its_clocks(cluster):
    await cluster.start("file", 3)
    await asyncio.sleep(2)
    count = len(cluster.servers.records)

    await asyncio.sleep(70)

    assert count == len(cluster.servers.records)


@scenario
async def test_a_wrong_clock_deletes_no_retained_history(cluster):
    cluster.history = HistorySection(max_age_s=3600)
    wrong = await join(cluster, DAY_S, "file")

    for _ in range(5):
        await send(wrong, Put(b"key", b""))
        await wrong.call(Node.take_snapshot)
        await asyncio.sleep(1)

    assert cluster.servers.trimmed == 0


async def keys_of(host):
    return [key for key, _ in (await host.call(Node.scan)).entries]


@pytest.mark.parametrize("skew_s", [0, 25, DAY_S, -DAY_S])
@scenario
async def test_hosts_that_start_together_count_a_downtime_once(cluster, skew_s):
    first, second = hosts = await cluster.start("file", 2)
    await send(first, GrantLease(10_000, 7))
    await send(first, Put(b"leased", b"", lease=7))
    await send(first, Put(b"brief", b"", 10_000))
    await send(first, Put(b"long", b"", 35_000))
    put_s = now()
    await first.call(Node.take_snapshot)
    for host in hosts:
        host.kill()
        host.wipe()
    await asyncio.sleep(20)

    second.set_clock(skew_s)
    await asyncio.gather(first.start(), second.start())
    assert [await keys_of(host) for host in hosts] == [[b"leased", b"long"]] * 2

    first.kill()
    await asyncio.sleep(put_s + 34.8 - now())
    assert await keys_of(second) == [b"long"]
    await asyncio.sleep(0.6)
    assert await keys_of(second) == []


@scenario
async def test_hosts_that_start_together_serve_no_key_of_a_backlog(cluster):
    first, second = hosts = await cluster.start("file", 2)
    puts = [encode_command(Put(b"%d" % number, b"", 10_000)) for number in range(1000)]
    await first.call(lambda node: node.propose_many(puts))
    for host in hosts:
        host.kill()
    await asyncio.sleep(20)

    await asyncio.gather(first.start(), second.start())
    assert (await send(second, CompareAndSwap(b"999", None, b"new"))).succeeded
    assert await first.call(lambda node: node.read(b"998")) is None
    assert [await keys_of(host) for host in hosts] == [[b"999"]] * 2

    await asyncio.sleep(5)
    assert [await keys_of(host) for host in hosts] == [[b"999"]] * 2


@scenario
async def test_a_skew_is_no_downtime(cluster):
    first = await join(cluster, machine="file")
    await send(first, Put(b"key", b"", 10_000))
    first.kill()
    await asyncio.sleep(4)

    second = await join(cluster, 50, "file")
    await asyncio.sleep(5.5)

    assert await keys_of(second) == [b"key"]


@pytest.mark.parametrize("has_slow_host_stopped", [False, True])
@scenario
async def test_a_slow_clock_that_is_corrected_is_no_downtime(cluster, has_slow_host_stopped):
    cluster.servers.skew_s = -DAY_S
    slow = await join(cluster, -DAY_S, "file")
    await join(cluster, machine="file")
    await send(slow, Put(b"key", b"", 3_600_000))

    if has_slow_host_stopped:
        await slow.stop()
    cluster.servers.jump(DAY_S)

    assert await keys_of(await join(cluster, machine="file")) == [b"key"]
