"""Sends ten times each limit to servers and tools that may use 1 GiB of memory.

    python -m benchmarks.oversized [PART OF A ROW'S NAME]

Each row shows the CPU time and the peak memory of the server or tool, and the refusal. The exit
code is 1 if a refusal is missing, takes over two seconds or prints a traceback, or if a server no
longer answers. Only an overlong line of `load` may take longer: `load` skips it, and so reads it to
its end. The limits are those of `docs/reference/limits.md`. This needs Linux.
"""

from __future__ import annotations

import asyncio
import http.client
import io
import json
import os
import re
import resource
import secrets
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import attrs

from benchmarks.oversized_machines import Printer
from dengine_sm import DEngineError, NodeBuilder, NodeConfig
from dengine_sm._base import limits
from dengine_sm._base.codec import encode
from dengine_sm._base.text import inputs, json_text
from dengine_sm._rpc import Channel, Limits, RpcError
from dengine_sm._rpc.api import field_head
from dengine_sm._rpc.etcd import pb
from dengine_sm.cli import _load, _load_file, _load_line
from dengine_sm.client import BlockingClient, Client
from dengine_sm.config import NodeSection, ServerSection
from dengine_sm.kv import Delete, Transaction, encode_command
from dengine_sm.kv._commands import MOST_LEVELS
from dengine_sm.server._application import arguments
from dengine_sm.server._etcd import _gateway, _kv, _watch
from dengine_sm.snapshots import _archive

TIMES = 10
MEMORY_BYTES = 1 << 30
MOST_CPU_S = 2.0

ROOT = Path(__file__).parent.parent
CLI = [sys.executable, "-m", "dengine_sm.cli"]
DEFAULTS = ServerSection()
MIB = 1 << 20
TOKEN = secrets.token_hex()
"""The root token of the servers that need a login; the others ignore it."""


@attrs.frozen
class Row:
    """What one oversized input has caused."""

    name: str
    cpu_s: float
    peak_mib: int
    message: str
    faults: list[str]


def judged(name: str, cpu_s: float, peak_mib: int, message: str, expected: str, log: str) -> Row:
    faults = {
        "not refused as expected": not re.search(expected, message),
        "too slow": cpu_s > MOST_CPU_S,
        "traceback": "Traceback" in log,
    }
    return Row(name, cpu_s, peak_mib, message, [fault for fault, holds in faults.items() if holds])


def cap_memory() -> None:
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES, MEMORY_BYTES))


# Servers


@attrs.frozen
class Server:
    """A server that this program has started."""

    pid: int
    address: str
    log: Path

    def cpu_s(self) -> float:
        fields = Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def peak_mib(self) -> int:
        status = Path(f"/proc/{self.pid}/status").read_text()
        return int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) >> 10

    def answers(self) -> bool:
        with suppress(DEngineError), BlockingClient(self.address, token=TOKEN) as client:
            return bool(client.status()["running"])
        return False


@contextmanager
def server_in(directory: Path, options: list[str], settings: dict[str, str]) -> Iterator[Server]:
    log = directory / "log.txt"
    command = [*CLI, "run", "--target", f"{directory}/data/", "--listen", "127.0.0.1:0", *options]
    with (
        open(log, "wb") as errors,
        subprocess.Popen(
            command,
            cwd=ROOT,
            env=os.environ | settings,
            stdout=subprocess.PIPE,
            stderr=errors,
            text=True,
            preexec_fn=cap_memory,
        ) as process,
    ):
        try:
            assert process.stdout is not None
            [address] = re.findall(r"127\.0\.0\.1:\d+", process.stdout.readline())
            yield Server(process.pid, address, log)
        finally:
            process.kill()


Send = Callable[[str], Awaitable[object]]
"""Sends an input to the server at an address, and returns or raises the answer."""


