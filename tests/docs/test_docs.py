"""The manual: its code runs, its links resolve, and its site builds with the whole public API."""

from __future__ import annotations

import ast
import importlib
import inspect
import re
import runpy
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.browser import open_tab
from support.polling import until
from support.printed_files import named_files
from support.shell import Shell
from support.variants import short_checks, usually

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *sorted((ROOT / "docs").rglob("*.md"))]
PAGES += [ROOT / "benchmarks/README.md", ROOT / "tests/README.md", ROOT / "deploy/kubernetes.md"]
PAGES += sorted(ROOT.glob("plugins/*/README.md"))
CHANGELOGS = [ROOT / "CHANGELOG.md", *sorted(ROOT.glob("plugins/*/CHANGELOG.md"))]
UPGRADE_PAGE = ROOT / "docs/upgrade.md"
TEST = r"^(?:class|def|async def) ((?:Test|test_)\w+)"
KEEPS_DATA = {ROOT / "docs/operate/back-up.md": {"data"}}
"""The guide's shell commands read that data."""
TOOL_CACHES = {"__pycache__", ".hypothesis", ".pytest_cache"}
BANNED_WORDS = {
    r"behind|go(es)? on from": "before or after; in a log, this reads in either direction",
    r"(in|into|takes?|taken|taking|took) force": "takes effect, active",
    r"lack(s|ed|ing)?": "does not have, is missing",
    r"fit(s|ted|ting)?(?! (in|into|on)\b)": "is compatible with",
    r"anew": "again",
    r"the way back": "rollback",
    r"moments?": "point in time",
    r"(a|its|the) turn": "write lease",
    r"park(s|ed|ing)?": "quarantined",
    r"upkeep": "maintenance",
    r"bare instances?": "in-memory instance",
    r"(?<!in )doubts?": "warning",
    r"visitor nodes?": "temporary node",
    r"hosting process(es)?": "primary worker",
    r"shipments?": "upload",
    r"twins?": "reference replica",
    r"d706cf8|6286cdb|1602308|601bf51|117e0d6|f783c63|637d940|5b34d7f|ddf9d21|68a0a07|d7f0e3a"
    r"|63291a5|1f7307f|7285cde": "its name in CHANGELOG.md",
}
PUBLIC_MODULES = [
    "dengine_sm.plugin_support",
    "dengine_sm",
    "dengine_sm.application",
    "dengine_sm.client",
    "dengine_sm.conformance",
    "dengine_sm.contract",
    "dengine_sm.errors",
    "dengine_sm.kv",
    "dengine_sm.log.contract",
    "dengine_sm.log.shared",
    "dengine_sm.log.store",
    "dengine_sm.node",
    "dengine_sm.server",
]


def code_of(page: Path) -> str:
    return "\n".join(re.findall(r"^```python\n(.*?)^```", page.read_text(), re.S | re.M))


def pages_with(pattern: str) -> list[Path]:
    """`test_tutorial.py` follows the tutorial, and `tests/test_install.py` the README."""
    followed = ROOT / "docs/applications/tutorial.md", ROOT / "README.md"
    others = [page for page in PAGES if page not in followed]
    return [page for page in others if re.search(pattern, code_of(page), re.M)]


def scripts() -> set[Path]:
    """Return the pages with code that a run of their tests does not cover."""
    return ({*pages_with(".")} - {*pages_with(TEST)}) | {*pages_with("__main__")}


def write_wallet(directory: Path) -> None:
    """Write `wallet.py`, which the pages after "Write a state machine" import."""
    guide = (ROOT / "docs/plugins/write-a-state-machine.md").read_text()
    (directory / "wallet.py").write_text(re.findall(r"```python\n(.*?)```", guide, re.S)[0])


def write_code(page: Path, directory: Path, default_name: str) -> list[str]:
    """Write the files that a page names, or else its code as one file; return their names."""
    files = named_files(page.read_text()) or {default_name: code_of(page)}
    assert default_name in files or len(files) == page.read_text().count("```python\n")
    for name, code in files.items():
        (directory / name).write_text(code)
    return [*files]


