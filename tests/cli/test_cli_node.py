"""`dengine-sm` as a user runs it: real nodes in processes of their own, signals and kills."""

from __future__ import annotations

import asyncio
import gzip
import json
import os
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from click.testing import Result
from support.cli import cli
from support.polling import until, until_async

from dengine_sm import ClientError
from dengine_sm.cli import _exit_codes
from dengine_sm.client import Client
from dengine_sm.kv import Put, encode_command

pytestmark = pytest.mark.full_exit

ROOT = Path(__file__).resolve().parents[2]
HISTORY = ROOT / "examples" / "data" / "raft-history.ndjson.gz"
DENGINE_SM = [sys.executable, "-W", "error", "-m", "dengine_sm.cli"]


class RunningNode:
    """A `dengine-sm run` process that said it is ready."""

    def __init__(self, process: subprocess.Popen[str], ready: dict[str, Any]) -> None:
        self.process = process
        self.ready = ready

    def call(self, *arguments: str | Path) -> Result:
        """Run a client command in this process."""
        return cli(*arguments, "--target", self.ready["listen"], code=None)

    def events(self, *arguments: str | Path) -> list[dict[str, Any]]:
        """Run a client command, and return the JSON that it prints."""
        return [json.loads(line) for line in self.call(*arguments).stdout.splitlines()]

    def stop(self, number: int) -> tuple[int, str]:
        """Send a signal, and return the exit code and what was on standard error."""
        self.process.send_signal(number)
        _, stderr = self.process.communicate(timeout=30)
        return self.process.returncode, stderr


@contextmanager
def running(
    data_dir: Path,
    *options: str,
    ulimit: str = "-c 0",
    program: list[str] = DENGINE_SM,
    **variables: str,
) -> Iterator[RunningNode]:
    command = [*program, "run", "--json", "--data-dir", str(data_dir), "--listen", "127.0.0.1:0"]
    command += options
    with subprocess.Popen(
        ["sh", "-c", f'ulimit {ulimit}; exec "$@"', "sh", *command],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, **variables},
    ) as process:
        try:
            assert process.stdout is not None
            line = process.stdout.readline()
            assert line, process.communicate(timeout=30)[1]
            yield RunningNode(process, json.loads(line))
        finally:
            process.kill()


def refused(*arguments: str | Path) -> str:
    """Run a command that must fail before it prints anything, and return the reason."""
    done = subprocess.run([*DENGINE_SM, *arguments], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout) == (_exit_codes.STORAGE, "")
    assert "Traceback" not in done.stderr
    return done.stderr


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    """One node for the tests that leave it running; each has keys of its own."""
    with running(tmp_path_factory.mktemp("node") / "data") as started:
        yield started


def test_keys_and_values(node: RunningNode) -> None:
    codes = [
        node.call(*arguments).exit_code
        for arguments in (
            ["put", "a/1", ""],
            ["cas", "a/2", "--absent", "--new", "1"],
            ["cas", "a/2", "--absent", "--new", "2"],
            ["cas", "a/2", "--expected", "1", "--new", "3"],
            ["cas", "a/1", "--expected", "", "--delete"],
            ["put", "a/3", "x", "--ttl", "1000"],
            ["delete", "a/3"],
            ["get", "a/1"],
        )
    ]

    assert codes == [0, 0, 1, 0, 0, 0, 0, 1]
    assert node.call("get", "a/2").stdout == "3\n"
    assert node.events("get", "a/1", "--json") == [{"key": "a/1", "value": None}]
    assert node.events("scan", "a/", "--json") == [{"key": "a/2", "value": "3"}]


