"""The checklist for production, as printed, keeps a service up; `-s` shows the failed requests."""

import asyncio
import importlib
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import threading
from datetime import date, timedelta
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.request import urlopen

import pytest
from support.cli import cli, cli_json
from support.gunicorn_service import SLOW_START, Service
from support.polling import until
from support.postgres import postgres_dsn  # noqa: F401 - a fixture
from support.printed_files import named_files

from dengine_sm import ClientError, DataLossError, IdempotencyKeyReused, connect, sandbox

DOCS = Path(__file__).parents[2] / "docs"
SHOP = (DOCS / "applications/web-service.md").read_text()
CHECKLIST = (DOCS / "operate/production.md").read_text()
ALERTS = (DOCS / "reference/metrics.md").read_text()
CLUSTER = "## On a cluster"
TIMEOUT_S = 10
"""Shorter than the default of `connect`, because a test's slow start has to outlast it."""

SUBSCRIPTION = """
    has_month_ended: bool = False

    @command
    def end_month(self) -> None:
        self.has_month_ended = True

    @command
    def crash(self) -> None:
        del self.tickets[-1]

    @command
    def renew(self) -> None:
        if self.has_month_ended:
            self.book(Booking(show=date(2029, 1, 1), seat=1, email="subscriber"))
        else:
            self.call_later(timedelta(seconds=0.2), Shop.renew)
"""
SHOP_ROUTES = """
@app.get("/worker")
async def worker():
    return os.getpid()

@app.get("/metrics")
async def metrics():
    return {metrics}

@app.post("/commands/{{name}}")
async def run(name: str):
    return [await shop.execute(getattr(Shop, name))]
"""
WALLET_APP = """
import json
from dengine_sm import ClientError, UpgradeRequiredError, connect
from wallet import Wallet
{settings}
ROUTES = {{
    "/pay": lambda: int(wallet.execute(b"1")),
    "/ready": lambda: {ready},
    "/metrics": lambda: {metrics},
    "/worker": os.getpid,
}}

def app(environ, respond):
    try:
        answer = ROUTES[environ["PATH_INFO"]]()
    except (ClientError, UpgradeRequiredError) as error:
        answer = print(error)
    respond("200 OK" if answer else "503 Unavailable", [])
    return [json.dumps(answer).encode()]
"""


class Guide:
    """The shop's code, the commands of a text, and which of these commands have not run yet."""

    def __init__(self, text=""):
        self.text = text
        self.modules = {Path(name).stem: code for name, code in named_files(SHOP).items()}
        self._lines = re.findall(r"(?:dengine-sm \w+|kill|mkdir|gunicorn main:app) [^`\n]+", text)
        self.unused = {*self._lines}

    def line(self, start):
        [line] = [one for one in self._lines if one.removeprefix("dengine-sm ").startswith(start)]
        self.unused.discard(line)
        return line

    def code(self, word):
        return re.search(rf"`([^`\n]*{re.escape(word)}[^`\n]*)`", self.text)[1]

    def run(self, start, code=0, more=()):
        """Run a line; one of `dengine-sm` in this process, which saves the imports."""
        if not (line := self.line(start)).startswith("dengine-sm"):
            return subprocess.check_output(["sh", "-c", line], text=True)
        line = re.sub(r'"\$(\w+)"', lambda one: shlex.quote(os.environ[one[1]]), line)
        return cli(*shlex.split(line, comments=True)[1:], *more, code=code).stdout


def checklist(*, is_for_shop):
    """Return the checklist without the lines that run a command for the other example."""

    def is_for_other(line):
        is_command = line.strip().startswith(("dengine-sm", "gunicorn"))
        return is_command and ("SHOP_" in line) != is_for_shop

    return "\n".join(line for line in CHECKLIST.splitlines() if not is_for_other(line))


def edited(text, old, new):
    assert text.count(old) == 1
    return text.replace(old, new)


def release(module, text):
    Path(f"{module}.py").write_text(text)
    shutil.rmtree("__pycache__", ignore_errors=True)
    sys.modules.pop(module, None)
    importlib.invalidate_caches()


def release_all(modules):
    for module, text in modules.items():
        release(module, text)