def left_in(directory: Path, *written: str) -> set[str]:
    """Return the names that a run has left in its working directory for the next run to find."""
    return {path.name for path in directory.iterdir()} - {*written, "wallet.py"} - TOOL_CACHES


@pytest.mark.slow
@pytest.mark.parametrize("page", usually(pages_with("."), *scripts()), ids=lambda page: page.stem)
def test_code_of_a_page_runs(page: Path, tmp_path: Path) -> None:
    if "import ZODB" in code_of(page):
        pytest.importorskip("ZODB")

    files = write_code(page, tmp_path, "page.py")
    write_wallet(tmp_path)

    for name in files:
        Shell(tmp_path, Path(sys.executable).parent).run(f"python -W error {name}")

    assert left_in(tmp_path, *files) == KEEPS_DATA.get(page, set())


@pytest.mark.slow
@pytest.mark.parametrize("page", pages_with(TEST), ids=lambda page: page.stem)
def test_tests_of_a_page_pass(page: Path, tmp_path: Path) -> None:
    files = write_code(page, tmp_path, "test_page.py")
    write_wallet(tmp_path)
    shell = Shell(tmp_path, Path(sys.executable).parent)
    chosen = shlex.join(short_checks())

    # Readers have no pytest-asyncio: the extra `conformance` does not install it.
    output = shell.run(f"pytest -p no:asyncio -W error -rp {chosen}")

    passed = re.findall(r"^PASSED test_\w+.py::(\w+)", output, re.M)
    assert {*passed} == {*re.findall(TEST, code_of(page), re.M)}
    assert left_in(tmp_path, *files) == set()


@pytest.mark.slow
@pytest.mark.parametrize("example", ["jobs", "ledger", "rate_limiter"])
def test_an_example_runs(example: str, tmp_path: Path) -> None:
    program = ROOT / f"examples/{example}.py"

    subprocess.run([sys.executable, "-W", "error", program], cwd=tmp_path, check=True)

    assert left_in(tmp_path) == set()


@pytest.mark.parametrize("page", PAGES + CHANGELOGS, ids=lambda page: page.stem)
def test_links_of_a_page_lead_somewhere(page: Path) -> None:
    links = re.findall(r"\]\((?!https?:)([^)#]+)", page.read_text())

    missing = [link for link in links if not (page.parent / link).exists()]

    assert missing == []


def test_the_generated_reference_is_current() -> None:
    generated = runpy.run_path(str(ROOT / "docs/generate.py"))["generated"]
    pages = sorted(ROOT.glob("docs/reference/*.md"))

    outdated = [page.name for page in pages if page.read_text() != generated(page)]

    assert outdated == [], "run `make reference`"


def prose_of(page: Path) -> str:
    """Leave out code, generated text and link targets, where names keep their spelling."""
    code_or_target = r"^<!-- generated: .*?^<!-- end -->|^```.*?^```|`[^`]*`|\]\([^)]*\)"
    return " ".join(re.sub(code_or_target, " ", page.read_text(), flags=re.S | re.M).split())


def test_the_manual_uses_the_standard_terms() -> None:
    pages = {*PAGES, ROOT / "CHANGELOG.md"}
    texts = {page.relative_to(ROOT): prose_of(page) for page in sorted(pages)}

    found = [
        f"{page}: {match[0]!r}; write {term}"
        for page, text in texts.items()
        for word, term in BANNED_WORDS.items()
        for match in re.finditer(rf"\b(?:{word})\b", text, re.I)
    ]

    assert found == []


def test_only_the_upgrade_page_names_earlier_releases() -> None:
    """The benchmarks and the tables of figures name the versions that they have measured."""
    _, *released = re.findall(r"(?m)^## (0\S+)", (ROOT / "CHANGELOG.md").read_text())
    earlier = "|".join(map(re.escape, released))
    pages = [page for page in ROOT.glob("docs/**/*.md") if page.stem != "benchmarks"]

    found = {
        page for page in pages if re.search(rf"(?<!\*Release )\b({earlier})\b", prose_of(page))
    }

    assert found == {UPGRADE_PAGE}


