"""The guide to logs and backup targets continues the projects that `dengine-sm new` writes."""

from __future__ import annotations

import shlex
import sys
import textwrap
from pathlib import Path

import pytest
from conformance.plugins.stores import block_with, template_of
from support.shell import Shell
from support.variants import short_checks

LOG = template_of("log", "sqlite-log")
TARGET = template_of("backup", "sqlar").replace("SqliteTarget", "SqlarTarget")


def test_the_page_quotes_the_templates() -> None:
    assert block_with("def create_log") in LOG
    assert textwrap.indent(block_with("def create("), "    ") in TARGET


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "name"),
    [(LOG, "TestSqliteStore"), (TARGET, "TestSqlarTarget")],
    ids=["log", "backup"],
)
def test_the_tests_of_the_page_pass(module: str, name: str, tmp_path: Path) -> None:
    (tmp_path / "test_page.py").write_text(module + block_with(name))
    shell = Shell(tmp_path, Path(sys.executable).parent)

    output = shell.run(
        f"pytest -p no:asyncio -W error -rp {shlex.join(short_checks())} test_page.py"
    )

    assert f"PASSED test_page.py::{name}" in output
