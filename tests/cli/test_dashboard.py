"""`dengine-sm dashboard`, and the status page that it shows in a real browser."""

import http.client
import json
import os
import shlex
import subprocess
import sys
import uuid
from contextlib import closing, contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Annotated
from unittest.mock import Mock
from urllib.parse import urlsplit

import pytest
from support.browser import open_tab
from support.cli import cli
from support.polling import until
from support.postgres import postgres_dsn  # noqa: F401 - a fixture
from support.urls import url as url

from dengine_sm import Machine, PermanentError, Secret, after_commit, command, connect, query, task
from dengine_sm.node._process_notes import ReadCacheWarning

MARKUP = "<img src=x onerror=alert(1)>"
PIN = "pin-4711"
PHONE = {"width": 320, "height": 640, "deviceScaleFactor": 1, "mobile": False}


@task
def send_receipt(to: str, pin: Annotated[str, Secret]) -> None:
    raise OSError(f"no route to {to}")


@task
def charge() -> None:
    if not Path("new-card").exists():
        raise PermanentError("the card has expired")


class Shop(Machine):
    pins: dict[str, Annotated[str, Secret]]

    @command
    def join(self, name: str, pin: Annotated[str, Secret]) -> None:
        self.pins[name] = pin

    @command
    def order(self, name: str) -> None:
        after_commit(send_receipt, name, self.pins[name])
        after_commit(charge)
        self.call_later(timedelta(0), Shop.send_invoice, name)

    @command
    def send_invoice(self, name: str) -> None:
        raise ZeroDivisionError("no tax rate")

    @query
    def members(self) -> int:
        return len(self.pins)


class NewShop(Shop, version=2):
    rating: int = 0


@pytest.fixture(autouse=True)
def _own_place(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.delenv("DENGINE_SM_TARGET", raising=False)


@pytest.fixture(scope="module")
def tab(tmp_path_factory):
    with open_tab(tmp_path_factory.mktemp("browser")) as tab:
        # The page polls ten times as often, which spares the tests seconds of waiting.
        faster = "{const wait = setTimeout; setTimeout = (work, ms) => wait(work, ms / 10)}"
        tab.send("Page.enable")
        tab.send("Page.addScriptToEvaluateOnNewDocument", source=faster)
        yield tab


@contextmanager
def dashboard(target):
    """Run the command, and yield the address that it prints."""
    line = [sys.executable, "-m", "dengine_sm.cli", "dashboard", "--target", target]
    with subprocess.Popen(line, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process.stdout.readline().strip()
        finally:
            process.terminate()
    assert process.returncode == 0


def ask(url, method="GET", **headers):
    place = urlsplit(url)
    with closing(http.client.HTTPConnection(place.netloc)) as connection:
        connection.request(method, url.partition(place.netloc)[2], headers=headers)
        response = connection.getresponse()
        return response.status, response.read().decode()


def status_at(address):
    return json.loads(ask(f"{address}status")[1])


def titles(tab):
    return tab.evaluate("[...document.querySelectorAll('#problems h2')].map(h => h.innerText)")


@pytest.mark.parametrize(
    ("line", "code", "message"),
    [
        ("--target . --listen 0.0.0.0:0", 3, "expected a loopback address"),
        ("--target . --listen :0", 3, "expected a loopback address"),
        ("--target . --listen 127.0.0.1:x", 3, "cannot listen on '127.0.0.1:x'"),
        ("--target absent", 3, "absent: does not exist"),
        ("--target 127.0.0.1:9081", 3, "a server shows the page at its own address"),
        ("--target postgresql:/ann:hunter2@db/shop", 3, "the URL of a log,"),
        ("--target . --machine a:B", 2, "--machine: expected the URL of a log"),
    ],
)
def test_refuses_a_wrong_command_line(line, code, message):
    result = cli("dashboard", *shlex.split(line), code=code)

    assert message in result.stderr


@pytest.mark.slow
def test_only_reads_and_only_for_the_holder_of_the_token():
    with connect(Shop, "data/").serve() as shop, dashboard("data") as address:
        shop.execute(Shop.join, "ann", PIN)
        root, pins = address.rsplit("/", 2)[0], f"{address}machine/fields/pins"

        code, items = ask(pins)
        assert (code, "ann" in items, PIN in items) == (200, True, False)
        for path in ("/", "/status", "/livez", "//status", f"/{'x' * 32}/status"):
            assert ask(root + path)[0] == 403, path
        assert ask(pins, Host="shop.example")[0] == 403
        assert ask(pins, Origin="http://shop.example")[0] == 403
        assert ask(f"{address}machine/commands/order", "POST")[0] == 405
        for path in ("machine/queries/members", "machine/dump", "machine/fields/../dump", "query"):
            assert ask(address + path)[0] == 404, path


@pytest.mark.slow
def test_the_page_follows_the_service_and_notices_the_end_of_the_dashboard(tab, monkeypatch):
    Path("my data").mkdir()
    with dashboard("my data") as address:
        tab.open(address)
        tab.wait_for("No process has this directory open", f"'{Path.cwd()}/my data'")
        assert [*Path("my data").iterdir()] == []

        with connect(Shop, "my data/").serve() as shop:
            shop.execute(Shop.join, "ann", PIN)
            tab.wait_for("No problems found.", "1 item")
            assert titles(tab) == []
            (of_a_worker := ReadCacheWarning(Path("my data"))).show("the replica is full")
            tab.wait_for("large for a worker's memory", "the replica is full")
            of_a_worker.clear()
        assert status_at(address)["lost"] == "closed"

        with connect(NewShop, "my data/").serve() as shop:
            assert shop.query(NewShop.members) == 1
            monkeypatch.setattr("shutil.disk_usage", lambda _: Mock(free=100 << 20))
            tab.wait_for("nearly full: 100.0 MiB free")

    tab.wait_for("The dashboard does not answer", "The figures below are old.")


@pytest.mark.slow
def test_the_page_shows_a_deploy_that_waits_for_another_host(tab, url, monkeypatch):
    monkeypatch.setenv("SHOP_URL", url)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(sys.path))  # for the plugin of the log
    with connect(Shop, url).serve():
        monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(Path("other host").absolute()))

        with connect(NewShop, url).serve(), dashboard("$SHOP_URL") as address:
            tab.open(address)
            tab.wait_for("A deploy is waiting", "rating: adds")


