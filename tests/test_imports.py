"""What `import dengine_sm` loads, and what the tests import."""

import ast
import importlib
import pkgutil
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.import_contracts import private_uses

pytestmark = [pytest.mark.kernel, pytest.mark.newest_python]


def python(code):
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def test_importing_the_package_loads_nothing_heavy():
    heavy = {"google.protobuf", "rich", "click", "pytest", "hypothesis", "jinja2", "cattrs"}
    heavy |= {"asyncio", "attrs", "inspect"}  # each probe of a container imports the package
    if sys.version_info < (3, 14):  # from then on, any `NamedTuple` imports it
        heavy.add("ast")

    assert python(f"import sys, dengine_sm; print(sorted({heavy!r} & set(sys.modules)))") == "[]"


def test_the_import_hook_leaves_sysconfig_whole_if_pytest_was_imported_first():
    paths = "import sysconfig; print(sysconfig.get_paths())"

    assert python(f"import pytest, dengine_sm.kv, wave; {paths}") == python(paths)


def test_the_import_hook_never_initializes_sysconfig_itself():
    # It would wait for the lock of `sysconfig` while it holds the lock of all imports.
    ask_no_more = "import sysconfig; sysconfig.get_path = None"

    assert python(f"import pytest, dengine_sm; {ask_no_more}; import dengine_sm.kv, wave") == ""


@pytest.mark.parametrize(
    "package", ["", ".kv", "._rpc", ".client", ".cli", ".node", ".plugins", ".server"]
)
def test_a_package_gives_at_first_use_what_it_shows_to_type_checkers(package):
    module = importlib.import_module(f"dengine_sm{package}")
    tree = ast.parse(Path(module.__file__).read_text())
    imports = [one for one in ast.walk(tree) if isinstance(one, ast.ImportFrom)]
    homes = {name.name: one.module for one in imports for name in one.names}

    for name in module.__all__:
        assert getattr(module, name) is getattr(importlib.import_module(homes[name]), name), name
    assert {*module.__all__} <= {*dir(module)}


@pytest.mark.parametrize("package", ["", ".application", ".client", ".log", ".storage"])
def test_a_package_gives_its_public_modules_as_attributes(package, monkeypatch):
    module = importlib.import_module(f"dengine_sm{package}")
    names = [one.name for one in pkgutil.iter_modules(module.__path__) if one.name[0] != "_"]
    expected = [importlib.import_module(f"{module.__name__}.{name}") for name in names]
    for name in {*names} - {"failures"}:  # `application` imports that one itself
        monkeypatch.delattr(module, name)

    assert expected == [getattr(module, name) for name in names]


@pytest.mark.slow
def test_lazy_loader_can_import_everything_at_once_without_the_kit(monkeypatch):
    monkeypatch.setenv("EAGER_IMPORT", "1")
    loaded = "'dengine_sm.server._server' in sys.modules, 'hypothesis' in sys.modules"

    assert python(f"import sys, dengine_sm; print({loaded})") == "True False"


@pytest.mark.slow
def test_each_public_module_can_be_the_first_import():
    """A fork stands in for a new process, which would import the standard library each time."""
    code = """
import importlib, os, pkgutil, asyncio, attrs, click, dengine_sm
for one in pkgutil.iter_modules(dengine_sm.__path__, "dengine_sm."):
    if "._" not in one.name and "conformance" not in one.name:
        if not (pid := os.fork()):
            importlib.import_module(one.name)
            os._exit(0)
        assert not os.waitpid(pid, 0)[1], one.name
"""
    python(code)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "unwanted"),
    [
        ("--help", "application node plugins config client"),
        ("get key --target 127.0.0.1:0", "application node plugins._loader config storage server"),
        ("get key --target 127.0.0.1:0", "kv._commands kv._results _base.text.points_in_time"),
    ],
)
def test_a_small_command_loads_only_what_it_needs(words, unwanted):
    names = {f"dengine_sm.{name}" for name in unwanted.split()}
    code = f"""
import sys
from dengine_sm.cli import main
main({words.split()}, standalone_mode=False)
print("loaded:", sorted({names} & set(sys.modules)))
"""
    assert python(code).endswith("loaded: []")


START = """
import sys
from dengine_sm import connect
{machine}
unused = ("dengine_sm.server._etcd", "dengine_sm.server._standard", {more})
unused += ("prometheus_client", "cattrs", "dengine_sm._tools.history.etcd_import")
unused += ("dengine_sm.application._format1", "dengine_sm.node._first_release.")
for name in "layout", "reader", "rounds", "schedule", "takeover", "writer":
    unused += ("dengine_sm.node._backup." + name,)
with (counter := connect(Counter, {directory!r})).serve():
    counter.execute({command})
    print([name for name in sys.modules if name.startswith(unused)])
"""
MACHINE = """
from dengine_sm import Machine, command
class Counter(Machine):
    total: int = 0
    @command
    def add(self, amount: int) -> None:
        self.total += amount
"""
CUSTOM = """
from dengine_sm import SimpleStateMachine
class Counter(SimpleStateMachine):
    total = 0
    def apply(self, command): self.total += int(command)
    def query(self, query): return b"%d" % self.total
    def save(self, path): path.write_text(str(self.total))
    def load(self, path): self.total = int(path.read_text())
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("machine", "command", "more"),
    [(MACHINE, "Counter.add, 5", ""), (CUSTOM, "b'5'", "'dengine_sm.kv._machine'")],
    ids=["Machine", "custom"],
)
def test_a_start_loads_only_what_it_uses(tmp_path, machine, command, more):
    code = START.format(machine=machine, directory=str(tmp_path), command=command, more=more)

    assert python(code) == "[]"


def test_the_lint_finds_private_members_of_other_packages(tmp_path):
    (package := tmp_path / "p").mkdir()
    (package / "a.py").write_text("class A:\n    def _hidden(self): self._hidden()")
    (package / "b.py").write_text(
        "from p.a import A, _x\nfrom p.a._y.inner import z\nA()._hidden()"
    )

    assert sorted(private_uses(package)) == ["p/b.py:1: _x", "p/b.py:2: _y", "p/b.py:3: _hidden"]


def test_no_module_imports_a_test_module():
    """What tests share belongs in a module of their folder, or in `tests/support/`."""
    modules = [*Path(__file__).parent.rglob("*.py")]
    names = {path.stem for path in modules if path.stem.startswith("test_")}
    statement = re.compile(r"^ *(?:from [\w.]+ )?import (?:\([^)]*|.*)", re.MULTILINE)
    imported = {
        (str(path), word)
        for path in modules
        for found in statement.findall(path.read_text())
        for word in re.findall(r"\w+", found)
        if word in names
    }

    assert imported == set()


def test_the_command_line_postpones_only_its_first_garbage_collection():
    code = """
import gc
from dengine_sm.cli import _script

usual = gc.get_threshold()
_script._postpone_first_collection()
collections = gc.get_stats()[0]["collections"]
kept = [[] for _ in range(50_000)]
print(gc.get_stats()[0]["collections"] - collections)
kept += [[] for _ in range(200_000)]
print(gc.get_threshold() == usual, gc.callbacks)
"""
    assert python(code) == "0\nTrue []"
