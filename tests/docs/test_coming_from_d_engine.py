"""The counterparts of d-engine's guide run, and the pages show all methods of their protocols."""

from __future__ import annotations

import inspect
import re
import shutil
import sys
from pathlib import Path

import pytest
from support.shell import Shell

from dengine_sm import BaseStateMachine, StateMachine
from dengine_sm.kv import Engine, View

ROOT = Path(__file__).parents[2]
GUIDES = ROOT / "docs/plugins"
PAGE = (GUIDES / "coming-from-d-engine.md").read_text()
EXAMPLE = ROOT / "examples/total.py"
PROGRAMS = Path(sys.executable).parent


def methods_of(cls: type) -> set[str]:
    """Return the names of the public methods, with `async` before that of a coroutine."""
    return {
        f"async {name}" if inspect.iscoroutinefunction(method) else name
        for name, method in inspect.getmembers(cls, inspect.isfunction)
        if not name.startswith("_")
    }


def test_the_example_has_the_class_of_the_guide():
    total = re.findall(r"```python\n(.*?)```", (GUIDES / "twenty-methods.md").read_text(), re.S)[0]

    assert total[total.index("class Total") :] in EXAMPLE.read_text()


@pytest.mark.slow
def test_the_example_of_the_page_runs(tmp_path):
    shutil.copy(EXAMPLE, tmp_path)
    shell = Shell(tmp_path, PROGRAMS)

    assert "2 passed" in shell.run("pytest -p no:asyncio -W error total.py")
    assert shell.run("python -W error total.py") == "b'5'"


@pytest.mark.slow
def test_the_loader_refuses_two_mistakes_as_its_guide_shows(tmp_path):
    total = re.findall(r"```python\n(.*?)```", (GUIDES / "twenty-methods.md").read_text(), re.S)[0]
    guide = (GUIDES / "use-a-plugin.md").read_text()
    [(command, shown)] = re.findall(r"```console\n\$ (.*?)\n(.*?)\n```", guide, re.S)
    broken = total.replace("async def apply_chunk", "def apply_chunk")
    broken = broken.replace("def get(self, key)", "def get(self)")
    shell = Shell(tmp_path, PROGRAMS)

    (tmp_path / "total.py").write_text(total)
    shell.run(command)

    (tmp_path / "total.py").write_text(broken)
    assert shell.run(command, code=3).replace(str(tmp_path), "...") == shown


def test_the_page_shows_who_writes_each_method():
    table = PAGE.partition("## The methods")[2].partition("\n## ")[0]
    columns = zip(*re.findall(r"(?m)^\|.*\|(.*)\|(.*)\|$", table), strict=True)

    written, inherited = ({*re.findall("`(.*?)`", "".join(column))} for column in columns)

    assert written == methods_of(StateMachine) - methods_of(BaseStateMachine)
    assert written | inherited == methods_of(StateMachine)


def test_the_guide_on_engines_shows_each_method():
    expected = methods_of(Engine) | {f"View.{name}" for name in methods_of(View)}

    shown = re.findall(r"(?m)^\| `([\w.]+)\(", (GUIDES / "write-an-engine.md").read_text())

    assert expected == {*shown} - {"__init__"}