@attrs.frozen
class Request:
    """An oversized request, and the server that gets it."""

    name: str
    send: Send
    expected: str
    """A regular expression for a part of the refusal."""
    machine: str = ""
    has_room: bool = False
    """Whether `max_request_bytes` is raised, because it would otherwise refuse the input first."""
    prepare: Send | None = None
    needs_login: bool = False

    def run(self, directory: Path) -> Row:
        options = ["--backend", "sqlite"]
        if self.machine:
            options = ["--machine", f"benchmarks.oversized_machines:{self.machine}"]
        settings = {"DENGINE_SM__SNAPSHOT__MIN_LOG_BYTES": "10GiB"}  # no snapshot adds CPU time
        if self.has_room:
            settings["DENGINE_SM__SERVER__MAX_REQUEST_BYTES"] = "32MiB"
        if self.needs_login:
            settings["DENGINE_SM__SERVER__ROOT_TOKEN"] = TOKEN

        with server_in(directory, options, settings) as server:
            if self.prepare is not None:
                asyncio.run(answer_of(self.prepare, server.address))

            before_s = server.cpu_s()
            message = asyncio.run(answer_of(self.send, server.address))
            cpu_s = server.cpu_s() - before_s

            if not server.answers():
                return Row(self.name, cpu_s, 0, message, ["the server no longer answers"])
            log = server.log.read_text()
            return judged(self.name, cpu_s, server.peak_mib(), message, self.expected, log)


async def answer_of(send: Send, address: str) -> str:
    try:
        return f"{await send(address)!s:.500}"
    except (DEngineError, RpcError, OSError) as exc:
        return str(exc).replace(f"server {address!r}: ", "")


def calling(call: Callable[[Client], Awaitable[object]]) -> Send:
    async def send(address: str) -> object:
        async with Client(address, timeout_s=120, token=TOKEN) as client:
            return await call(client)

    return send


def posting(path: str, body: Callable[[], bytes], **headers: str) -> Send:
    is_json = not path.startswith(("/command", "/query"))
    headers["content-type"] = "application/json" if is_json else "application/octet-stream"

    async def send(address: str) -> object:
        connection = http.client.HTTPConnection(address, timeout=120)
        with suppress(ConnectionError):  # the server may answer before it has read the body
            connection.request("POST", path, body(), headers)
        response = connection.getresponse()
        return f"{response.status} {response.read(500).decode()}"

    return send


def transacting(request: Callable[[], bytes]) -> Send:
    async def send(address: str) -> object:
        channel = Channel(address, limits=Limits(message_bytes=20 * MIB))
        try:
            return await channel.call("/etcdserverpb.KV/Txn", request())
        finally:
            await channel.close()

    return send


def etcd_transaction(operation: bytes, widths: list[int]) -> bytes:
    """Encode nested transactions of etcd; `widths` has the operations of each level."""
    transaction = b""
    for width in widths:
        transaction = (field_head(2, len(operation)) + operation) * width
        operation = field_head(4, len(transaction)) + transaction
    return transaction


ETCD_DELETE = pb.RequestOp(request_delete_range={"key": b"k"}).SerializeToString()


def deep_etcd_json() -> bytes:
    levels = TIMES * MOST_LEVELS
    return b'{"success":[{"request_txn":' * levels + b"{}" + b"}]}" * levels


def long_transaction() -> bytes:
    pair = encode_command(Transaction((), (Delete(b""), Delete(b""))))
    head, operation = pair[:3], pair[-3:]
    count = TIMES * limits.MOST_OPERATIONS
    return head + b"\x9a" + count.to_bytes(4) + operation * count


def call_with_references() -> bytes:
    key = b"\xd8\x1c\x82\x00\x00"
    for level in range(48, 0, -1):
        key = b"\xd8\x1c\x82" + key + b"\xd8\x1d" + encode(level)
    return b"\x84\x01\x63add\x81\xa1" + key + b"\x00\x67Printer"


def colliding_keys() -> bytes:
    """Return a map of almost 4 MiB, all of whose keys have the same hash in Python."""
    count = 280_000
    pairs = [encode(number * sys.hash_info.modulus) + b"\0" for number in range(count)]
    return b"\xba" + count.to_bytes(4) + b"".join(pairs)


