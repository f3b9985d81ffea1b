"""mypy and pyright see the types of calls, through every door."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
DOORS = ["node", "client", "later", "node.once('k')", "later.once('k')", "session"]
BLOCKING = ["now", "blocking", "now.once('k')", "blocking.once('k')"]
LINES = [
    "import typing",
    "from dengine_sm import AsyncConnection, Connection, Machine, Node, Session, command, query",
    "from dengine_sm.client import BlockingClient, Client",
    "from dengine_sm import Part, Rejected, migration",
    "class Gone(Rejected): ...",
    "class Short(Rejected):",
    "    left: int",
    "errors = {Rejected(), Rejected('a'), Gone('a'), Gone(message='a'), Short('a', left=1)}",
    "Short('a')  # wrong",
    "class Drawer(Part):",
    "    cents: int = 0",
    "    @command",
    "    def fill(self, cents: int) -> int: return cents",
    "class Sales(Drawer):",
    "    @command",
    "    def pay(self, cents: int) -> int:",
    "        self.call_later(self.now - self.now, Drawer.fill, self.cents)",
    "        self.call_later(self.now - self.now, Drawer.fill, 'five')  # wrong",
    "        self.call_later(self.now - self.now, Other.go)  # wrong",
    "        self.fill('five')  # wrong",
    "        return self.fill(cents)",
    "class Labels(Drawer):",
    "    @query",
    "    def name(self, short: bool = False) -> str: return ''",
    "    @query",
    "    def widths(self, names: typing.Sequence[str]) -> typing.Mapping[str, int]: return {}",
    "class Safe(Drawer):",
    "    @command",
    "    def fill(self, cents: int) -> int:  # pyright: ignore[reportIncompatibleVariableOverride]",
    "        return super().fill(cents)",
    "class Other(Part):",
    "    @command",
    "    def go(self) -> None: ...",
    "import datetime",
    "from dengine_sm import cron, on_failure, task",
    "@task",
    "def charge() -> None: ...",
    "class Jobs(Part):",
    "    @cron('@monthly')",
    "    @command",
    "    def bill(self, due: datetime.datetime) -> None: ...",
    "    @on_failure(charge, keep=False)",
    "    @command",
    "    def dun(self) -> None:",
    "        self.bill(self.now)",
    "        self.bill()  # wrong",
    "    @migration('coins', fills=[])",
    "    def count_coins(self, key: int, old: str) -> None:",
    "        self.count_coins(key, old)",
    "        self.count_coins(old, old)  # wrong",
    "class Till(Sales, Labels, Machine): ...",
    "async def calls(node: Node, client: Client, session: Session, blocking: BlockingClient,",
    "                now: Connection[Till], later: AsyncConnection[Till]) -> None:",
    "    typing.assert_type(Till().pay(1), int)",
    "    Till().pay('five')  # wrong",
    "    now.execute(Other.go)  # wrong",
    "    typing.assert_type(now.query(Till.widths, ('a',)), typing.Mapping[str, int])",
    "    now.query(Till.widths, {'a'})  # wrong",
]
for door in [*(f"await {one}" for one in DOORS), *BLOCKING]:
    LINES += [
        f"    typing.assert_type({door}.execute(Till.pay, cents=1), int)",
        f"    typing.assert_type({door}.execute(Drawer.fill, 1), int)",
        f"    {door}.execute(Till.pay, 'five')  # wrong",
        f"    {door}.execute(Till.name)  # wrong",
    ]
    if "once" not in door and "session" not in door:
        LINES += [
            f"    typing.assert_type({door}.query(Till.name), str)",
            f"    {door}.query(Till.name, 'yes')  # wrong",
        ]
LINES += """
import pathlib, dengine_sm
from dengine_sm import Backend, Entry, NodeBuilder, SimpleStateMachine, connect, connect_async
class Files:
    def query(self, text: bytes) -> bytes: return text
    def save(self, file: pathlib.Path) -> None: ...
    def load(self, file: pathlib.Path) -> None: ...