@pytest.mark.slow
def test_a_large_value_is_printed_whole_without_buffers(node: RunningNode) -> None:
    node.call("put", "large", "x" * 120_000)
    command = [*DENGINE_SM, "get", "large", "--target", node.ready["listen"]]
    environ = {**os.environ, "PYTHONUNBUFFERED": "1"}
    reading, writing = os.pipe()

    with (
        subprocess.Popen(command, stdout=writing, env=environ) as process,
        open(reading, "rb") as pipe,
    ):
        # A pipe can hold the whole value where memory pages are large.
        until(lambda: process.poll() is not None or not select.select([], [writing], [], 0)[1])
        os.close(writing)
        printed = pipe.read()

    assert len(printed) == 120_001
    assert process.returncode == 0


def test_a_scan_says_when_there_is_more(node: RunningNode) -> None:
    for key in ("b/1", "b/2"):
        node.call("put", key, "line\nfeed")

    shown = node.call("scan", "b/", "--limit", "1")

    assert shown.stdout == "b/1  line\\nfeed\n"
    assert shown.stderr.startswith("there are more than 1 entries")


@pytest.mark.slow
def test_any_bytes_survive_dump_and_load(node: RunningNode, tmp_path: Path) -> None:
    target = node.ready["listen"]
    subprocess.run([*DENGINE_SM, "put", b"c/\xff", b"\x80\xc3\xbc", "--target", target], check=True)
    dumped = node.call("dump", "c/").stdout
    (tmp_path / "dump.ndjson").write_text(dumped)
    node.call("delete", "c/\udcff")

    loaded = node.call("load", tmp_path / "dump.ndjson")

    assert (loaded.exit_code, loaded.stdout) == (0, "1 lines done, 0 of them refused\n")
    assert node.call("dump", "c/").stdout == dumped


def test_bad_lines_are_named_and_left_out(node: RunningNode, tmp_path: Path) -> None:
    lines = [
        '{"op": "put", "key": "d/1", "value": "1"}',
        "{",
        "",
        '{"op": "put", "key": "d/2", "value": "2", "colour": "red"}',
        '{"op": "put", "key": "d/3", "value": "3", "ttl_ms": 0}',
        '{"op": "put", "key": "d/4", "value": "?", "value_base64": true}',
        json.dumps({"op": "put", "key": "d/" + "x" * 70_000, "value": ""}),
        '{"t": 5, "op": "put", "key": "d/8", "value": "8"}',
    ]
    (tmp_path / "lines").write_text("\n".join(lines))

    events = node.events("load", tmp_path / "lines", "--json")

    assert [event["line"] for event in events if event["event"] == "refused"] == [2, 4, 5, 6, 7]
    assert "unknown name 'colour'" in events[1]["problem"]
    assert events[-1] == {"event": "done", "lines": 8, "sent": 3, "refused": 5}
    assert [entry["key"] for entry in node.events("scan", "d/", "--json")] == ["d/1", "d/8"]


@pytest.mark.parametrize(
    ("indent", "encoding", "pack"), [(None, "utf-8-sig", bytes), (2, "utf-16", gzip.compress)]
)
def test_a_json_array_is_loaded_and_resumed_by_items(
    node: RunningNode, tmp_path: Path, indent: int | None, encoding: str, pack: Any
) -> None:
    puts = [{"op": "put", "key": f"{encoding}/{key}", "value": "é"} for key in "abc"]
    text = "\n" + json.dumps([*puts, 7], indent=indent, ensure_ascii=False)
    (file := tmp_path / "array").write_bytes(pack(text.encode(encoding)))

    node.call("load", file, "--until-line", "2")
    rest = node.call("load", file)

    assert (rest.exit_code, rest.stdout) == (1, "4 items done, 1 of them refused\n")
    assert rest.stderr.startswith("2 items were loaded before\nitem 4: ")
    assert [one["value"] for one in node.events("scan", encoding, "--json")] == ["é"] * 3


