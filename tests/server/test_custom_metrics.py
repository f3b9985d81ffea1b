"""The gauges and the counted commands of a custom state machine, through every interface."""

import asyncio
import enum
import json
import numbers
import re
import sqlite3
import threading
from collections import Counter
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest
from prometheus_client import CollectorRegistry
from prometheus_client.parser import text_string_to_metric_families
from support.cli import cli_async
from support.lines import Lines
from support.nodes import node_on
from support.polling import until_async
from support.virtual_time import VirtualStore
from support.wallets import crash, node_of

from dengine_sm import CorruptionError, PluginError, Rejected, SimpleStateMachine, connect
from dengine_sm._adapters.gauges import gauges_in
from dengine_sm.client import Client
from dengine_sm.contract import SupportsMetrics
from dengine_sm.log.shared import SharedLog
from dengine_sm.server import NodeServer
from dengine_sm.server._monitoring import Monitoring

OK = 'dengine_sm_calls_total{kind="command",name="apply",outcome="ok"}'
REJECTED = 'dengine_sm_calls_total{kind="command",name="apply",outcome="rejected"}'


class Unmetered:
    snapshot_format = "jobs/1"

    def __init__(self):
        self.jobs = 0

    def apply(self, command):
        if command == b"bad":
            raise Rejected("expected a job")
        self.jobs += 1

    def query(self, query):
        return b"%d" % self.jobs

    def save(self, path):
        path.write_text(str(self.jobs))

    def load(self, path):
        self.jobs = int(path.read_text())


class Plain(Unmetered):
    def prometheus_metrics(self):
        return {"jobs_ready": self.jobs}


class Subclass(Plain, SimpleStateMachine):
    pass


class Twenty(Lines):
    def prometheus_metrics(self):
        return {"jobs_ready": self.len()}


def variant(base, **members):
    return type(base.__name__, (base,), members)


def series_in(text):
    assert [*text_string_to_metric_families(text)]
    lines = [line.rpartition(" ") for line in text.splitlines() if not line.startswith("#")]
    series = {name: float(number) for name, _, number in lines}
    assert len(series) == len(lines)
    return series


async def scraped(node):
    return series_in(await Monitoring(node).node_metrics())


async def gauges(node):
    series = await scraped(node)
    assert series["dengine_sm_up"] == 1
    return {name: series[name] for name in series if not name.startswith(("dengine_sm", "etcd"))}


async def http(server, path, body=None):
    def ask():
        try:
            answer = urlopen(f"http://{server.address}{path}", body)
        except HTTPError as exc:
            answer = exc
        with answer:
            return answer.read().decode()

    return await asyncio.to_thread(ask)


def warnings_in(caplog):
    return [text for text in caplog.messages if "prometheus_metrics" in text]


# Gauges


@pytest.mark.parametrize("machine", [Plain, Subclass, Twenty])
async def test_a_server_and_the_command_line_show_the_gauges(machine, tmp_path):
    async with node_of(machine, tmp_path) as node, NodeServer(node) as server:
        await node.propose_many([b"a", b"b"])
        text = await http(server, "/metrics")
        printed = await cli_async("status", "--target", server.address)
        as_json = await cli_async("status", "--target", server.address, "--json")

    assert "# TYPE jobs_ready gauge\njobs_ready 2.0\n" in text
    assert re.search(r"(?m)^gauges.jobs_ready +2$", printed.stdout)
    assert json.loads(as_json.stdout)["gauges"] == {"jobs_ready": 2}


async def test_the_status_invents_no_digits_of_a_large_gauge(tmp_path, monkeypatch):
    monkeypatch.setattr(Plain, "prometheus_metrics", lambda self: {"jobs_cost": 10**23})
    async with node_of(Plain, tmp_path) as node, NodeServer(node) as server:
        printed = await cli_async("status", "--target", server.address)

    assert re.search(r"(?m)^gauges.jobs_cost +1e\+23$", printed.stdout)


def test_every_worker_shows_the_gauges_and_all_commands(tmp_path):
    with connect(Subclass, tmp_path).serve() as primary, connect(Subclass, tmp_path) as other:
        primary.execute(b"a")
        other.execute(b"b")
        other.execute_many([b"c", b"d"])
        with pytest.raises(Rejected):
            other.execute(b"bad")

        for worker in primary, other:
            series = series_in(worker.metrics())
            registry = CollectorRegistry()
            registry.register(worker.collector())

            assert (series["jobs_ready"], series[OK], series[REJECTED]) == (4, 4, 1)
            assert registry.get_sample_value("jobs_ready") == 4