LARGE_KEYS = [b"photo/%d" % number for number in range(TIMES * DEFAULTS.max_answer_bytes // MIB)]


async def put_large_values(client: Client) -> None:
    for key in LARGE_KEYS:
        await client.put(key, bytes(MIB))


async def get_each(client: Client) -> str:
    async def size_of(key: bytes) -> int:
        return len(await client.get(key) or b"")

    return f"all answered, {sum(await asyncio.gather(*map(size_of, LARGE_KEYS))) // MIB} MiB"


async def open_watches(client: Client) -> str:
    """Open watches on one stream until the server refuses one; return the reason."""
    async with AsyncExitStack() as stack:
        call = await client.servers.stream("/etcdserverpb.Watch/Watch", stack)

        async def request_all() -> None:
            for number in range(TIMES * _watch.MOST_WATCHES):
                request = pb.WatchRequest(create_request={"key": b"%d" % number})
                await call.send(request.SerializeToString())

        stack.callback(asyncio.create_task(request_all()).cancel)
        async for data in call:
            if reason := pb.WatchResponse.FromString(data).cancel_reason:
                return str(reason)
    return "the stream has ended"


async def in_session(client: Client) -> object:
    session = await client.open_session()
    return await session.propose(LARGE_RESULT)


LARGE_RESULT = b"%d" % (TIMES * limits.MOST_RESULT_BYTES)
LARGE_ANSWER = b"%d" % (TIMES * DEFAULTS.max_answer_bytes)
ADD = "/machine/commands/add"

REQUESTS = [
    Request(
        "bytes of a request, gRPC",
        calling(lambda client: client.put(b"k", bytes(TIMES * DEFAULTS.max_request_bytes))),
        "RESOURCE_EXHAUSTED",
    ),
    Request(
        "bytes of a request, HTTP",
        posting("/v3/kv/put", lambda: bytes(TIMES * DEFAULTS.max_request_bytes)),
        "413",
    ),
    Request(
        "bytes of HTTP headers",
        posting("/v3/kv/put", bytes, padding="x" * TIMES * Limits().header_bytes),
        "431|reset",  # the server closes the connection without reading the rest
    ),
    Request(
        "bytes of a key",
        calling(lambda client: client.put(bytes(TIMES << 16), b"")),
        "too large",
    ),
    Request(
        "answer of get_many",
        calling(lambda client: client.get_many(LARGE_KEYS)),
        "ask for less",
        prepare=calling(put_large_values),
    ),
    Request(
        "answers of batched gets",
        calling(get_each),
        "all answered",
        prepare=calling(put_large_values),
    ),
    Request(
        "keys of a read",
        calling(lambda client: client.get_many([b""] * (TIMES * limits.MOST_KEYS))),
        "keys, expected at most",
        has_room=True,
    ),
    Request(
        "commands of a request",
        calling(lambda client: client.apply([b""] * (TIMES * limits.MOST_COMMANDS))),
        "commands, expected at most",
        has_room=True,
    ),
    Request(
        "operations of a transaction",
        calling(lambda client: client.apply([long_transaction()])),
        "too many operations",
        has_room=True,
    ),
    Request(
        "operations in a session, with a login",
        calling(lambda client: client.apply([b"\x84\x05\x01\x01" + long_transaction()])),
        "INVALID_ARGUMENT: too many operations",
        has_room=True,
        needs_login=True,
    ),
    Request(
        "colliding keys",
        calling(lambda client: client.apply([b"\x83\x01\x41k" + colliding_keys()])),
        "REJECTED",
    ),
    Request(
        "operations of a transaction, etcd",
        transacting(lambda: etcd_transaction(ETCD_DELETE, [125, 125, 80, 2])),
        "too many operations",
        has_room=True,
    ),
    Request(
        "one list of a transaction, etcd",
        transacting(lambda: etcd_transaction(ETCD_DELETE, [TIMES * _kv._MOST_IN_A_LIST])),
        "too many operations",
    ),
    Request(
        "levels of a transaction, etcd",
        transacting(lambda: etcd_transaction(ETCD_DELETE, [1] * (TIMES * MOST_LEVELS))),
        "16 levels",
    ),
    Request("levels of a transaction, JSON", posting("/v3/kv/txn", deep_etcd_json), "16 levels"),
    Request(
        "values of a body, etcd",
        posting("/v3/kv/txn", lambda: json.dumps([0] * TIMES * _gateway._MOST_COMMAS).encode()),
        "values",
    ),
    Request("watches of a stream", calling(open_watches), "too many watches"),
    Request(
        "values of a body, Machine",
        posting(ADD, lambda: b'{"pages":[' + b"0," * (TIMES * arguments.MOST_VALUES) + b"0]}"),
        "values",
        "Printer",
        has_room=True,
    ),
    Request(
        "levels of a body, Machine",
        posting(ADD, lambda: b"[" * (TIMES * arguments.MOST_LEVELS)),
        "levels",
        "Printer",
    ),
    Request(
        "digits of a number, Machine",
        posting(ADD, lambda: b'{"pages":[' + b"9" * (TIMES * json_text.HTTP.digits) + b"]}"),
        "digits",
        "Printer",
    ),
    Request(
        "shared references, Machine",
        calling(lambda client: client.apply([call_with_references()])),
        "without references",
        "Printer",
    ),
    Request(
        "colliding keys, Machine",
        calling(lambda client: client.apply([b"\x83\x01\x63add\x81" + colliding_keys()])),
        "only strings as map keys",
        "Printer",
    ),
    Request(
        "result of a Machine",
        calling(lambda client: client.execute(Printer.print, int(LARGE_RESULT))),
        "rolled back",
        "Printer",
    ),
    Request(
        "result of a custom machine",
        calling(lambda client: client.apply([LARGE_RESULT])),
        "has run",
        "Echo",
    ),
    Request("result of a custom machine, session", calling(in_session), "applied once", "Echo"),
    Request(
        "result of a custom machine, HTTP",
        posting("/command", lambda: LARGE_RESULT),
        "applied once",
        "Echo",
    ),
    Request(
        "answer of a custom query",
        calling(lambda client: client.query_bytes(LARGE_ANSWER)),
        "ask for less",
        "Echo",
    ),
]


# Tools


@attrs.frozen
class File:
    """An oversized file, and the tool that reads it. The CPU time includes the tool's start."""

    name: str
    write: Callable[[Path], object]
    command: list[str]
    """The tool's command line, which the file's path is appended to."""
    expected: str
    setup: str = ""
    """A Python program that creates the data directory."""

    def run(self, directory: Path) -> Row:
        if self.setup:
            subprocess.run([sys.executable, "-c", self.setup], cwd=directory, check=True)
        path = directory / "input"
        self.write(path)

        output = directory / "output.txt"
        with open(output, "wb") as stream:
            process = subprocess.Popen(
                [*self.command, str(path)],
                cwd=directory,
                stdout=stream,
                stderr=stream,
                preexec_fn=cap_memory,
            )
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)

        log = output.read_text().replace(f"{directory}/", "")
        message = next((line for line in log.splitlines() if self.expected in line), log[-300:])
        cpu_s = usage.ru_utime + usage.ru_stime
        return judged(self.name, cpu_s, usage.ru_maxrss >> 10, message, self.expected, log)


def padded(head: bytes, size_bytes: int, tail: bytes = b"") -> Callable[[Path], None]:
    """Return a function that writes `head`, zeros that take no disk space, and `tail`."""

    def write(path: Path) -> None:
        with open(path, "wb") as file:
            file.write(head)
            file.truncate(len(head) + size_bytes)
            file.seek(0, os.SEEK_END)
            file.write(tail)

        # The first read of a hole fills the page cache, which a written file has in it already.
        with open(path, "rb") as file:
            while file.read(1 << 20):
                pass

    return write


def archive_with(name: str, size_bytes: int, kind: bytes) -> Callable[[Path], None]:
    member = tarfile.TarInfo(name)
    member.size = size_bytes
    member.type = kind
    return padded(member.tobuf(tarfile.GNU_FORMAT), size_bytes + 2 * tarfile.BLOCKSIZE)


def backup_with_foreign_files(path: Path) -> None:
    async def back_up() -> None:
        config = NodeConfig(node=NodeSection(data_dir=path.parent / "source"))
        async with NodeBuilder(config).build() as node:
            path.write_bytes(b"".join([piece async for piece in node.backup()]))

    asyncio.run(back_up())
    with tarfile.open(path, "a") as tar:
        for number in range(20_000):
            tar.addfile(tarfile.TarInfo(f"foreign-{number}"), io.BytesIO())


RUN = [*CLI, "run", "--config"]
RESTORE = [*CLI, "restore", "--target", "data/"]
LOAD = [*CLI, "load", "--target", "data/"]
IMPORT = [sys.executable, str(ROOT / "examples/recipes/import_csv.py"), "data/"]
CREATE_BOOKS = f"""
import sys
sys.path.append({str(ROOT / "examples/recipes")!r})
from import_csv import Books, connect
with connect(Books, "data/") as books, books.serve():
    pass
"""
CREATE_STORE = """
import asyncio
from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm.config import NodeSection
async def create():
    async with NodeBuilder(NodeConfig(node=NodeSection(data_dir="data"))).build():
        pass
asyncio.run(create())
"""
PUT = b'{"op": "put", "key": "a", "value": "'

FILES = [
    File("bytes of a configuration", padded(b"# a\n", TIMES * inputs.MOST_TOML_BYTES), RUN, "MiB"),
    File(
        "levels of a configuration",
        padded(b"a." * TIMES * inputs.MOST_TOML_LEVELS + b"a = 1", 0),
        RUN,
        "levels",
    ),
    File(
        "SNAPSHOT in a backup",
        archive_with("SNAPSHOT", TIMES * _archive.MOST_METADATA_BYTES, tarfile.REGTYPE),
        RESTORE,
        "expected at most",
    ),
    File(
        "tar headers in a backup",
        archive_with("name", TIMES * _archive.MOST_HEADER_BYTES, tarfile.GNUTYPE_LONGNAME),
        RESTORE,
        "headers",
    ),
    File("20,000 foreign files in a backup", backup_with_foreign_files, RESTORE, "does not cover"),
    File(
        "row of a CSV import",
        padded(b"id,customer,day,amount\n", 10**7),
        IMPORT,
        "a row may",
        CREATE_BOOKS,
    ),
    File(
        "line of load",
        padded(PUT, TIMES * _load_file._MAX_LINE_CHARS),
        LOAD,
        "longer than",
    ),
    File(
        "array of load",
        padded(b"[" + PUT, TIMES * _load_file._MAX_ARRAY_CHARS),
        LOAD,
        "longer than",
    ),
    File(
        "put of load",
        lambda path: path.write_bytes(PUT + b"x" * TIMES * _load_line._MAX_COMMAND_BYTES + b'"}'),
        LOAD,
        "longer than",
    ),
    File(
        "invalid lines of load",
        padded(b"{}\n" * TIMES * _load._MOST_SHOWN, 0),
        LOAD,
        "--json",
        CREATE_STORE,
    ),
]


def main(part: str = "") -> int:
    """Run the rows whose name contains `part`; return the exit code."""
    has_faults = False
    print(f"{'input':38}{'CPU s':>6}{'peak MiB':>10}  answer")

    cases: list[Any] = [*FILES, *REQUESTS]  # a child inherits the peak, so the tools come first
    for case in cases:
        if part in case.name:
            with tempfile.TemporaryDirectory() as directory:
                row = case.run(Path(directory))
            verdict = "".join(f"FAULT, {fault}: " for fault in row.faults)
            answer = " ".join(row.message.split())[:150]
            print(f"{row.name:38}{row.cpu_s:6.2f}{row.peak_mib:10}  {verdict}{answer}", flush=True)
            has_faults |= bool(row.faults)
    return int(has_faults)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