@pytest.mark.slow
def test_the_page_leads_with_what_is_wrong_and_its_command_helps(tab):
    Path("backup").mkdir()
    with connect(Shop, "data/", backup="backup/").serve() as shop, dashboard("data") as address:
        shop.execute(Shop.join, MARKUP, PIN)
        until(lambda: status_at(address)["backup"]["lag_entries"] == 0)
        Path("backup").rename("unmounted")
        Path("backup").touch()
        shop.execute(Shop.order, MARKUP)
        tab.send("Emulation.setDeviceMetricsOverride", **PHONE)
        tab.open(f"{address}#view=tasks")

        shown = tab.wait_for(
            "3 errors and 1 warning",
            "the backup is gone",
            "send_invoice, 1 failure: ZeroDivisionError",
            "charge, 1 failure: PermanentError: (its text is hidden",
            "OSError: (its text is hidden",
            MARKUP,
            "2 not done",
            "0 running, 1 waiting",
        )
        backup, *jobs = titles(tab)
        assert backup.startswith("The backup is failing, and is ")
        assert jobs == ["1 timer has failed", "1 task has failed for good", "1 task is failing"]
        assert (PIN in shown, tab.evaluate("document.images.length")) == (False, 0)
        assert tab.evaluate("document.documentElement.scrollWidth") <= PHONE["width"]

        Path("backup").unlink()
        Path("unmounted").rename("backup")
        Path("new-card").touch()
        retry = shlex.split(tab.text("#problems li:nth-child(3) code"))
        cli(*retry[1:])
        tab.wait_for("1 error and 1 warning")


@pytest.mark.slow
def test_a_url_shows_the_cluster_and_holds_up_no_deploy(tab, postgres_dsn, monkeypatch):  # noqa: F811 - the fixture
    postgres_url = f"{postgres_dsn}?schema=log_{uuid.uuid4().hex}"
    monkeypatch.setenv("SHOP_URL", postgres_url)
    with connect(Shop, postgres_url).serve() as shop:
        shop.execute(Shop.join, "ann", PIN)
        monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(Path("laptop").absolute()))
        with dashboard("$SHOP_URL") as address:
            tab.open(address)
            shown = tab.wait_for("Cluster", "1 warning", "up to date", "--machine")
            assert "there is no synchronous standby" in shown
            assert ("visitor" in shown, "Time per command" in shown) == (False, False)

            shop.execute(Shop.order, "ann")
            tab.wait_for(
                "1 timer has failed", "OSError: (its text is hidden", "--target '$SHOP_URL'"
            )
            for view in ("status", "machine/tasks", "machine/calls"):
                code, answer = ask(address + view)
                assert (code, PIN in answer, postgres_url in answer) == (200, False, False)
            shop.close()

            monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(Path("server").absolute()))
            with connect(NewShop, postgres_url).serve() as new:
                new.execute(NewShop.join, "bob", PIN)
                until(lambda: status_at(address)["machine"]["version"] == 2)
