"""Spans with the real OpenTelemetry SDK, and the metrics that a connection serves."""

import asyncio
import decimal
import json
import subprocess
import sys
import urllib.request
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import ConsoleSpanExporter, SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF
from opentelemetry.util._once import Once
from prometheus_client import CollectorRegistry
from prometheus_client.parser import text_string_to_metric_families
from support.polling import until
from support.postgres import postgres_dsn  # noqa: F401 - a fixture

from dengine_sm import (
    ClientError,
    CommandFailed,
    Machine,
    NodeBuilder,
    NodeConfig,
    Rejected,
    after_commit,
    command,
    connect,
    connect_async,
    query,
    task,
)
from dengine_sm._connect import connection
from dengine_sm._connect.calls import grpc_calls
from dengine_sm.application import cancel_task, current_task, pending_tasks
from dengine_sm.application._containers.layout import TASK_TRACE
from dengine_sm.application._model import spans as own_spans
from dengine_sm.client import BlockingClient, Client
from dengine_sm.config import NodeSection
from dengine_sm.server import NodeServer

SECRET = "hunter2"
tracer = lambda: trace.get_tracer("test")  # noqa: E731


@task
async def mail_buyer(text: str, failures: int) -> None:
    with tracer().start_as_current_span("smtp"):
        pass
    if current_task().failures < failures:
        raise OSError(text)


class SoldOut(Rejected):
    pass


class Stall(Machine):
    sold: int = 0

    @command
    def sell(self, text: str, failures: int = 0) -> str:
        self.sold += 1
        return after_commit(mail_buyer, text, failures)

    @command
    def refuse(self, text: str) -> None:
        raise SoldOut(text)

    @command
    def crash(self, text: str) -> None:
        raise ValueError(text)

    @command
    def crash_later(self) -> None:
        self.call_later(timedelta(), Stall.crash, SECRET)

    @command
    def cancel(self, id: str) -> bool:
        return cancel_task(self, id)

    @command
    def third(self) -> decimal.Decimal:
        return decimal.Decimal(1) / 3

    @query
    def share(self, among: int) -> int:
        if among < 0:
            raise SoldOut(SECRET)
        return self.sold // among

    @query
    def backlog(self) -> tuple[int, int]:
        traces = self.__scope__.rows.scan(TASK_TRACE, TASK_TRACE + b"\xff")
        return len([*pending_tasks(self)]), len([*traces])


@pytest.fixture(autouse=True)
def patient_scrapes(monkeypatch):
    """Give scrapes and reports the connection's timeout; a late report would lose its counts."""
    call = grpc_calls.call_service
    monkeypatch.setattr(connection, "_PROBE_S", float("inf"))
    monkeypatch.setattr(
        grpc_calls,
        "call_service",
        lambda *args, timeout_s=None, **options: call(*args, **options),
    )


@pytest.fixture
def start_tracing(monkeypatch):
    """Return what sets the global provider; OpenTelemetry allows that once in a process."""
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", None)
    monkeypatch.setattr(trace, "_TRACER_PROVIDER_SET_ONCE", Once())

    def start(**options):
        exporter, provider = InMemorySpanExporter(), TracerProvider(**options)
        provider.add_span_processor(SimpleSpanProcessor(exporter))
        trace.set_tracer_provider(provider)
        return lambda: [json.loads(one.to_json()) for one in exporter.get_finished_spans()]

    return start


def lineages(spans, name):
    """Return the path from the root to each span with a name."""
    by_id = {one["context"]["span_id"]: one for one in spans}

    def path(span):
        parent = by_id.get(span["parent_id"])
        assert not parent or parent["context"]["trace_id"] == span["context"]["trace_id"]
        return [*(path(parent) if parent else []), f"{span['kind'][9:]} {span['name']}"]

    return [path(one) for one in spans if one["name"] == name]


SALE = [
    "INTERNAL request",
    "CLIENT sell Stall",
    "SERVER sell Stall",
    "CONSUMER process mail_buyer",
    "INTERNAL smtp",
]


def samples(text):
    families = text_string_to_metric_families(text)
    return {
        (one.name, *(one.labels[k] for k in sorted(one.labels))): one.value
        for family in families
        for one in family.samples
    }


def calls(text):
    return {key[1:]: n for key, n in samples(text).items() if key[0].endswith("calls_total") and n}


def primary(directory, output):
    provider = TracerProvider()
    exporter = ConsoleSpanExporter(
        out=Path(output).open("a"),  # noqa: SIM115
        formatter=lambda span: span.to_json(indent=None) + "\n",
    )
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)
    with connect(Stall, Path(directory)).serve():
        print("ready", flush=True)
        sys.stdin.read()


@contextmanager
def other_primary(directory, output):
    arguments = [sys.executable, __file__, str(directory), str(output)]
    environment = {"PYTHONPATH": str(Path(__file__).parents[1])}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(arguments, env=environment, **pipes) as process:
        assert process.stdout.readline() == b"ready\n"
        yield