@pytest.mark.parametrize(
    ("text", "code", "message"),
    [
        ("key,value\na,1\nb,2\n", 2, "each row of a CSV file"),
        ("\ufeffTitle\n\nkey;value\r\na;1\r\n", 2, "each row of a CSV file"),
        ("{3F25-04E0},1\n", 2, "each row of a CSV file"),
        ("[\nPUT,\nPUT\n", 2, "JSON array: Expecting ',' delimiter: line 4"),
        ("[\n" + "PUT,\n" * 30 + "PUT\n]", 2, "JSON array: it is longer than 1,000 characters"),
        ("// exported\n[PUT, PUT]\n", 2, "line 2 opens a JSON array"),
        ('[{"field": "orders", "key": 1}]', 2, "dump of an application"),
        ('{"machine": "Shop", "version": 1}\nPUT', 2, "dump of an application"),
        *((f"{stray}\nPUT\n", 1, "line 1: ") for stray in ("key,value", "[INFO] a,", "[1]")),
    ],
)
def test_another_format_is_refused_as_a_whole_and_a_stray_line_alone(
    node: RunningNode,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    text: str,
    code: int,
    message: str,
) -> None:
    monkeypatch.setattr("dengine_sm.cli._load_file._MAX_ARRAY_CHARS", 1000)
    put = json.dumps({"op": "put", "key": (key := f"format/{os.urandom(8).hex()}"), "value": ""})
    (tmp_path / "file").write_bytes(text.replace("PUT", put).encode())

    result = node.call("load", tmp_path / "file")

    assert (result.exit_code, result.stderr.count(message)) == (code, 1)
    assert len(node.events("scan", key, "--json")) == result.stderr.count("left out") == 2 - code


@pytest.mark.slow
def test_lines_after_an_array_of_something_else_are_loaded(
    node: RunningNode, tmp_path: Path
) -> None:
    put = json.dumps({"op": "put", "key": "banner/1", "value": ""})
    (tmp_path / "file").write_text(f'config: [\n{{"a": 1}},\n{{"a": 2}}\n]\n{put}\n')

    assert node.call("load", tmp_path / "file").stdout == "5 lines done, 4 of them refused\n"

    (tmp_path / "file").write_text(f"examples: [\n{put},\n{put}\n]\n{put}\n")
    assert node.call("load", tmp_path / "file").stdout == "5 lines done, 3 of them refused\n"


def test_a_running_node_is_backed_up(node: RunningNode, tmp_path: Path) -> None:
    node.call("put", "f/1", "1", "--ttl", "1000")
    node.call("put", "f/2", "2" * 3_000_000)

    done = node.call("backup", tmp_path / "live.tar")
    node.call("delete", "f/2")
    lines = [
        *node.events("dump", "f/"),
        *map(json.loads, cli("dump", "f/", "--target", tmp_path / "live.tar").stdout.splitlines()),
    ]

    assert done.stdout.startswith(f"{tmp_path / 'live.tar'}: has everything up to entry ")
    assert [line["key"] for line in lines] == ["f/1", "f/1", "f/2"]
    assert [0 < line.get("ttl_ms", 0) <= 1_000_000 for line in lines] == [True, True, False]


@pytest.mark.slow
def test_a_damaged_file_ends_where_the_damage_is(node: RunningNode, tmp_path: Path) -> None:
    lines = "".join(
        f'{{"op": "put", "key": "e/{number}", "value": "{os.urandom(9).hex()}"}}\n'
        for number in range(999)
    )
    path = tmp_path / "cut.gz"
    path.write_bytes(gzip.compress(lines.encode())[:-8000])

    result = node.call("load", path, "--batch", "1")

    done = len(node.events("scan", "e/", "--json"))
    assert result.exit_code == _exit_codes.STORAGE
    assert f"{done} lines are done; run the same command again" in result.stderr
    assert done > 100


def test_status_and_snapshot(node: RunningNode) -> None:
    node.call("put", "before the snapshot", "1")
    [taken] = node.events("snapshot", "--json")
    [status] = node.events("status", "--json")

    assert taken["last_included"] == status["snapshot"] == status["last_applied"]
    assert "backend             file\n" in node.call("status").stdout


