"""What `import dengine_sm` loads, and the old paths of modules."""

import importlib
import subprocess
import sys

import pytest
from support.import_contracts import private_uses

from dengine_sm import Entry
from dengine_sm._compat.modules import MOVED


def python(code):
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def test_importing_the_package_loads_nothing_heavy():
    heavy = {"google.protobuf", "rich", "click", "pytest", "hypothesis", "jinja2", "cattrs"}

    assert python(f"import sys, dengine_sm; print(sorted({heavy!r} & set(sys.modules)))") == "[]"


def test_an_old_path_gives_the_moved_module_itself():
    for old, new in MOVED.items():
        module = importlib.import_module(old)

        assert module is importlib.import_module(new)
        assert module.__spec__.name == new


def test_a_moved_module_is_still_an_attribute_of_its_package():
    assert (
        python("import dengine_sm; print(dengine_sm.session.Session is dengine_sm.Session)")
        == "True"
    )


@pytest.mark.parametrize("arguments", [(1, 1), (1, 1, 5), (1, 1, 5, 6)])
def test_an_entry_without_its_data_is_refused(arguments):
    with pytest.raises(TypeError, match="expected Entry"):
        Entry(*arguments)


def test_the_lint_finds_private_members_of_other_packages(tmp_path):
    (package := tmp_path / "p").mkdir()
    (package / "a.py").write_text("class A:\n    def _hidden(self): self._hidden()")
    (package / "b.py").write_text(
        "from p.a import A, _x\nfrom p.a._y.inner import z\nA()._hidden()"
    )

    assert sorted(private_uses(package)) == ["p/b.py:1: _x", "p/b.py:2: _y", "p/b.py:3: _hidden"]