@pytest.mark.slow
def test_one_trace_spans_a_request_another_process_and_a_task(tmp_path, start_tracing):
    output = tmp_path / "spans"
    with other_primary(tmp_path / "d", output), connect(Stall, tmp_path / "d") as stall:
        finished = start_tracing()
        with tracer().start_as_current_span("request"):
            stall.execute(Stall.sell, SECRET)
            stall.execute(Stall.sell, SECRET)  # this one uses the command socket
            stall.once("key").execute(Stall.sell, SECRET)
        until(lambda: stall.query(Stall.backlog) == (0, 0))
    spans = [*finished(), *map(json.loads, output.read_text().splitlines())]
    assert lineages(spans, "smtp") == [SALE] * 3
    assert SECRET not in json.dumps(spans)


@pytest.mark.slow
def test_a_retry_after_a_restart_stays_in_the_trace(tmp_path, start_tracing, monkeypatch):
    # The span ends before the failure is committed, so the close has to wait for that.
    monkeypatch.setattr("dengine_sm.application._tasks.scheduler._FINISH_S", 120)
    finished = start_tracing()
    with connect(Stall, tmp_path).serve() as stall, tracer().start_as_current_span("request"):
        stall.execute(Stall.sell, SECRET, 1)
        until(lambda: lineages(finished(), "process mail_buyer"))
    with connect(Stall, tmp_path).serve() as stall:
        until(lambda: stall.query(Stall.backlog) == (0, 0))
    assert lineages(finished(), "smtp") == [SALE] * 2
    attempts = [one["attributes"] for one in finished() if one["name"] == "process mail_buyer"]
    observed = [(one["dengine_sm.attempt"], one.get("error.type")) for one in attempts]
    assert observed == [(1, "OSError"), (2, None)]
    assert SECRET not in json.dumps(finished())


def test_errors_are_recorded_without_their_text(tmp_path, start_tracing):
    with connect(Stall, tmp_path).serve() as stall:
        finished = start_tracing()
        with pytest.raises(SoldOut):
            stall.execute(Stall.refuse, SECRET)
        with pytest.raises(CommandFailed):
            stall.execute(Stall.crash, "hunter2")
        with tracer().start_as_current_span("request"):
            stall.execute(Stall.crash_later)
        until(lambda: calls(stall.metrics()).get(("timer", "crash", "failed")) == 1)
    found = {(one["name"], one["kind"][9:]): one for one in finished()}
    for kind in "CLIENT", "SERVER":
        assert found["refuse Stall", kind]["status"] == {"status_code": "UNSET"}
        assert found["refuse Stall", kind]["attributes"]["db.response.status_code"] == "SoldOut"
        assert found["crash Stall", kind]["status"] == {"status_code": "ERROR"}
    timer = found["crash Stall", "INTERNAL"]
    assert (timer["parent_id"], timer["attributes"]["error.type"]) == (None, "ValueError")
    assert f'"{__file__}"' in timer["events"][0]["attributes"]["exception.stacktrace"]
    assert SECRET not in json.dumps(finished())


def test_the_context_changes_no_result(tmp_path, start_tracing):
    with connect(Stall, tmp_path).serve() as stall:
        first = stall.once("key").execute(Stall.sell, "a")
        finished = start_tracing()
        with decimal.localcontext(prec=3), tracer().start_as_current_span("request"):
            assert stall.once("key").execute(Stall.sell, "a") == first
            assert str(stall.execute(Stall.third)) == "0.333"
    assert [*map(len, lineages(finished(), "third Stall"))] == [3, 2]


@pytest.mark.parametrize(("options", "stored"), [({}, 1), ({"sampler": ALWAYS_OFF}, 0)])
def test_only_a_sampled_context_is_stored(tmp_path, start_tracing, options, stored):
    start_tracing(**options)
    with connect(Stall, tmp_path).serve() as stall:
        with tracer().start_as_current_span("request") as span:
            id = stall.execute(Stall.sell, "a", 99)
        assert stall.query(Stall.backlog) == (1, stored)
        assert stall.execute(Stall.cancel, id)
        assert stall.query(Stall.backlog) == (0, 0)
        log = b"".join(one.read_bytes() for one in tmp_path.glob("log/*.log"))
    assert log.count(b"%032x" % span.get_span_context().trace_id) == stored


@pytest.mark.parametrize("suffix", [b"\xff", b"\x80", b"\x01", b"\xa1\x6btraceparent\x01"])
def test_a_malformed_context_is_ignored(suffix):
    assert own_spans.parent_in(suffix) == {}