def exports_of(module_name: str) -> dict[str, object]:
    """Return the names in `__all__`, or else the public classes that the module defines."""
    module = importlib.import_module(module_name)
    defined = [
        name
        for name, value in inspect.getmembers(module, inspect.isclass)
        if (value.__module__, value.__name__) == (module_name, name) and not name.startswith("_")
    ]
    return {name: getattr(module, name) for name in vars(module).get("__all__", defined)}


def imports_of_examples() -> Iterator[tuple[str, str]]:
    for page in PAGES:
        for node in ast.walk(ast.parse(code_of(page))):
            if isinstance(node, ast.ImportFrom) and node.module.split(".")[0] == "dengine_sm":
                yield from ((node.module, alias.name) for alias in node.names)


def undocumented_in(site: Path) -> list[str]:
    """Return the exports, and the names that examples import, that the API reference omits."""
    exports = {module: exports_of(module) for module in PUBLIC_MODULES}
    for module, name in imports_of_examples():
        exports.setdefault(module, {})[name] = getattr(importlib.import_module(module), name)
    html = "".join(page.read_text() for page in site.glob("api/*.html"))
    headings = re.findall(r'<h\d id="(dengine_sm[\w.]*)\.(\w+)"', html)
    documented = {
        (name, id(getattr(sys.modules[parent], name)))
        for parent, name in headings
        if parent in sys.modules
    }
    return [
        f"{module}.{name}"
        for module, values in exports.items()
        for name, value in values.items()
        if (name, id(value)) not in documented
    ]


def resources_of_other_hosts(site: Path) -> list[str]:
    tag = r'<(?:script|link|img|iframe)\b[^>]*\b(?:src|href)="((?:https?:)?//[^"]*)'
    style = r"""(?:url\(|@import )["']?((?:https?:)?//[^)"']*)"""
    files = [*site.rglob("*.html"), *site.rglob("*.css")]
    return [
        url for file in files for one in (tag, style) for url in re.findall(one, file.read_text())
    ]


def build_site(directory: Path) -> Path:
    """Run the commands of `make docs` in another directory, and return the site."""
    [recipe] = re.findall(r"^docs: .*\n((?:\t.*\n)+)", (ROOT / "Makefile").read_text(), re.M)
    shutil.copy(ROOT / "mkdocs.yml", directory)
    for name in ("docs", "dengine_sm"):
        (directory / name).symlink_to(ROOT / name)

    for command in recipe.replace("$(BIN)/", "").splitlines():
        Shell(directory, Path(sys.executable).parent).run(command)
    return directory / "build/site"


def search_offline(page: Path, words: str, directory: Path) -> list[str]:
    """Type into the search of a page that is opened as a file, and return the links it shows."""
    dialog = "[...document.body.children].find(element => element.shadowRoot).shadowRoot"
    links = f"[...{dialog}.querySelectorAll('a')].map(link => link.href)"

    with open_tab(directory) as tab:
        unlimited = {"latency": 0, "downloadThroughput": -1, "uploadThroughput": -1}
        tab.send("Network.enable")
        tab.send("Network.emulateNetworkConditions", offline=True, **unlimited)
        tab.open(page.as_uri())

        until(lambda: tab.evaluate(f"{dialog}.querySelector('input') != null"))
        tab.evaluate("document.querySelector('.md-search__button').click()")
        until(lambda: tab.evaluate(f"{dialog}.activeElement.tagName") == "INPUT")

        tab.send("Input.insertText", text=words)
        return until(lambda: tab.evaluate(links))


@pytest.mark.slow
def test_the_site_is_complete_and_works_offline(tmp_path: Path) -> None:
    """One test, because parallel workers would each repeat a fixture's build."""
    pytest.importorskip("zensical")

    site = build_site(tmp_path)

    assert undocumented_in(site) == []
    assert resources_of_other_hosts(site) == []

    index = (site / "search.json").read_text()
    terms = ["replay", "rollback", "atomic", "retry", "quorum", "failover", "apply_chunk"]
    assert [term for term in terms if term not in index] == []

    found = search_offline(site / "operate/peers.html", "fencing", tmp_path)
    assert f"{site.as_uri()}/server/key-value.html?h=fencing#fencing" in found
