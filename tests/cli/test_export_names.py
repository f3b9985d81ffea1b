"""`export` writes only SQLite, and refuses a name that promises something else."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest
from support.cli import cli

from dengine_sm import Machine, command, connect


class Billing(Machine):
    customers: dict[str, str]

    @command
    def add(self, id: str, name: str) -> None:
        self.customers[id] = name


@pytest.fixture(autouse=True)
def _in_an_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    "name", ["a.csv", "A.CSV", "a.Json", "a.xlsx", "a.parquet", "a.sql", "a.sqlite.gz", "a.tar"]
)
def test_the_name_is_refused_before_the_data_is_looked_for(name):
    result = cli("export", name, "--target", "missing/", code=None)

    assert result.exit_code and "export to FILE.sqlite, and then" in result.output
    assert not any(Path().iterdir())


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("sqlite3"), reason="needs the program sqlite3")
def test_the_refusal_names_the_way_to_the_file():
    with connect(Billing, "data/").serve() as billing:
        billing.execute(Billing.add, "c1", "a shop")
    for name in ("FILE.sqlite", "csv", "shop.db", "shop.2030-01-31"):
        cli("export", name, "--target", "data/")

    for name in ("customers.csv", "FILE.sql"):
        refusal = cli("export", name, "--target", "data/", code=None).output
        [line] = re.findall("sqlite3 .*", refusal)
        subprocess.run(line.replace("TABLE", "customers"), shell=True, check=True)

        assert "a shop" in Path(name).read_text()