class Plain(Files):
    snapshot_format = "plain/1"
    def __init__(self, *, limit: int = 1) -> None: ...
    def apply(self, data: bytes) -> None: ...
class Annotated(Files):
    snapshot_format: typing.ClassVar[str] = "plain/1"
    def apply(self, data: bytes) -> bytes: return data
class Declared(Files, dengine_sm.PlainStateMachine):
    snapshot_format = "plain/1"
    def apply(self, data: bytes) -> bytes: return data
class Textual(Files):
    snapshot_format = "plain/1"
    def apply(self, data: str) -> None: ...
class Based(SimpleStateMachine):
    def __init__(self, limit: int = 1) -> None: ...
typing.assert_type(connect(Plain, "data").query(b""), bytes)
used = connect_async(Annotated, "data"), connect(Declared, "data"), connect(Based, "data")
built = NodeBuilder().state_machine(Plain), Backend("plain", Plain)
connect(Textual, "data")  # wrong
NodeBuilder().state_machine(Textual)  # wrong
Backend("plain", Textual)  # wrong
Based(limit=3).entry = Entry(1, 1, 0, 0, b"")
Based().apply("5")  # wrong
typing.assert_type(dengine_sm.without_node(Based, pathlib.Path()), Based)
""".splitlines()
LINES += """
import datetime
from dengine_sm import config
history = config.HistorySection(max_age_s="30d", max_bytes="700MB")
config.HistorySection(datetime.timedelta(days=1), 1024)
config.HistorySection(max_age_s=60)
config.HistorySection(max_bytes=datetime.timedelta(days=1))  # wrong
typing.assert_type(history.max_age_s, float)
typing.assert_type(history.max_bytes, int)
backup = config.BackupSection(pathlib.Path("copy"), interval_s="5s")
config.BackupSection(False, interval_s=datetime.timedelta(seconds=5))
config.BackupSection(True)  # wrong
typing.assert_type(backup.target, str)
typing.assert_type(backup.interval_s, float)
typing.assert_type(config.NodeSection(data_dir="data").data_dir, pathlib.Path)
config.NodeSection(data_dir=7)  # wrong
server = config.ServerSection(tls_cert=pathlib.Path("cert.pem"), tls_key="key.pem")
typing.assert_type(server.tls_cert, str)
config.SnapshotSection(min_log_bytes="64MB")  # wrong
connect(Plain, config.load_config("node.toml"), history=history, backup=backup)
connect(Plain, ["a:1", "b:1"], user=["ada", "secret"])
""".splitlines()
WRONG = {number for number, line in enumerate(LINES, 1) if line.endswith("# wrong")}


def check(directory, *arguments):
    (directory / "till.py").write_text("\n".join(LINES))
    environ = os.environ | {"PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"}  # or it looks for an update
    command = [sys.executable, "-m", *arguments, "till.py"]
    return subprocess.run(
        command, cwd=directory, env=environ, capture_output=True, text=True
    ).stdout


@pytest.mark.slow
def test_mypy_finds_the_wrong_calls(tmp_path):
    if (cache := ROOT / ".mypy_cache").exists():  # that of `make lint`, which has the same settings
        shutil.copytree(cache, tmp_path / cache.name)

    report = check(tmp_path, "mypy", "--config-file", ROOT / "pyproject.toml")

    assert {*map(int, re.findall(r"^till.py:(\d+): error", report, re.M))} == WRONG, report


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("node"), reason="pyright needs Node.js")
def test_pyright_finds_the_wrong_calls(tmp_path):
    report = check(tmp_path, "pyright", "--outputjson", "--pythonpath", sys.executable)

    found = json.loads(report)["generalDiagnostics"]
    assert {one["range"]["start"]["line"] + 1 for one in found} == WRONG, report
