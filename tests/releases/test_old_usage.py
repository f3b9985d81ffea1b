"""What the settings, flags and client calls of d706cf8 do today."""

import asyncio
import json
import subprocess
import sys
from pathlib import Path

import pytest
from support.cli import cli_async

from dengine_sm import ClientError, ConfigError, NodeBuilder, load_config
from dengine_sm._loader.load import backend_source
from dengine_sm.client import Client
from dengine_sm.config import SnapshotSection, StateMachineSection
from dengine_sm.kv import Put, encode_command
from dengine_sm.server import NodeServer

SHOWN = Path(__file__).with_name("interfaces") / "d706cf8.toml"
"""The output of that release's `config show`."""

pytestmark = pytest.mark.filterwarnings("ignore:.*is deprecated:DeprecationWarning")


@pytest.fixture(autouse=True)
def _own_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
async def address():
    async with NodeBuilder().build() as node, NodeServer(node) as server:
        yield server.address


async def call(line, code=0):
    result = await cli_async(*line.split(), code=code)
    return result.stderr if code else json.loads(result.stdout.splitlines()[-1])


def test_old_keys_and_variables_are_mapped():
    with pytest.warns(DeprecationWarning, match="is deprecated") as caught:
        config = load_config(SHOWN, environ={"DENGINE_SM__SERVER__MAX_MESSAGE_BYTES": "5000"})

    assert len(caught) == 13
    assert config.snapshot.min_log_bytes == 256 << 20
    assert (config.server.max_request_bytes, config.server.max_answer_bytes) == (5000, 5000)


@pytest.mark.slow
def test_an_operator_sees_each_warning_once():
    command = [sys.executable, "-m", "dengine_sm.cli", "config", "check", SHOWN]

    done = subprocess.run(command, capture_output=True, text=True, check=True)

    assert done.stderr.count("is deprecated") == 13


def test_old_arguments_warn_at_the_callers_line():
    with pytest.warns(DeprecationWarning, match="is deprecated") as caught:
        section = SnapshotSection(every_entries=5, every_bytes=7)

    assert {one.filename for one in caught} == {__file__}
    assert (section.every_entries, section.min_log_bytes) == (5, 7)
    assert SnapshotSection(every_bytes=None) == SnapshotSection()


@pytest.mark.parametrize("value", [True, "standard", "deep"])
def test_a_required_certificate_is_refused(value):
    with pytest.raises(ConfigError, match=r"require_certificate: .* cannot be enforced"):
        load_config(overrides={"state_machine.require_certificate": value})
    with pytest.raises(ValueError, match="dengine-sm conformance"):
        StateMachineSection(require_certificate=value)


def test_an_old_key_must_agree_with_its_replacement():
    with pytest.raises(ConfigError, match="contradicts min_log_bytes"):
        load_config(overrides={"snapshot": {"every_bytes": 1, "min_log_bytes": 2}})


async def test_the_client_takes_its_old_calls(address):
    async with Client(target=address, client_id=7) as client:
        await client.wait_ready()
        await client.apply([encode_command(Put(key, b"1")) for key in (b"a", b"b")], timeout_s=60)
        pages = [page.entries async for page in client.scan_pages(start_after=b"a")]
        taken = await client.take_snapshot(timeout_s=60)
        status = await client.status()
        await client.close()
        with pytest.raises(ClientError, match="closed"):
            await client.wait_ready()

    assert pages == [((b"b", b"1"),)]
    assert (status["entries"], status["in_flight"]) == (2, 0)
    assert status["last_log_id"]["index"] == taken.last_included.index


async def test_old_limits_of_size_and_time_hold():
    async with (
        NodeBuilder().build() as node,
        NodeServer(node, advertise=None, max_message_bytes=2000) as server,
        Client(server.address) as client,
    ):
        with pytest.raises(ClientError, match="2000"):
            await client.put(b"a", bytes(3000))
        await server.stop()
        with pytest.raises(ClientError, match="no connection within"):
            await client.wait_ready(0.05)


def write_lines(keys):
    Path("in").write_text(
        "".join(json.dumps({"op": "put", "value": "", "key": key}) + "\n" for key in keys)
    )


async def test_a_resume_file_skips_what_was_loaded(address):
    load = f"load in --resume-file progress --batch 5000 --json --target {address}"
    write_lines("a")
    await call(load)
    await call(f"delete a --json --target {address}")
    write_lines("ab")

    assert await call(load) == {"event": "done", "lines": 2, "sent": 2, "refused": 0}
    assert "absent" in await call(f"get a --target {address}", 1)
    write_lines("c")
    assert "another file" in await call(load, 3)
    await call(f"{load} --restart")
    assert (await call(f"dump --page 5 --target {address}"))["key"] == "c"


@pytest.mark.parametrize(("kind", "count"), [("key-value", 2), ("custom", 3)])
async def test_new_takes_a_kind_and_a_directory(kind, count):
    made = await call(f"new mine --kind {kind} --directory a/b --json")

    assert (made["kind"], made["package"], len(made["files"])) == (kind, "dengine_sm_mine", count)
    assert "exists" in await call("new other --directory a/b", 4)


def swap_states():
    Path("dengine-data/state_machine").rename("dengine-data/state_machine.old")
    Path("dengine-data/new").rename("dengine-data/state_machine")


@pytest.mark.slow
async def test_the_old_way_to_change_a_backend_works():
    pytest.importorskip("dengine_sm_lmdb")

    copy = "copy --from file:dengine-data/state_machine --to sqlite:dengine-data/new --json"
    async with NodeBuilder().build() as node:
        await node.propose(encode_command(Put(b"a", b"1")))
        assert "in use" in await call(copy, 4)

    first = await call(copy)
    assert "not empty" in await call(copy, 4)
    second = await call("copy --from sqlite:dengine-data/new --to lmdb:other --json")
    swap_states()

    assert (second["entries"], second["checksum"]) == (1, first["checksum"])
    machine = backend_source("lmdb").create(Path("other"))
    machine.start()
    assert machine.get(b"a") == b"1"
    machine.stop()
    async with NodeBuilder().state_machine("sqlite").build() as node:
        assert await node.read(b"a") == b"1"


@pytest.mark.parametrize(
    ("target", "code", "message"),
    [
        ("sqlite:b", 4, "holds no state"),
        ("sqlite:a/b", 3, "overlap"),
        ("file:b", 3, "keeps nothing"),
        ("sqlite:c", 4, "in the way"),
    ],
)
def test_a_refused_copy_changes_nothing(target, code, message):
    Path("a").mkdir()
    Path("c.partial/mine").mkdir(parents=True)

    assert message in asyncio.run(call(f"copy --from sqlite:a --to {target}", code))
    assert sorted(map(str, Path().rglob("*"))) == ["a", "c.partial", "c.partial/mine"]
