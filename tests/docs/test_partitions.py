"""The recipe for partitions refuses a wrong count, and makes each transfer once through kills."""

import os
import re
import shutil
import zlib
from collections import Counter
from itertools import permutations
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry, generate_latest
from recipes.partitions import Partitions
from support.applications import program
from support.polling import until
from support.postgres import postgres_dsn  # noqa: F401 - a fixture
from support.programs import programs  # noqa: F401 - a fixture
from support.variants import usually

from dengine_sm import ConfigError, DataLossError, connect

RECIPES = Path(__file__).parents[2] / "examples/recipes"
DOCS = Path(__file__).parents[2] / "docs"
ACCOUNTS = "dbea"
"""One key of each of four partitions, in their order."""
DOWN = re.compile(r"^dengine_sm_up\S* 0", re.M)
on_both_logs = pytest.mark.parametrize("programs", ["directory", "postgres"], indirect=True)


class Notes:
    snapshot_format = "notes/1"
    text = b""

    def apply(self, command):
        self.text += command
        return b""

    def query(self, request):
        return self.text

    def save(self, path):
        path.write_bytes(self.text)

    def load(self, path):
        self.text = path.read_bytes()


def notes_in(location, count):
    return Partitions(
        lambda where, create: connect(Notes, where, create=create), f"{location}_{{}}", count
    )


@pytest.mark.slow
@on_both_logs
def test_existing_partitions_keep_their_data_and_refuse_a_wrong_count(programs):  # noqa: F811
    for key in "db":
        with connect(Notes, f"{programs.location}_{zlib.crc32(key.encode()) % 2}").serve() as one:
            one.execute(key.encode())

    for count, problem in (1, "the count 1 is too small"), (3, "the count 3 is too large"):
        wrong = notes_in(programs.location, count)
        with pytest.raises(ConfigError, match=problem), wrong.serve(0, count):
            pass
        with pytest.raises(ConfigError, match=problem):
            wrong["d"]
        with pytest.raises(ConfigError, match=problem):
            list(wrong)
        with pytest.raises(ConfigError, match=re.escape("the partitions [0, 1] exist already")):
            wrong.create()

    assert not (programs.directory / "data_2").exists()
    with (notes := notes_in(programs.location, 2)).serve(0, 1):
        assert [notes[key].query(b"") for key in "db"] == [b"d", b"b"]


SHOP = """
class Shop(Machine):
    sold: dict[str, int]

    @command
    def sell(self, tenant: str, count: int) -> int:
        self.sold[tenant] = self.sold.get(tenant, 0) + count
        return self.sold[tenant]
"""


