"""All printed Python passes pyright with its default settings."""

import json
import os
import re
import shutil
import subprocess
import sys
import textwrap
from importlib.util import find_spec
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
PAGES += sorted(ROOT.glob("plugins/*/README.md"))
GUIDE = ROOT / "docs/plugins/write-a-state-machine.md"
KNOWN = "from dengine_sm import *; from dengine_sm.config import *\n"
"""The first line of each fragment, so that its calls are checked where the names are known."""


def blocks_of(page: Path, language: str) -> list[str]:
    found = re.findall(rf"^( *)```{language}\n(.*?)^\1```", page.read_text(), re.S | re.M)
    return [textwrap.dedent(block) for _, block in found]


def files_of(page: Path) -> dict[str, str]:
    """Return a page's program, the files that it names in a first line, and its fragments."""
    files = {}
    if re.search(r"(from|import) wallet\b", page.read_text()):
        files["wallet.py"] = blocks_of(GUIDE, "python")[0]

    for block in blocks_of(page, "python"):
        named = re.match(r"# (\w+\.py)\n", block)
        name = named[1] if named else "program.py"
        files[name] = f"{files.get(name, '')}\n{block}"
    fragments = enumerate(blocks_of(page, "py"), 1)
    return files | {f"fragment_{number}.py": KNOWN + block for number, block in fragments}


def is_tolerated(found: dict) -> bool:
    """A fragment may use names and modules that the reader's own program has."""
    if found["message"] == 'Import "ZODB" could not be resolved':
        return not find_spec("ZODB")  # it does not install on every Python

    is_fragment = Path(found["file"]).name.startswith("fragment_")
    is_own_import = re.match(r'Import "(app|main|shop)" could not', found["message"])
    return is_fragment and bool(found.get("rule") == "reportUndefinedVariable" or is_own_import)


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("node"), reason="pyright needs Node.js")
def test_the_python_of_all_pages_passes_pyright(tmp_path):
    for page in (one for one in PAGES if blocks_of(one, "py(?:thon)?")):
        (folder := tmp_path / page.relative_to(ROOT).with_suffix("")).mkdir(parents=True)
        for name, code in files_of(page).items():
            (folder / name).write_text(code)

    finished = subprocess.run(
        [sys.executable, "-m", "pyright", "--outputjson", "--pythonpath", sys.executable],
        cwd=tmp_path,
        env=os.environ | {"PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"},  # or it looks for an update
        capture_output=True,
        text=True,
        check=False,
    )

    report = json.loads(finished.stdout)
    errors = [
        f"{Path(one['file']).relative_to(tmp_path)}:{one['range']['start']['line'] + 1}: "
        + one["message"]
        for one in report["generalDiagnostics"]
        if one["severity"] == "error" and not is_tolerated(one)
    ]
    assert report["summary"]["filesAnalyzed"] == len([*tmp_path.rglob("*.py")]) > 0
    assert errors == [], "\n".join(errors)