class MailHandler(BaseHTTPRequestHandler):
    """The shop's mail provider. It keeps connections open, which ties a client to one loop."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self):
        if body := self.rfile.read(int(self.headers["Content-Length"])):  # or the shop was killed
            self.server.messages.append(message := json.loads(body))
            self.server.may_answer.wait()
            self.answer({"id": str(self.server.messages.index(message))})

    def do_GET(self):
        self.answer(self.server.messages[int(self.path.removeprefix("/messages/"))])

    def answer(self, value):
        self.server.callers.add(self.client_address)
        self.send_response_only(200)
        self.send_header("Content-Length", str(len(body := json.dumps(value).encode())))
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture
def mail(monkeypatch):
    with ThreadingHTTPServer(("127.0.0.1", 0), MailHandler) as server:
        server.messages, server.callers, server.may_answer = [], set(), threading.Event()
        server.may_answer.set()
        monkeypatch.setenv("MAIL_URL", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        threading.Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
        yield server
        server.may_answer.set()
        server.shutdown()


@pytest.fixture(autouse=True)
def workplace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    yield
    for module in ("rules", "tasks", "clients", "main", "wallet"):
        sys.modules.pop(module, None)


def test_there_is_no_other_checklist():
    pages = [one.read_text() for one in DOCS.rglob("*.md")]

    assert [page for page in pages if re.search("(?mi)^#+ .*production", page)] == [CHECKLIST]


@pytest.mark.parametrize("module", ["rules", "tasks", "clients"])
def test_any_module_of_the_shop_can_be_imported_first(module):
    release_all(Guide().modules)

    importlib.import_module(module)


@pytest.mark.slow
def test_each_lifespan_shares_one_client_until_its_tasks_have_ended(mail):
    modules = Guide().modules
    patient = "from datetime import timedelta\n@task(shutdown_grace=timedelta(seconds=20))"
    release_all(modules | {"tasks": edited(modules["tasks"], "@task", patient)})
    main = importlib.import_module("main")

    async def book(seat):
        await main.book(main.Booking(show=date(2030, 1, 1), seat=seat, email="zoë"), str(seat))

    async def sell_two(seat):
        async with main.lifespan(main.app):
            await book(seat)
            await asyncio.to_thread(clock.wait_for_tasks)
            assert (await main.receipt(seat))["text"] == f"you have ticket {seat}"
            mail.may_answer.clear()
            await book(seat + 1)
            await asyncio.to_thread(until, lambda: len(mail.messages) > seat)
            asyncio.get_running_loop().call_later(0.1, mail.may_answer.set)  # during the stop
        assert main.clients.mail.is_closed
        assert await main.shop.query(main.Shop.receipt, seat + 1)

    with sandbox(main.shop) as clock:
        asyncio.run(sell_two(1))
        asyncio.run(sell_two(3))

    assert (len(mail.messages), len(mail.callers)) == (4, 2)


@pytest.mark.slow
def test_the_events_of_a_receipt_follow_its_changes():
    release_all(Guide().modules)
    main = importlib.import_module("main")

    async def follow():
        events = (await main.receipt_events(1)).body_iterator
        assert await anext(events) == "data: pending\n\n"
        await main.shop.execute(main.Shop.record_receipt, 1, "m1")
        assert await anext(events) == "data: m1\n\n"

    with sandbox(main.shop):
        asyncio.run(follow())


@pytest.mark.slow
def test_an_outage_asks_for_a_retry_and_hides_its_cause():
    release_all(Guide().modules)
    main = importlib.import_module("main")

    response = asyncio.run(main.refuse(None, ClientError("db1 is down", code="UNAVAILABLE")))

    assert (response.status_code, response.headers["Retry-After"]) == (503, "1")
    assert b"db1" not in response.body


@pytest.mark.slow
def test_a_retry_across_a_purge_is_not_answered_as_a_refusal():
    release_all(Guide().modules)
    main = importlib.import_module("main")

    def status_of_a_retry(message_id):
        with pytest.raises(IdempotencyKeyReused) as raised:
            shop.once("key").execute(main.Shop.record_receipt, 1, message_id)
        return asyncio.run(main.refuse(None, raised.value)).status_code

    with connect(main.Shop, "data/").serve() as shop:
        shop.once("key").execute(main.Shop.record_receipt, 1, "first")
        assert status_of_a_retry("another") == 422
        cli("purge", "--target", "data/", "--yes")
        assert status_of_a_retry("first") == 410


@pytest.mark.slow
def test_the_shop_on_a_cluster(tmp_path, monkeypatch, postgres_dsn):  # noqa: F811 - the fixture
    guide = Guide(SHOP.partition(CLUSTER)[2])
    monkeypatch.setenv("DATABASE_URL", f"{postgres_dsn}?schema=shop")
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "cache"))
    release_all(guide.modules)
    machine = importlib.import_module("rules").Shop
    with connect(machine, os.environ["DATABASE_URL"]).serve() as shop:
        shop.execute(machine.record_receipt, 1, "sent")

    guide.run("backup")
    guide.run("plan")

    with connect(machine, "./monday.tar", readonly=True) as copy:
        assert (copy.query(machine.receipt, 1), guide.unused) == ("sent", set())


def shop_releases(guide):
    """Return the page's service with a timer, and a release that adds a field and an index."""
    tuning = f"import gc; {guide.code('gc.freeze')}; {guide.code('gc.set_threshold')}"
    in_workers = f"if 'GUNICORN_CMD_ARGS' in os.environ: exec({SLOW_START + tuning!r})\n"
    rules = "from datetime import timedelta\n" + guide.modules["rules"] + SUBSCRIPTION
    clients = edited(guide.modules["clients"], "history=", f"timeout_s={TIMEOUT_S}, history=")
    main = edited(guide.modules["main"], "yield\n", "yield\n    print('lifespan has ended')\n")
    main += "import os\n" + in_workers + SHOP_ROUTES.format(metrics=guide.code("shop.metrics()"))
    first = guide.modules | {"rules": rules, "clients": clients, "main": main}
    rules = edited(rules, "max_length=254)\n", 'max_length=254)\n    gate: str = "north"\n')
    rules = edited(rules, 'indexes=["email"]', 'indexes=["email", "seat"]')
    clients = edited(clients, "timeout_s=", f"{guide.code('create=')}, timeout_s=")
    return first, first | {"rules": rules, "clients": clients}