@pytest.mark.slow
def test_the_code_of_the_page_sells_in_a_partition(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("WORKER", "0")
    *_, declaration, worker = re.findall(r"(?s)```py\n(.*?)```", (DOCS / "recipes.md").read_text())
    imports = "from recipes.partitions import Partitions\nfrom dengine_sm import connect"

    page = program(imports, SHOP, declaration, "shops.create()", "tenant = 'd'", worker)

    assert sorted(os.listdir("data")) == [f"shop_{number}" for number in range(4)]
    with page.shops.serve(0, 4):
        assert page.shops["d"].execute(page.Shop.sell, "d", 1) == 3


def test_a_lost_partition_does_not_start_empty(tmp_path):
    (tmp_path / "data_1").mkdir()  # an empty volume is no partition
    (notes := notes_in(tmp_path / "data", 2)).create()
    shutil.rmtree(tmp_path / "data_0")

    with pytest.raises(ConfigError, match="exist already"):
        notes.create()
    with pytest.raises(DataLossError), notes.serve(0, 2):
        pass


@pytest.mark.slow
def test_a_worker_serves_and_labels_only_its_share(tmp_path):
    (notes := notes_in(tmp_path / "data", 3)).create()
    (registry := CollectorRegistry()).register(notes)

    with notes.serve(0, 2):
        text = until(lambda: DOWN.search(text := scrape(registry)) is None and text)

    assert re.findall(r'^dengine_sm_up\{partition="(\d)"', text, re.M) == ["0", "2"]
    assert all(line[0] == "#" or "partition=" in line for line in text.splitlines())
    assert text.count("# TYPE dengine_sm_up ") == 1
    assert scrape(registry) == ""


def scrape(registry):
    return generate_latest(registry).decode()


@pytest.mark.parametrize("share", [(2, 2), (-1, 2), (0, 3)])
def test_a_share_that_cannot_exist_is_refused(tmp_path, share):
    with pytest.raises(ValueError, match="worker < workers"), notes_in(tmp_path, 2).serve(*share):
        pass


CONTROLS = """
from contextlib import ExitStack
from threading import Event
from dengine_sm.application import pending_tasks

App, stack, held, delivered = Bank, ExitStack(), set(), set()

def hold(transfer):
    delivered.add(transfer)
    if transfer in held:
        Event().wait()
"""


def bank_program(count, new_field):
    """Return the example, with quick retries, a query for its tasks, and a way to hold one."""
    source = (RECIPES / "transfers.py").read_text()
    additions = {
        "(Bank.receive, transfer, target, cents)\n": "    hold(transfer)\n",
        "@task": "(retry_delay=(delay := timedelta(seconds=0.2)), max_retry_delay=delay)",
        "import os\n": "from datetime import timedelta\n",
        "    sent: set[str]\n": f"    {new_field}\n",
        "    @query\n": "    def is_idle(self) -> bool:\n"
        "        return not list(pending_tasks(self))\n    @query\n",
    }
    for line, addition in additions.items():
        assert source.count(line) == 1
        source = source.replace(line, line + addition)
    return source.replace("count=4", f"count={count}") + CONTROLS


@pytest.mark.slow
@pytest.mark.parametrize("programs", usually(["directory", "postgres"], "directory"), indirect=True)
def test_each_transfer_arrives_once_through_kills_and_a_deploy(programs, monkeypatch):  # noqa: F811
    monkeypatch.setenv("BANKS", f"{programs.location}_{{}}")
    monkeypatch.setenv("PYTHONPATH", str(RECIPES), prepend=":")
    workers, transfers = {}, {}
    count = 2 if programs.is_url else 4  # on a URL, each worker starts a node for each partition

    def start(number, new_field=""):
        worker = programs.start(f"worker{number}", bank_program(count, new_field))
        if not workers:
            assert worker("banks.create()") is None
        assert worker(f"stack.enter_context(banks.serve({number}, 2))") is None
        workers[number] = worker

    def ask(account, call):
        return workers[ACCOUNTS.index(account) % 2](f"banks[{account!r}].{call}")

    def send(name, sources):
        for source, target in permutations(ACCOUNTS, 2):
            if source in sources:
                # With powers of 3, no lost or doubled transfers can cancel each other out.
                transfer = f"{name}-{source}{target}"
                row = transfers.setdefault(transfer, (source, target, 3 ** len(transfers)))
                assert ask(source, f"execute(Bank.send, {transfer!r}, *{row})") is None

    start(0)
    start(1)
    assert workers[0](f"[*map(banks.number_of, {ACCOUNTS!r})]") == [n % count for n in range(4)]

    # The first kill comes after a credit has committed, and before its task has ended.
    workers[0]("held.add('first-db')")
    send("first", ACCOUNTS)
    until(lambda: workers[0]("held <= delivered") is True)
    workers[0].kill()
    send("outage", ACCOUNTS[1::2])
    start(0, "note: str = ''")
    send("deploy", ACCOUNTS)
    workers[1].kill()
    start(1, "note: str = ''")
    send("deploy", ACCOUNTS)  # callers that got no answer send again
    until(lambda: all(ask(one, "query(Bank.is_idle)") is True for one in ACCOUNTS), interval_s=0.1)

    expected = Counter()
    for source, target, cents in transfers.values():
        expected.update({source: -cents, target: cents})
    balances = {one: ask(one, f"query(Bank.balance, {one!r})") for one in ACCOUNTS}
    assert sum(balances.values()) == 0
    assert balances == dict(expected)
    assert workers[0]("'first-db' in delivered") is True
    for worker in workers.values():
        assert worker("stack.close()") is None
        worker.stop()