class Name(str, enum.Enum):  # noqa: UP042 - unlike a `StrEnum`, it prints itself as `Name.READY`
    READY = "jobs_ready"


class Float32:
    """Like NumPy's, it is no `float`."""

    def __float__(self):
        return 0.5


@numbers.Complex.register
class Complex64(Float32):
    """Like NumPy's, it is no `complex`, and `float` would take its real part."""


async def test_a_name_may_resemble_those_of_prometheus(tmp_path):
    returned = {"scrape_pages": 1, "uptime": 2, "alerts": 3, "ALERTS_OPEN": 4}
    async with node_of(variant(Plain, prometheus_metrics=lambda _: returned), tmp_path) as node:
        assert await gauges(node) == returned


async def test_any_real_number_is_served(tmp_path, caplog):
    returned = {
        Name.READY: True,
        "jobs:share": Fraction(1, 4),
        "jobs_total": 2**70,
        "_jobs": Decimal("-1.5"),
        "j" * 200: Float32(),
    }
    async with node_of(variant(Plain, prometheus_metrics=lambda _: returned), tmp_path) as node:
        observed = await gauges(node)

    names = "jobs_ready", "jobs:share", "jobs_total", "_jobs", "j" * 200
    assert observed == dict(zip(names, [1, 0.25, 2**70, -1.5, 0.5], strict=True))
    assert not warnings_in(caplog)


@pytest.mark.parametrize(
    ("name", "number", "cause"),
    [
        ("", 1, "expected a name of ASCII"),
        ("1st", 1, "no digit first"),
        ("größe", 1, "expected a name of ASCII"),
        ("jobs\n", 1, r"'jobs\n': expected a name"),
        ('jobs{state="a"}', 1, "without labels"),
        ("j" * 201, 1, "at most 200 characters, observed 201"),
        (b"jobs", 1, "as a str, observed bytes"),
        ("dengine_sm_up", 0, "belongs to the node"),
        ("process_open_fds", 1, "belongs to the node"),
        ("up", 1, "or to Prometheus"),
        ("scrape_duration_seconds", 1, "or to Prometheus"),
        ("scrape_sample_limit", [({"site": "a"}, 1)], "or to Prometheus"),
        ("ALERTS_FOR_STATE", 1, "or to Prometheus"),
        ("jobs", {"mail": 1}, "observed dict; a gauge with labels is a list"),
        ("jobs", ({"queue": "a"}, 1), "'jobs': expected pairs"),
        ("jobs", [("mail", 1)], "expected pairs"),
        ("jobs", [({"queue": "a"}, 1), ({"queue": "b"}, None)], "observed NoneType"),
        ("jobs", [({"job": "a"}, 1)], "the label 'job' belongs to Prometheus"),
        ("jobs", [({"instance": "a"}, 1)], "the label 'instance' belongs"),
        ("jobs", [({"__name__": "up"}, 1)], "the label '__name__' belongs"),
        ("jobs", [({"a:b": "a"}, 1)], "'a:b': expected a label's name"),
        ("jobs", [({"a\n": "a"}, 1)], "expected a label's name"),
        ("jobs", [({1: "a"}, 1)], "each label's name as a str, observed int"),
        ("jobs", [({"queue": 7}, 1)], "the label 'queue' as a str, observed int"),
        ("jobs", [({"queue": "\udc80"}, 1)], "that UTF-8 can encode"),
        ("jobs", [({"queue": "a" * 1001}, 1)], "at most 1000 characters, observed 1001"),
        ("jobs", [({f"a{n}": "a" for n in range(33)}, 1)], "at most 32 labels, observed 33"),
        ("jobs", [({"a": "1", "b": "2"}, 1), ({"b": "2", "a": "1"}, 2)], "two series have"),
        ("jobs", [({"queue": ""}, 1), ({}, 2)], "two series have"),
        ("jobs", "3", "'jobs': expected a real number, observed str"),
        ("jobs", None, "observed NoneType"),
        ("jobs", Complex64(), "observed Complex64"),
        ("jobs", Decimal("sNaN"), "observed Decimal"),
        ("jobs", float("nan"), "expected a finite number, observed nan"),
        ("jobs", float("-inf"), "observed -inf"),
        pytest.param("jobs", 10**5000, "too large for a float", id="huge"),
    ],
)
async def test_a_wrong_item_costs_only_its_gauge(name, number, cause, tmp_path, caplog):
    machine = variant(Plain, prometheus_metrics=lambda _: {name: number, "jobs_ready": 1})
    async with node_of(machine, tmp_path) as node:
        assert await gauges(node) == {"jobs_ready": 1}

    [warning] = warnings_in(caplog)
    assert cause in warning