def check_dashboard(guide):
    line = f"exec {guide.line('dashboard')}"
    with subprocess.Popen(["sh", "-c", line], stdout=subprocess.PIPE, text=True) as dashboard:
        try:
            with urlopen(f"{dashboard.stdout.readline().strip()}status") as page:
                assert b'"ready": true' in page.read()
        finally:
            dashboard.terminate()


@pytest.mark.slow
def test_the_web_service(tmp_path, monkeypatch, mail):
    def book(number):
        show, email = date(2030, 1, 1) + timedelta(number), f"buyer-{number}"
        return service.ask("/tickets", {"show": str(show), "seat": 7, "email": email}, email)

    def status():
        return cli_json("status", "--target", data)[0]

    def receipts():
        return [message["idempotency_key"] for message in mail.messages]

    def end_month():
        count = str(receipts()).count("subscriber")
        assert service.ask("/commands/end_month", True)
        until(lambda: str(receipts()).count("subscriber") > count, "the timer's task")

    on_a_directory = SHOP.partition("## Run it with a backup")[2].partition(CLUSTER)[0]
    guide = Guide(on_a_directory + checklist(is_for_shop=True))
    monkeypatch.setenv("SHOP_DATA", str(data := tmp_path / "srv/data"))
    monkeypatch.setenv("SHOP_BACKUP", str(backup := tmp_path / "other-disk/shop"))
    first, second = shop_releases(guide)
    release_all(first)
    Path("gunicorn.conf.py").write_text(re.search(r"# gunicorn.conf.py[^`]*", guide.text)[0])
    guide.run("mkdir")
    with Service(guide.line("gunicorn")) as service:
        service.start()
        service.wait_for_workers(2)
        assert service.ask("/commands/renew", True)
        service.step = "deploy"
        with service.ordering(book):
            for service.step, code, booted in ("deploy", second, 4), ("rollback", first, 6):
                release_all(code)
                guide.run("plan")
                guide.run("kill")
                service.wait_for_workers(booted)
                service.wait_for_orders()
                [ticket] = service.ask("/tickets?email=buyer-0")["tickets"].values()
                assert ("gate" in ticket) == (code is second)
            assert service.output.count("lifespan has ended") == 4
            check_dashboard(guide)
            assert "dengine_sm_up 1" in service.ask("/metrics")
            # Orders go on, so there may never be a moment without a pending task.
            for path in [f"/receipts/{one['number']}" for one in service.answers]:
                assert until(partial(service.ask, path), path)["to"].startswith("buyer-")

            assert service.ask("/receipts/1")["text"] == "you have ticket 1"
            assert service.ask("/commands/crash", True) is None
            assert re.search(r"(?s)crash has crashed\nTraceback.*KeyError: -1", service.output)
            until(lambda: "a request has crashed\nTraceback" in service.output)

            # The timer and its task run, and the disk dies before the next upload.
            service.step = "restore"
            unmounted = backup.rename(tmp_path / "unmounted")
            end_month()
            service.wait_for_orders()
            service.kill()
            shutil.rmtree(data)
            unmounted.rename(backup)
            shop = importlib.import_module("rules").Shop
            with pytest.raises(DataLossError, match="dengine-sm restore"):
                connect(shop, data, backup=backup).serve()
            guide.run("restore")
            with service.starting_slowly(TIMEOUT_S):
                guide.run("verify")
                cli("restore", backup, "--target", "spare/")
                with connect(shop, "spare/", readonly=True) as copy:
                    assert copy.query(shop.tickets_of, "buyer-0").items
                    assert not copy.query(shop.tickets_of, "subscriber").items
            service.wait_for_workers(8)
            service.wait_for_orders()
            end_month()
        sold = len(service.answers)
        assert len({book(one)["number"] for one in range(sold)}) == sold  # lost sales are repeated
        until(lambda: "tasks" not in status()["machine"], "all receipts", interval_s=0.07)

    assert len(receipts()) > len({*receipts()}) == sold + 1
    assert ({*+service.failed}, guide.unused) == ({"restore"}, set())


