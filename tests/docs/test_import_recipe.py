"""The CSV recipe stores every valid row, names every bad one, and resumes."""

import csv
import os
import re
import shutil
import signal
import subprocess
import sys
from datetime import date
from decimal import Decimal
from pathlib import Path

import pytest
from recipes import import_csv
from recipes.import_csv import Books, Payment, import_file
from support.shell import Shell

from dengine_sm import CodeNotDeployed, Machine, Table, connect, query

PAGE = Path(__file__).parents[2] / "docs/applications/sql.md"
HEADER = "id,customer,day,amount\n"
KILLED = """
import os, signal, sys, import_csv

def import_batch(books, header, batch, usual=import_csv.import_batch):
    bad = usual(books, header, batch)
    if 7 in batch:  # the rows are stored, but their progress is not
        os.kill(os.getpid(), signal.SIGKILL)
    return bad

import_csv.import_batch, import_csv.BATCH_ROWS = import_batch, 3
import_csv.main(*sys.argv[1:])
"""


class Audited(Books, data_name="Books"):
    @query
    def stored(self) -> dict[int, Payment]:
        return dict(self.payments)


class Archived(Machine, data_name="Books"):
    payments: Table[int, Payment]
    imports: dict[str, tuple[int, int]]

    @query
    def add(self, id: int, payment: Payment) -> None: ...

    @query
    def progress(self, digest: str) -> tuple[int, int]:
        return 0, 0


@pytest.fixture
def books(tmp_path):
    with connect(Audited, tmp_path / "data") as books, books.serve():
        yield books


@pytest.fixture
def file(tmp_path):
    return tmp_path / "payments.csv"


@pytest.mark.parametrize(("encoding", "delimiter"), [("utf-8-sig", ";"), ("utf-16", "\t")])
def test_the_file_of_the_page_gives_its_output(books, file, capsys, encoding, delimiter):
    blocks = dict(re.findall(r"^```(\w+)\n(.*?)^```", PAGE.read_text("utf-8"), re.S | re.M))
    file.write_text(blocks["text"].replace(";", delimiter), encoding, newline="\r\n")

    for _ in range(2):
        assert import_file(books, file) == 2
        out, err = capsys.readouterr()
        assert err + out == blocks["console"].partition("\n")[2]

    assert books.query(Audited.stored) == {1: Payment("Zoë", date(2030, 1, 31), Decimal("12.5"))}


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("sqlite3"), reason="needs the sqlite3 shell")
def test_the_commands_of_the_page_write_the_file_back(books, file, tmp_path):
    *_, commands = re.findall(r"^```sh\n(.*?)^```", PAGE.read_text("utf-8"), re.S | re.M)
    file.write_text(f'{HEADER}1,"Lee, Ann",2030-01-31,12.50\n')
    import_file(books, file)

    for line in commands.splitlines():
        Shell(tmp_path, Path(sys.executable).parent).run(line)

    assert (tmp_path / "out.csv").read_text() == file.read_text()


def test_nothing_is_guessed(books, file, capsys):
    rows = [
        "ID,customer,day,amount,",
        '1,"Lee, Ann",2030-01-31,5,',
        '2,"two\nlines",2030-01-31,5,',
        "",
        *(f"3,Ben,2030-01-31,{rest}" for rest in ('"1,234",', "1.234,", "NaN,", "12,50", "12,50,")),
        "4,Ben,2030-02-30,5,",
        "1E+11,Ben,2030-01-31,5,",
        "1,Ben,2030-01-31,5,",
    ]
    file.write_text("\n".join(rows))

    assert import_file(books, file) == 9
    assert [*map(int, re.findall(r"line (\d+):", capsys.readouterr().err))] == [3, *range(6, 14)]
    assert books.query(Audited.stored) == {1: Payment("Lee, Ann", date(2030, 1, 31), Decimal(5))}


def test_a_file_that_cannot_be_read_stops_the_import(books, file):
    for text, error, message in [
        ("", csv.Error, "a first row"),
        ("id,customer,day,amount,note\n1,Ann,2030-01-31,12,50\n", csv.Error, "names only"),
        (f"day,{HEADER}", csv.Error, "a first row"),
        (f'{HEADER}1,"Ann,2030-01-31,5\n2,Ben,2030-01-31,5\n', csv.Error, "line 2: "),
        (f"{HEADER}1,Zoë,2030-01-31,5\n", UnicodeError, "line 2 is not valid utf-8"),
    ]:
        file.write_text(text, "cp1252")
        with pytest.raises(error, match=message):
            import_file(books, file)


def test_the_header_and_the_columns_may_have_any_letter_case(books, file, monkeypatch):
    monkeypatch.setattr(import_csv, "COLUMNS", ("ID", "Customer", "day", "Amount", "Straße"))
    file.write_text("id,Customer,DAY,AMOUNT,STRASSE\n1,Ann,2030-01-31,5,\n")

    assert import_file(books, file) == 0
    assert books.query(Audited.stored) == {1: Payment("Ann", date(2030, 1, 31), Decimal(5))}


@pytest.mark.parametrize("row", ["x" * 300, '"a\n",' * 60])
@pytest.mark.parametrize(("before", "line"), [("", 1), (f"{HEADER}1,Ann,2030-01-31,5\n", 3)])
def test_a_row_past_the_limit_stops_the_import(
    books, tmp_path, file, monkeypatch, before, line, row
):
    monkeypatch.setattr(import_csv, "MAX_ROW_CHARS", 30)
    file.write_text(before + row)
    with pytest.raises(SystemExit, match=f"line {line}: a row may have 30 characters"):
        import_csv.main(str(tmp_path / "data"), str(file))


def test_a_refused_first_row_is_quoted(books, file):
    for row in ("sep=;", "Payments of May,,,", "id;Custmer;day;amount", 'id,"customer'):
        file.write_text(f"\n,,,\n{row}\n{HEADER}", "utf-8-sig")
        with pytest.raises(csv.Error, match=re.escape(f"each once, observed {row!r}")):
            import_file(books, file)


def test_a_file_that_cannot_be_opened_or_read_again_gets_one_line(books, tmp_path, file):
    reading, writing = os.pipe()
    os.close(writing)
    causes = {file: "No such file", tmp_path: "Is a directory", f"/dev/fd/{reading}": "a pipe"}
    with open(reading):
        for path, cause in causes.items():
            with pytest.raises(SystemExit, match=f"^{re.escape(str(path))}: {cause}.*$"):
                import_csv.main(str(tmp_path / "data"), str(path))


def test_outdated_code_stops_the_import(tmp_path, file):
    file.write_text(f"{HEADER}1,Ann,2030-01-31,5\n")
    with (
        connect(Archived, tmp_path / "data") as service,
        service.serve(),
        connect(Books, tmp_path / "data") as books,
        pytest.raises(CodeNotDeployed, match="stopped at line 2"),
    ):
        import_file(books, file)


@pytest.mark.slow
def test_a_killed_import_resumes(books, tmp_path, file, capsys):
    file.write_text(HEADER + "".join(f"{id},Ann,2030-01-31,{id}\n" for id in range(10)))
    program = [sys.executable, "-c", KILLED, tmp_path / "data", file]

    killed = subprocess.run(program, cwd=Path(import_csv.__file__).parent, capture_output=True)
    assert killed.returncode == -signal.SIGKILL, killed.stderr
    assert [*books.query(Audited.stored)] == [*range(1, 6)]

    assert import_file(books, file) == 1
    assert capsys.readouterr() == ("done up to line 11, 1 skipped\n", "")
    assert [*books.query(Audited.stored)] == [*range(1, 10)]