@pytest.mark.parametrize(("count", "served"), [(1000, 1000), (1001, 0)])
async def test_the_count_of_gauges_has_a_limit(count, served, tmp_path, caplog):
    returned = {f"jobs_{number}": number for number in range(count)}
    async with node_of(variant(Plain, prometheus_metrics=lambda _: returned), tmp_path) as node:
        assert len(await gauges(node)) == served

    assert ("at most 1000 gauges, observed 1001" in caplog.text) == (not served)


@pytest.mark.parametrize("base", [Subclass, Twenty])
@pytest.mark.parametrize(
    "outcome", [KeyError("a"), SystemExit(1), CorruptionError("a bit"), None, [("jobs", 1)]]
)
async def test_a_failure_costs_only_the_gauges_and_is_logged_once(base, outcome, tmp_path, caplog):
    outcomes = [outcome] * 3 + [{"jobs_ready": 1}]

    def prometheus_metrics(_):
        if isinstance(returned := outcomes.pop(0), BaseException):
            raise returned
        return returned

    async with node_of(variant(base, prometheus_metrics=prometheus_metrics), tmp_path) as node:
        assert [await gauges(node) for _ in range(4)] == [{}, {}, {}, {"jobs_ready": 1}]
        assert (await node.propose(b"a")).succeeded

    [warning] = warnings_in(caplog)
    assert type(outcome).__name__ in warning
    assert "rebuil" not in caplog.text


@pytest.mark.parametrize("base", [Subclass, Twenty])
async def test_scrapes_do_not_wait_for_a_hang_or_repeat_it(base, tmp_path, caplog, monkeypatch):
    release = threading.Event()
    calls = []

    def prometheus_metrics(_):
        calls.append(1)
        release.wait()
        return {"jobs_ready": 0}

    async with node_of(variant(base, prometheus_metrics=prometheus_metrics), tmp_path) as node:
        try:
            with monkeypatch.context() as patch:
                patch.setattr("dengine_sm.node._reads.gauges._ANSWER_S", 0.01)
                assert [await gauges(node) for _ in range(3)] == [{}] * 3
            await until_async(lambda: calls)
            assert len(calls) == 1
        finally:
            release.set()
        assert await gauges(node) == {"jobs_ready": 0}

    [warning] = warnings_in(caplog)
    assert "has not answered" in warning


async def test_a_slow_command_costs_only_the_gauges(tmp_path, monkeypatch):
    has_begun = threading.Event()
    release = threading.Event()

    def apply(self, command):
        if command == b"slow":
            has_begun.set()
            release.wait()
        self.jobs += 1

    async with node_of(variant(Subclass, apply=apply), tmp_path) as node:
        proposal = node.submit(b"slow")
        try:
            await until_async(has_begun.is_set)
            with monkeypatch.context() as patch:
                patch.setattr("dengine_sm.node._reads.gauges._ANSWER_S", 0.01)
                assert await gauges(node) == {}
        finally:
            release.set()
        await proposal
        assert await gauges(node) == {"jobs_ready": 1}


async def test_it_runs_in_the_thread_of_sqlite_and_is_rolled_back(tmp_path):
    class Rows(Subclass):
        def __init__(self):
            super().__init__()
            self._db = sqlite3.connect(":memory:")
            self._db.execute("CREATE TABLE jobs (id)")

        def prometheus_metrics(self):
            self._db.execute("INSERT INTO jobs VALUES (1)")
            return {"jobs_rows": self._db.execute("SELECT count(*) FROM jobs").fetchone()[0]}

    async with node_of(Rows, tmp_path) as node:
        assert [await gauges(node), await gauges(node)] == [{"jobs_rows": 1}] * 2


async def test_a_stopped_node_has_no_gauges(tmp_path, caplog):
    async with node_of(Plain, tmp_path) as node:
        pass

    assert await gauges(node) == {}
    assert not warnings_in(caplog)


# Labels


MARKUP = 'a "b"\\n} 1\nup{c=\x1b[2J, größe'
LABELLED = {
    "jobs": [({"queue": MARKUP, "state": Name.READY}, 2), ({"queue": ""}, 0.5)],
    "jobs_lost": [],
    "jobs_ready": 3,
}


