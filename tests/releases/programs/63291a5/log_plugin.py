"""A log with `start_timeout_s`, `not_purged` and `count_missing`; a command with `log_options`."""

import os
import runpy
import time
from pathlib import Path

import attrs
import click
import common
from common import cli, install
from scripts import lines, raises
from shop import First

from dengine_sm import ConfigError, connect
from dengine_sm.log.shared import SharedLog
from dengine_sm.log.store import StoreUnavailableError
from dengine_sm.plugin_support import install_command, log_options
from dengine_sm.plugins import CliCommand, LogBackend, hookimpl

HERE = Path(common.__file__).parent  # `install` copies this program
GUIDE = runpy.run_path(str(HERE / "1602308/log_store.py"))
LEFT = "the free pages of the file: run VACUUM"


@attrs.frozen
class Options:
    path: Path = Path("log.db")
    patience_s: float = 40


class Store(GUIDE["SqliteStore"]):
    async def open(self, identity):
        if time.time() < float(os.environ.setdefault("UP_FROM", str(time.time() + 7))):
            raise StoreUnavailableError("its server is starting", is_in_doubt=False)
        return await super().open(identity)


def create_log(directory, options):
    return SharedLog(directory, Store(options.path), timeout_s=4, count_missing=lambda: 2)


@click.command()
@click.argument("url")
def late(url):
    click.echo(log_options("late", url).path)


@hookimpl
def dengine_sm_commit_logs():
    urls = {"schemes": ("late",), "url_options": lambda url: {"path": url.partition("://")[2]}}
    new = {"start_timeout_s": lambda options: options.patience_s, "not_purged": LEFT}
    return [LogBackend("late", create_log, Options, "starts late", **urls, **new)]


@hookimpl
def dengine_sm_commands():
    return [CliCommand("late", lambda: late, "Print the file of a log.")]


if __name__ == "__main__":
    install("late", __file__)
    with connect(First, "late://log.db") as shop, shop.serve():
        shop.execute(First.issue, "ada")
        assert "\ndengine_sm_log_missing_members 2" in shop.metrics()
        assert LEFT in lines("purge", "--yes", "--target", "late://log.db")[-1]["not_reached"]

    assert cli("late", "late://other.db") == "other.db\n"
    Path("node.toml").write_text('[log]\nengine = "late"\noptions = {patience_s = 3}\n')
    assert log_options("late", "node.toml").patience_s == 3
    raises(ConfigError, log_options, "peers", "late://log.db")
    assert "[peers]" in install_command(plugin="etcd", extra="peers")