def test_defrag_reports_the_sizes(node: RunningNode) -> None:
    node.call("put", "large", "x" * 50_000)

    [sizes] = node.events("defrag", "--json")
    [status] = node.events("status", "--json")
    node.call("delete", "large")

    assert status["state_bytes"] == sizes["after_bytes"] > 50_000


@pytest.mark.slow
def test_only_the_node_limits_the_key_of_a_delete(node: RunningNode, tmp_path: Path) -> None:
    file = tmp_path / "delete.ndjson"
    file.write_text(json.dumps({"key": "k" * (25 << 20), "op": "delete"}))
    config = tmp_path / "node.toml"
    config.write_text('[server]\nmax_request_bytes = "26MiB"')

    with running(tmp_path / "data", "--config", str(config)) as generous:
        events = generous.events("load", file, "--json")

    assert events[-1] == {"event": "done", "lines": 1, "sent": 1, "refused": 0}
    assert "bytes exceed the node's max_request_bytes" in node.call("load", file).stderr


@pytest.mark.slow
def test_a_load_goes_on_at_another_address(tmp_path: Path) -> None:
    with running(tmp_path / "data") as first:
        first.call("load", HISTORY, "--until-line", "700")
        first.stop(signal.SIGKILL)
    taken = socket.create_server(("127.0.0.1", int(first.ready["listen"].rpartition(":")[2])))
    with taken, running(tmp_path / "data") as second:  # or it might get the same port
        second.call("put", ".gitignore", "changed after line 700")
        events = second.events("load", HISTORY, "--until-line", "701", "--json")
        changed = second.call("get", ".gitignore").stdout
        second.call("load", HISTORY)
        bookmarks = second.events("scan", "dengine-sm/", "--json")

    assert first.ready["listen"] != second.ready["listen"]
    assert events[0] == {"event": "resumed", "lines": 700}
    assert changed == "changed after line 700\n"
    assert bookmarks == []


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_stops_a_node_cleanly(tmp_path: Path, number: int) -> None:
    with running(tmp_path) as node:
        node.call("put", "k", "v")
        code, stderr = node.stop(number)

    assert code == 0
    assert "Traceback" not in stderr
    with running(tmp_path) as node:
        assert node.call("get", "k").stdout == "v\n"


@pytest.mark.slow
async def test_a_stop_under_load_leaves_clients_certain(tmp_path: Path) -> None:
    writing = set()

    async def write(number: int) -> ClientError:
        async with Client(node.ready["listen"]) as client:
            while True:
                try:
                    await client.put(b"%d" % number, b"")
                    writing.add(number)
                except ClientError as exc:
                    return exc

    # The server answers for a while after the node has stopped; here, until every client has asked.
    patient = "patch('dengine_sm.cli._run._FAREWELL_S', 3600).start(); main()"
    imports = "from unittest.mock import patch; from dengine_sm.cli import main"
    with running(tmp_path, program=[sys.executable, "-c", f"{imports}; {patient}"]) as node:
        clients = [asyncio.create_task(write(number)) for number in range(64)]
        await until_async(lambda: len(writing) == len(clients))
        node.process.terminate()
        errors = await asyncio.gather(*clients)

    assert [error for error in errors if not error.outcome_known] == []


@pytest.mark.slow
def test_systemd_is_told_and_log_lines_are_json(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(tmp_path / "notify"))
        systemd.settimeout(30)
        variables = {"NOTIFY_SOCKET": str(tmp_path / "notify"), "WATCHDOG_USEC": "20000"}
        with running(tmp_path / "node", "--log-format", "json", **variables) as node:
            told = [systemd.recv(100) for _ in range(4)]
            node.process.terminate()
            # The node blocks once ten messages are unread, so this reads or refuses all of them.
            while told[-1] != b"STOPPING=1":
                told.append(systemd.recv(100))
            systemd.close()
            _, stderr = node.process.communicate(timeout=30)

    assert node.process.returncode == 0
    assert told[:4] == [b"READY=1", *[b"WATCHDOG=1"] * 3]
    lines = [json.loads(line) for line in stderr.splitlines()]
    assert {(line["level"], line["logger"]) for line in lines} == {("info", "dengine_sm.node")}