@pytest.mark.parametrize("base", [Subclass, Twenty])
async def test_a_server_and_the_command_line_show_labels_as_text(base, tmp_path, caplog):
    machine = variant(base, prometheus_metrics=lambda _: LABELLED)
    async with node_of(machine, tmp_path) as node, NodeServer(node) as server:
        text = await http(server, "/metrics")
        printed = await cli_async("status", "--target", server.address)
        as_json = await cli_async("status", "--target", server.address, "--json")

    escaped = r"a \"b\"\\n} 1\nup{c="
    assert f'\njobs{{queue="{escaped}\x1b[2J, größe",state="jobs_ready"}} 2.0\n' in text
    assert re.findall(r"(?m)^gauges.jobs +(.*)", printed.stdout) == [
        f'{{queue="{escaped}\\u001b[2J, größe",state="jobs_ready"}} 2',
        '{queue=""} 0.5',
    ]
    assert json.loads(as_json.stdout)["gauges"] == {
        "jobs": [
            {"labels": {"queue": MARKUP, "state": "jobs_ready"}, "value": 2},
            {"labels": {"queue": ""}, "value": 0.5},
        ],
        "jobs_lost": [],
        "jobs_ready": 3,
    }
    assert not warnings_in(caplog)


def test_every_worker_shows_the_labels(tmp_path, monkeypatch):
    monkeypatch.setattr(Subclass, "prometheus_metrics", lambda _: LABELLED)
    with connect(Subclass, tmp_path).serve() as primary, connect(Subclass, tmp_path) as other:
        for worker in primary, other:
            registry = CollectorRegistry()
            registry.register(worker.collector())

            assert registry.get_sample_value("jobs", {"queue": MARKUP, "state": "jobs_ready"}) == 2


@pytest.mark.parametrize(
    ("sizes", "served"),
    [
        ({"a": 999, "b": 1}, {"a": 999, "b": 1}),
        ({"a": 1000, "b": 1}, {"b": 1}),
        ({"a": 600, "b": 500, "c": 400}, {"b": 500, "c": 400}),
        ({"a": 200_000, "b": 1000}, {"b": 1000}),
    ],
)
async def test_too_many_series_cost_the_largest_gauge_whole(sizes, served, tmp_path, caplog):
    pairs = [({"id": str(number)}, 1) for number in range(1000)] * 200
    returned = {name: pairs[:size] for name, size in sizes.items()}
    async with node_of(variant(Plain, prometheus_metrics=lambda _: returned), tmp_path) as node:
        observed = Counter(series.partition("{")[0] for series in await gauges(node))

    assert observed == served
    assert ("'a': expected at most 1000 series" in caplog.text) == (sizes != served)


async def test_a_later_command_does_not_change_the_returned_labels(tmp_path, monkeypatch):
    labels = {"queue": "mail"}
    pairs = [[labels, 1]]

    def check_after_a_change(returned):
        labels["queue"] = "other"
        pairs[0][1] = 2
        pairs.clear()
        return gauges_in(returned)

    monkeypatch.setattr("dengine_sm.node._reads.gauges.gauges_in", check_after_a_change)
    machine = variant(Plain, prometheus_metrics=lambda _: {"jobs": pairs})
    async with node_of(machine, tmp_path) as node:
        assert await gauges(node) == {'jobs{queue="mail"}': 1}


# The loader


async def awaitable_metrics(_):
    return {"jobs_ready": 1}


@pytest.mark.parametrize("base", [Plain, Subclass, Twenty])
@pytest.mark.parametrize(
    "method", [awaitable_metrics, lambda _, registry: {}, property(Plain.prometheus_metrics)]
)
async def test_a_method_that_does_not_fit_is_ignored_with_a_warning(base, method, tmp_path, caplog):
    async with node_of(variant(base, prometheus_metrics=method), tmp_path) as node:
        assert await gauges(node) == {}

    assert re.search("ignores a method .*prometheus_metrics: expected", caplog.text)


async def test_a_class_that_inherits_the_protocol_has_to_fit_it(tmp_path):
    class Declared(Twenty, SupportsMetrics):
        prometheus_metrics = awaitable_metrics

    with pytest.raises(PluginError, match="prometheus_metrics: expected def"):
        await node_of(Declared, tmp_path).start()


async def test_a_method_may_be_marked_as_an_override(tmp_path):
    class Marked(Unmetered, SimpleStateMachine):
        def prometheus_metrics(self):
            return {"jobs_ready": self.jobs}

        prometheus_metrics.__override__ = True

    async with node_of(Marked, tmp_path) as node:
        assert await gauges(node) == {"jobs_ready": 0}


async def test_a_method_named_metrics_stays_the_authors(tmp_path, caplog):
    class Own(Unmetered, SimpleStateMachine):
        def metrics(self):
            raise AssertionError

    async with node_of(Own, tmp_path) as node:
        assert await gauges(node) == {}

    assert "metrics" not in caplog.text.replace(str(tmp_path), "")


# Counted commands


async def counts(node):
    series = await scraped(node)
    return series[OK], series[REJECTED]