async def test_every_interface_of_a_server(tmp_path, start_tracing):
    finished = start_tracing()
    config = NodeConfig(node=NodeSection(data_dir=tmp_path))
    node = NodeBuilder(config).state_machine(Stall).build()
    async with node, NodeServer(node, listen="127.0.0.1:0") as server:

        def http(path, body=None, **headers):
            headers["content-type"] = "application/json"
            request = urllib.request.Request(f"http://{server.address}{path}", body, headers)
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as one:
                return one.read().decode()

        def blocking(context):
            with BlockingClient(server.address) as client:
                client.execute(Stall.third)
                client.query(Stall.share, 1)
            parent = f"00-{context.trace_id:032x}-{context.span_id:016x}-01"
            http("/machine/commands/third", b"{}", traceparent=parent)
            http("/machine/queries/share?among=1", traceparent=parent)
            http("/machine/queries/backlog", traceparent="nonsense")

        with tracer().start_as_current_span("request") as span:
            await asyncio.to_thread(blocking, span.get_span_context())
            async with Client(server.address) as client, connect_async(Stall, server.address) as to:
                for caller in node, client, to:
                    await caller.execute(Stall.third)
                    await caller.query(Stall.share, 1)
                text = await to.metrics()
                assert (await to.status())["running"]
        assert calls(await asyncio.to_thread(http, "/metrics")) == calls(text)
    assert calls(text) == {
        ("command", "third", "ok"): 5,
        ("query", "share", "ok"): 5,
        ("query", "backlog", "ok"): 1,
    }
    assert lineages(finished(), "backlog Stall") == [["SERVER backlog Stall"]]
    for name in "third Stall", "share Stall":
        request, client, on_node = "INTERNAL request", f"CLIENT {name}", f"SERVER {name}"
        expected = [[request, client], [request, client, on_node]] * 3 + [[request, on_node]] * 2
        assert sorted(lineages(finished(), name)) == sorted(expected)


@pytest.mark.slow
def test_every_worker_serves_the_same_totals(tmp_path):
    with connect(Stall, tmp_path).serve() as first, connect(Stall, tmp_path).serve() as second:
        for stall in first, second:
            stall.execute(Stall.sell, "a")
            stall.query(Stall.share, 1)
            for call, argument in (Stall.refuse, "a"), (Stall.crash, "a"):
                with pytest.raises((SoldOut, CommandFailed)):
                    stall.execute(call, argument)
            for among in -1, 0:
                with pytest.raises((SoldOut, CommandFailed)):
                    stall.query(Stall.share, among)
        expected = {
            ("command", "sell", "ok"): 2,
            ("command", "refuse", "rejected"): 2,
            ("command", "crash", "failed"): 2,
            ("task", "mail_buyer", "ok"): 2,
            **{("query", "share", outcome): 2 for outcome in ("ok", "rejected", "failed")},
        }
        until(lambda: calls(first.metrics()) == expected)  # the second reports by itself
        assert calls(text := second.metrics()) == expected
        assert samples(text)["dengine_sm_call_duration_seconds_count", "query", "share"] == 6
        assert samples(text)["dengine_sm_calls_total", "command", "sell", "failed"] == 0
        assert samples(text)["dengine_sm_up",] == samples(text)["etcd_server_has_leader",] == 1


@pytest.mark.slow
def test_traces_and_metrics_on_a_url(postgres_dsn, tmp_path, monkeypatch, start_tracing):  # noqa: F811
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path))
    finished = start_tracing()
    with (
        connect(Stall, postgres_dsn).serve() as first,
        connect(Stall, postgres_dsn).serve() as second,
    ):
        with tracer().start_as_current_span("request"):
            second.execute(Stall.sell, "a")
        assert second.query(Stall.share, 1) == 1
        expected = [("command", "sell"), ("query", "share"), ("task", "mail_buyer")]
        until(lambda: calls(first.metrics()) == {(*one, "ok"): 1 for one in expected})
        assert second.status()["shared_log"]
    assert lineages(finished(), "smtp") == [SALE]


def test_a_collector_opens_nothing_until_it_is_scraped(tmp_path):
    stall, registry = connect(Stall, tmp_path / "d"), CollectorRegistry(auto_describe=True)
    registry.register(stall.collector())
    assert not (tmp_path / "d").exists()
    with stall.serve():
        stall.query(Stall.share, 1)
        labels = {"kind": "query", "name": "share", "outcome": "ok"}
        assert registry.get_sample_value("dengine_sm_calls_total", labels) == 1


def test_a_scrape_without_a_node_says_so(tmp_path):
    with connect(Stall, tmp_path).serve():
        pass
    stall = connect(Stall, tmp_path, timeout_s=0.05)
    try:
        assert samples(stall.metrics()) == {("dengine_sm_up",): 0}
        with pytest.raises(ClientError, match="no result within"):
            stall.status()
    finally:
        stall.close()
    with pytest.raises(ClientError, match="readonly=True has no node"):
        connect(Stall, tmp_path, readonly=True).metrics()


@pytest.mark.slow
def test_nothing_imports_opentelemetry(tmp_path):
    program = f"""if True:
        import sys
        from dengine_sm import Machine, command, connect
        class Empty(Machine):
            @command
            def run(self) -> None: ...
        with connect(Empty, {str(tmp_path)!r}).serve() as empty:
            empty.execute(Empty.run), empty.metrics()
        assert "opentelemetry" not in sys.modules"""
    subprocess.run([sys.executable, "-c", program], check=True)


if __name__ == "__main__":
    primary(*sys.argv[1:])
