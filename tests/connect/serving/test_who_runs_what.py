"""The table of "Who runs what": each kind of process, on each kind of location."""

from pathlib import Path

import pytest
from releases.processes import LAST_RELEASE, Release
from support.polling import until
from support.postgres import postgres_dsn  # noqa: F401 - a fixture
from support.programs import programs  # noqa: F401 - a fixture
from support.variants import usually

pytestmark = pytest.mark.slow

DEPLOYED = """
import sys
from datetime import timedelta
from pathlib import Path
from dengine_sm import Machine, after_commit, command, every, query, task
from dengine_sm.config import BackupSection

PRICE, NAME = 49, Path(sys.argv[0]).stem
BACKUP = BackupSection(str(Path(os.environ["ROOT"], "backup")), auto_restore=True)

@task
def send(timer: str, price: int) -> None:
    with Path(os.environ["ROOT"], "jobs").open("a") as file:
        print(timer, NAME, price, PRICE, file=file)

class App(Machine):
    quotes: int = 0

    @every(timedelta(seconds=0.3))
    @command
    def bill(self) -> None:
        after_commit(send, NAME, PRICE)

    @command
    def quote(self) -> int:
        self.quotes += 1
        return PRICE

    @query
    def count(self) -> int:
        return self.quotes
"""
BRANCH = DEPLOYED.replace("49", "98")
SERVE, QUOTE, COUNT = "db.serve() and None", "db.execute(App.quote)", "db.query(App.count)"


def jobs(programs):  # noqa: F811
    """Return who ran each timer and its task, and with which prices."""
    path = programs.directory / "jobs"
    lines = path.read_text().rpartition("\n")[0].splitlines() if path.exists() else []
    return [line.split() for line in lines]


def wait_for_job_of(programs, name):  # noqa: F811
    before = len(jobs(programs))
    until(lambda: [name, name] in [one[:2] for one in jobs(programs)[before:]])


@pytest.mark.parametrize(
    ("programs", "options"),
    [
        pytest.param("directory", "", id="directory", marks=pytest.mark.exhaustive),
        pytest.param("directory", "backup=BACKUP", id="auto_restore"),
        # `test_whose_code_runs_my_script` has clients and their jobs on PostgreSQL.
        pytest.param("postgres", "", id="postgres", marks=pytest.mark.exhaustive),
        pytest.param("etcd", "", id="etcd"),
        pytest.param("nats", "", id="nats", marks=pytest.mark.exhaustive),
    ],
    indirect=["programs"],
)
def test_jobs_run_only_where_serve_was_called(programs, options):  # noqa: F811
    (programs.directory / "backup").mkdir()
    sources = {"edited": BRANCH, "notebook": BRANCH}
    service, worker, cron, edited, notebook, report = (
        programs.start(name, sources.get(name, DEPLOYED), options)
        for name in ("service", "worker", "cron", "edited", "notebook", "report")
    )
    # With `auto_restore`, a container of the same image starts on an empty disk.
    location = Path(programs.directory, "empty") if options else programs.location
    programs.location = str(location)
    impatient = programs.start("impatient", DEPLOYED, f"timeout_s=2, {options}")

    assert (service(SERVE), worker(SERVE)) == (None, None)
    assert (worker(QUOTE), cron(QUOTE)) == (49, 49)
    if programs.is_url:
        assert "is not the deployed code" in edited(QUOTE)
    else:
        assert edited(QUOTE) == 49
    quotes = service(COUNT)
    assert (notebook(COUNT), report(COUNT)) == (quotes, quotes)
    if options:
        assert "serve()" in impatient(COUNT)
    assert service(QUOTE) == 49

    service.stop()
    wait_for_job_of(programs, "worker")
    worker.stop()
    until(lambda: "serve()" in str(impatient(QUOTE)))
    assert notebook(COUNT) == report(COUNT) > quotes
    assert {name for one in jobs(programs) for name in one[:2]} <= {"service", "worker"}

    assert cron(SERVE) is None
    wait_for_job_of(programs, "cron")
    assert {name for one in jobs(programs) for name in one[:2]} <= {"service", "worker", "cron"}
    assert {price for one in jobs(programs) for price in one[2:]} == {"49"}


@pytest.mark.parametrize("programs", usually(["directory", "postgres"], "directory"), indirect=True)
def test_a_rolling_upgrade_from_the_last_release_and_back(programs, tmp_path_factory):  # noqa: F811
    def start_old():
        old = programs.start("old", DEPLOYED, python=python)
        assert old(SERVE) is None
        return old

    python = Release.from_history(tmp_path_factory.mktemp("release"), LAST_RELEASE).python
    old = start_old()
    new, client = programs.start("new", DEPLOYED), programs.start("client", DEPLOYED)
    assert client(COUNT) == 0

    assert new(SERVE) is None
    assert (old(QUOTE), new(QUOTE)) == (49, 49)
    old.stop()
    wait_for_job_of(programs, "new")
    until(lambda: client(QUOTE) == 49)  # the stopped worker's code may still count as deployed

    back = start_old()  # it sends no command
    assert new(QUOTE) == 49
    new.stop()
    wait_for_job_of(programs, "old")
    assert (back(COUNT), client(COUNT)) == (4, 4)
    assert not any("client" in one for one in jobs(programs))