async def test_a_command_counts_once_whatever_way_it_came_by(tmp_path):
    async with (
        node_of(Unmetered, tmp_path) as node,
        NodeServer(node) as server,
        Client(server.address) as client,
    ):
        assert await counts(node) == (0, 0)

        await node.propose(b"a")
        await node.propose_many([b"b", b"bad", b""])
        await client.apply([b"c"])
        await http(server, "/command", b"d")
        session = await http(server, "/session", b"")
        for sequence, command in [(1, b"e"), (1, b"e"), (2, b"bad"), (2, b"bad"), (1, b"e")]:
            await http(server, f"/command?session={session}&sequence={sequence}", command)

        assert await node.query_bytes(b"") == b"5"
        assert await counts(node) == (5, 2)


async def test_a_replay_does_not_count(tmp_path, monkeypatch):
    monkeypatch.setattr(Lines, "damages", [CorruptionError("a flipped bit")])
    await (node := node_of(Twenty, tmp_path)).start()
    await node.propose_many([b"a", b"b"])

    await node.query_bytes(b"a")  # this has the state rebuilt
    assert not Lines.damages
    assert await counts(node) == (2, 0)
    assert await gauges(node) == {"jobs_ready": 2}

    await crash(node)
    async with node_of(Twenty, tmp_path) as node:
        assert await counts(node) == (0, 0)
        assert await gauges(node) == {"jobs_ready": 2}


async def test_the_counters_of_all_hosts_add_up(tmp_path, virtual_time):
    def host(name):
        log = SharedLog(tmp_path / name / "log", VirtualStore(tmp_path / "log"))
        return node_of(Twenty, tmp_path / name, log)

    async with host("a") as first, host("b") as second:
        await first.propose_many([b"a", b"b"])
        await second.propose_many([b"c"])
        await first.query_bytes(b"")

        assert [await counts(first), await counts(second)] == [(2, 0), (1, 0)]
        assert [await gauges(first), await gauges(second)] == [{"jobs_ready": 3}] * 2


# The series of a server's methods


async def methods_with_series(server):
    pattern = r'started_total\{grpc_method="(.*?)",grpc_service="(?:.*?\.)?(\w+)"'
    found = re.findall(pattern, await http(server, "/metrics"))
    return {f"{service}.{method}" for method, service in found}


async def test_a_custom_machine_has_no_series_of_methods_that_it_cannot_answer(tmp_path):
    async with node_of(Plain, tmp_path) as node, NodeServer(node) as server:
        await http(server, "/command", b"a")
        await http(server, "/machine/fields")
        await http(server, "/v3/kv/range", b'{"key": "YQ=="}')
        methods = await methods_with_series(server)

    services = {method.partition(".")[0] for method in methods}
    assert not services & {"KV", "Watch", "Lease", "Lock", "Election"}
    assert not methods & {"Auth.UserAdd", "Maintenance.HashKV", "machine.fields"}
    assert not methods & {"NodeService.Get", "NodeService.Scan", "NodeService.CallMachine"}
    assert not methods & {"RaftClientService.HandleClientWrite", "RaftClientService.Watch"}
    assert methods >= {"NodeService.Query", "NodeService.ApplyInSession", "machine./command"}
    assert methods >= {"NodeService.WatchQuery", "NodeService.Status", "Cluster.MemberList"}


async def test_an_optional_method_brings_its_series(tmp_path):
    machine = variant(Subclass, get=lambda _, key: None)
    async with node_of(machine, tmp_path) as node, NodeServer(node) as server:
        assert "NodeService.Get" in await methods_with_series(server)


async def test_the_key_value_store_has_only_its_own_series(tmp_path):
    async with node_on(tmp_path) as node, NodeServer(node) as server:
        methods = await methods_with_series(server)

    assert methods >= {"KV.Put", "Lock.Lock", "Auth.UserAdd", "NodeService.Scan"}
    assert "RaftClientService.HandleClientWrite" in methods
    assert not [method for method in methods if "Session" in method]
    assert not methods & {"NodeService.Query", "NodeService.CallMachine", "NodeService.WatchQuery"}


async def test_a_custom_machine_has_every_metric_of_the_dashboard(tmp_path):
    dashboard = (Path(__file__).parents[2] / "deploy/grafana.json").read_text()
    async with node_of(Unmetered, tmp_path) as node, NodeServer(node) as server:
        text = await http(server, "/metrics")

    shown = set(re.findall(r"\b(?:dengine|etcd|grpc_server|process)_\w+", dashboard))
    assert set() < shown <= set(re.findall(r"(?m)^\w+", text))
