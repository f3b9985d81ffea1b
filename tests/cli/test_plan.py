"""`dengine-sm plan`."""

from __future__ import annotations

import json
import shutil
import tarfile
from itertools import count
from pathlib import Path

import pytest
from support.applications import program
from support.cli import cli
from support.site import site, source, version_2

from dengine_sm import connect
from dengine_sm.files import DirectoryLock

UNIQUE = "table()", "table(unique=['name'])"
NUMBERS = count()


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    with (
        connect(machine := site(), directory := tmp_path_factory.mktemp("data")) as service,
        service.serve(),
    ):
        service.execute(machine.do, "for n in range(3): self.users[n] = User(str(n % 2), n)")
    return directory


@pytest.fixture
def data(original, tmp_path):
    return shutil.copytree(original, tmp_path / "data")


@pytest.fixture
def plan(tmp_path):
    def plan(text, target, *words):
        file = tmp_path / f"planned_{next(NUMBERS)}.py"
        file.write_text(f"from support.applications import program\nSite = program({text!r}).Site")
        result = cli("plan", "--machine", f"{file}:Site", "--target", target, *words, code=None)
        return result.exit_code, result.output

    return plan


def files_of(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_lists_changes_and_rows_and_changes_no_file(data, plan):
    before = files_of(data)

    observed = plan(source(UNIQUE, Site="motto: str = ''"), data)

    assert observed == (
        1,
        "Changes:\n"
        "  motto: adds the field\n"
        "  users: builds the unique index 'name'\n"
        "Problems:\n"
        "  users[2] does not fit the index 'name': users[0] has the same value\n"
        "The deploy would fail, and change nothing.\n",
    )
    assert before == files_of(data)


@pytest.mark.parametrize(
    ("text", "codes", "kinds", "problems"),
    [
        (source(), [0, 0], set(), 0),
        (source(("age: int", "age: float"), User="nick: str = ''"), [0, 0], {"add", "widen"}, 0),
        (source(("age: int = 0", "__dropped__ = 'age'")), [0, 1], {"drop"}, 0),
        (source(more=version_2()), [0, 1], {"version", "convert"}, 0),
        (source(more=version_2("old.age and old")), [1, 1], {"version", "convert"}, 1),
        (source(("age: int = 0", "")), [1, 1], set(), 4),
    ],
)
def test_exit_codes_and_json(data, plan, text, codes, kinds, problems):
    code, output = plan(text, data, "--json")

    facts = json.loads(output)
    assert codes == [code, plan(text, data, "--require-rollback")[0]]
    assert (kinds, problems) == ({one["kind"] for one in facts["changes"]}, len(facts["problems"]))
    assert facts["can_deploy"] == (not problems)


@pytest.mark.slow
def test_reads_a_directory_in_use_a_running_node_and_a_backup(data, plan, tmp_path):
    text, file = source(more=version_2()), tmp_path / "backup.tar"
    expected, config = plan(text, data), tmp_path / "node.toml"
    config.write_text(f"[node]\ndata_dir = '{data}'")
    places = [data, file, config]

    with connect(machine := site(), data) as service, service.serve():
        cli("backup", file, "--target", data)
        observed = [plan(text, place) for place in places]
        service.execute(machine.do, "pass")

    assert observed == [expected] * len(places)
    assert "CANNOT be rolled back" in expected[1]


def test_reads_a_directory_that_a_node_has_locked(data, plan):
    with DirectoryLock(data).held():
        code, output = plan(source(UNIQUE), data)

    assert code == 1
    assert "users[0] has the same value" in output


def test_refuses_the_data_of_another_class_and_a_missing_directory(data, plan, tmp_path):
    code, output = plan(source(("(Machine)", "(Machine, data_name='Other')")), data)

    assert (code, plan(source(), tmp_path / "missing")[0]) == (3, 3)
    assert "holds the data of 'machine Site'" in output


def test_a_periodic_command_can_be_removed(tmp_path, plan):
    kept = "class Site(Machine):\n    @command\n    def go(self) -> None: ...\n"
    removed = "    @cron('0 0 1 1 *')\n    @command\n    def sweep(self) -> None: ..."
    old = program("from dengine_sm import cron", kept + removed).Site
    with connect(old, tmp_path / "data") as service, service.serve():
        service.execute(old.go)

    code, output = plan(kept, tmp_path / "data")

    assert code == 0, output


@pytest.mark.slow
@pytest.mark.parametrize("case", ["machine-killed", "machine-nosnapshot-killed"])
def test_logged_calls_are_replayed_with_the_class(case, tmp_path):
    with tarfile.open(Path(__file__).parents[1] / "releases/data/6286cdb.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    place = ["--target", str(tmp_path / case / "data")]
    words = [*place, "--machine", "releases.data.raffle:NewRaffle"]

    planned, dumped = (cli(name, *words) for name in ("plan", "dump"))

    head, *lines = map(json.loads, dumped.stdout.splitlines())
    assert planned.output.endswith("The deploy would work, and leave the schema as it is.\n")
    assert len(lines) == sum(head["fields"].values()) > len(head["fields"])
    assert "need the application's code" in cli("dump", *place, code=None).output
