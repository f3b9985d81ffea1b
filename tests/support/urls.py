"""The URL of a third party's log in one SQLite file, and a `Machine` to connect to it."""

from contextlib import ExitStack

import pytest

from dengine_sm import Machine, command, connect, query

PLUGIN = """
from pathlib import Path
from urllib.parse import urlsplit

import attrs

from conformance.plugins.stores import Unsynced
from dengine_sm import LogBackend, hookimpl
from dengine_sm.log.shared import SharedLog
from dengine_sm.log.store import MissingLogError

SCHEMES = "lite", "in-a-file"

class Store(Unsynced):
    async def open(self, identity):
        if identity and not self.path.exists():
            raise MissingLogError(f"{self.name} is missing")
        return await super().open(identity)

@attrs.frozen
class Options:
    path: Path = Path()
    password: str = ""

def options_of(url):
    parts = urlsplit(url)
    if parts.query or parts.port:
        raise ValueError(f"cannot read {url}")
    return {"path": parts.path, "password": parts.password or ""}

@hookimpl
def dengine_sm_commit_logs():
    create = lambda directory, options: SharedLog(directory, Store(options.path))
    return [LogBackend("lite", create, Options, schemes=SCHEMES, url_options=options_of)]
"""


class Counter(Machine):
    count: int = 0

    @command
    def add(self) -> int:
        self.count += 1
        return self.count

    @query
    def read(self) -> int:
        return self.count


@pytest.fixture
def url(tmp_path, monkeypatch):
    (info := tmp_path / "site" / "lite_log-1.dist-info").mkdir(parents=True)
    (info / "METADATA").write_text("Name: lite-log\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[dengine_sm]\nlite = lite_log\n")
    (info.parent / "lite_log.py").write_text(PLUGIN)
    monkeypatch.syspath_prepend(info.parent)
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "a"))
    return f"lite://me:hunter2@here{tmp_path}/log.db"


@pytest.fixture
def on(url, tmp_path, monkeypatch):
    """Connects from a computer of the given name."""
    with ExitStack() as stack:

        def on(computer, **options):
            monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / computer))
            stack.callback((made := connect(Counter, url, **options)).close)
            return made

        yield on


@pytest.fixture
def service_on(on):
    """Connects from a computer of the given name, and serves."""

    def service_on(computer, **options):
        connection = on(computer, **options)
        connection.serve()
        return connection

    return service_on