@pytest.mark.slow
def test_a_second_node_is_refused(node: RunningNode, tmp_path: Path) -> None:
    data_dir = node.process.args[node.process.args.index("--data-dir") + 1]  # type: ignore[union-attr, index, operator]

    assert f"process {node.ready['pid']}" in refused("run", "--data-dir", data_dir)
    port = subprocess.run(
        [*DENGINE_SM, "run", "--data-dir", tmp_path, "--listen", node.ready["listen"]],
        capture_output=True,
        text=True,
    )
    assert port.returncode == _exit_codes.CONFIG
    assert "cannot listen on" in port.stderr
    unit = (Path(__file__).parents[2] / "deploy/dengine-sm.service").read_text().splitlines()
    restarts = [line for line in unit if line.startswith(("Restart", "SuccessExitStatus"))]
    assert restarts == ["Restart=on-failure", "RestartSec=5"]  # the port can become free


@pytest.mark.slow
def test_a_full_disk_loses_nothing_that_was_acknowledged(tmp_path: Path) -> None:
    with running(tmp_path, ulimit="-f 120") as full:
        failed = full.call("load", HISTORY, "--batch", "10")
        acknowledged = int(failed.stderr.split()[0])
        _, stderr = full.stop(signal.SIGTERM)
    with running(tmp_path) as cured:
        [resumed, *_, done] = cured.events("load", HISTORY, "--json")

    assert failed.exit_code in (_exit_codes.REQUEST, _exit_codes.UNKNOWN)
    assert 0 < acknowledged <= resumed["lines"] < done["lines"] == 1529
    assert "Traceback" not in stderr


@pytest.mark.slow
def test_a_bulk_write_that_fails_half_way_has_no_known_outcome(tmp_path: Path) -> None:
    commands = [encode_command(Put(b"%d" % number, bytes(1000))) for number in range(2000)]

    async def write(target: str) -> None:
        async with Client(target) as client:
            await client.apply(commands)

    with running(tmp_path, ulimit="-f 3000") as full:
        with pytest.raises(ClientError, match="some of the commands may be committed") as failure:
            asyncio.run(write(full.ready["listen"]))
        [status] = full.events("status", "--json")

    assert not failure.value.outcome_known
    assert 0 < status["last_applied"]["index"] < 2000


@pytest.mark.slow
def test_connections_leave_descriptors_for_files(tmp_path: Path) -> None:
    async def use(target: str) -> int:
        async with Client(target) as client:
            await client.put(b"k", b"1")
            host, port = target.split(":")
            many = [await asyncio.open_connection(host, port) for _ in range(300)]
            snapshot = await client.take_snapshot()
            for _, writer in many:
                writer.close()
            return snapshot.last_included.index

    with running(tmp_path, ulimit="-n 200") as node:
        assert asyncio.run(use(node.ready["listen"])) == 1


@pytest.mark.slow
def test_a_lost_log_is_refused_until_the_choice_is_made(tmp_path: Path) -> None:
    with running(tmp_path) as node:
        node.call("put", "k", "1")
        node.call("snapshot")
        node.call("put", "k", "2")
        node.stop(signal.SIGKILL)
    for path in (tmp_path / "log").iterdir():
        path.unlink()

    reason = refused("run", "--data-dir", tmp_path)
    shown = cli("recover", "--target", tmp_path, "--json", code=None)
    still_refused = refused("run", "--data-dir", tmp_path)
    chosen = cli("recover", "--target", tmp_path, "--from", "log")

    assert "'dengine-sm recover'" in reason
    assert still_refused == reason
    assert [json.loads(shown.stdout)[name] for name in ("log", "state")] == [1, None]
    assert chosen.stdout.startswith("recovered up to entry 1; the old files are in")
    with running(tmp_path) as node:
        assert node.call("get", "k").stdout == "1\n"