def wallet_releases():
    """Return the guides' first version, its changed rule, and the old rule as version 3."""
    written, changed = (
        (DOCS / f"plugins/{verb}-a-state-machine.md").read_text() for verb in ("write", "change")
    )
    first = re.search(r"```python\n(.*?)```", written, re.S)[1]
    limited = re.search(r"class LimitedWallet.*?\n\n\n", changed, re.S)[0]
    restored = re.search(r"class RestoredWallet.*?\n\n\n", changed, re.S)[0]
    second = f"import json\n{first}{limited}Wallet = LimitedWallet\n"
    # The last line gives the name `Wallet` to the newest class.
    restored = edited(restored, "Wallet.apply(self, ", "super(LimitedWallet, self).apply(")
    third = f"import json\n{first}{limited}{restored}Wallet = RestoredWallet\n"
    return first, second, third


@pytest.mark.slow
def test_the_custom_state_machine(tmp_path, monkeypatch, postgres_dsn):  # noqa: F811 - the fixture
    guide = Guide(checklist(is_for_shop=False))
    for name in ("DATABASE_URL", "REHEARSAL_URL"):
        monkeypatch.setenv(name, f"{postgres_dsn}?schema={name.lower()}")
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "cache"))
    settings = re.search(r"```py\n(.*?)```", guide.text, re.S)[1]
    settings = edited(settings, "history=", f"timeout_s={TIMEOUT_S}, history=")
    calls = {"ready": guide.code(".status()"), "metrics": guide.code("wallet.metrics()")}
    release("main", SLOW_START + WALLET_APP.format(settings=settings, **calls))
    first, second, third = wallet_releases()
    release("wallet", first)
    with Service(guide.line("gunicorn")) as service:
        service.start()
        service.wait_for_workers(2)
        assert re.search(r"(?mi)^ready +true", guide.run("status"))
        metrics = {*re.findall(r"(?m)^\w+", service.ask("/metrics"))}
        assert set() < {*re.findall(r"`(dengine_sm_\w+) ==", ALERTS)} <= metrics
        service.step = "deploy"
        with service.ordering(lambda _: service.ask("/pay")):
            service.wait_for_orders()
            guide.run("backup")
            release("wallet", edited(first, "+= int(command)", "+= 2 * int(command)"))
            replay = "verify --target '$DATABASE_URL'"
            until(lambda: "differently" in guide.run(replay, None), interval_s=0.2)
            for service.step, code, booted in ("deploy", second, 4), ("rollback", third, 6):
                release("wallet", code)
                guide.run("verify --target monday")
                guide.run(replay)
                guide.run("kill")
                service.wait_for_workers(booted)
                service.wait_for_orders()

            service.step, least = "restore", len(service.answers)
            Path("monday.tar").unlink()
            guide.run("backup")
            service.kill()
            guide.run("cluster seed")
            until(lambda: service.failed["restore"])
            paid = len(service.answers)
            with service.starting_slowly(TIMEOUT_S, DATABASE_URL=os.environ["REHEARSAL_URL"]):
                total = int(guide.run("query"))
                assert total - paid in (0, 1)  # the kill may have taken an answer
                assert int(guide.run("call")) == total + 5
                listed = guide.run("history", more=["--limit", "0"])  # there may be over 50
                indexes = re.findall(r"(?m)^ *(\d+) .* 1$", listed)
                assert len(indexes) == total
                guide.run("restore")
                with connect(sys.modules["wallet"].Wallet, "before/").serve() as earlier:
                    assert int(earlier.query(b"total")) == sum(int(one) <= 4 for one in indexes)
            service.wait_for_workers(8)
            service.wait_for_orders()

    restored, last = service.answers[paid] - 1, service.answers[-1]
    assert least <= restored <= total
    assert service.answers == [*range(1, paid + 1), *range(restored + 1, last + 1)]
    assert ({*+service.failed}, guide.unused) == ({"restore"}, set())
