"""The modules of a release still import, with the names that programs and plugins use.

`record_names.py` writes these files into `modules/RELEASE/`:

- `paths.txt`: the modules of the core and the plugins. Since 0.5.0 it lists a private module only
  if that defines a public class, which a pickle may name, or if a plugin imports it.
- `exports.txt`: the public names of the modules that the manual or an example uses.
- `plugin-imports.txt`: what the plugins of that release import from the core. They stay installed
  when the core is upgraded.
- `classes.txt`, since 0.5.0: see `test_pickles.py`.
"""

import sys
from pathlib import Path

import pytest
from releases.installed import checkable

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")

RELEASES = sorted(Path(__file__).with_name("modules").glob("[0-9a-f]*"))


def problem_of(line):
    """Do what `import a.b; a.b` or `from a.b import name` does."""
    path, _, name = line.partition(":")
    try:
        if name:
            getattr(__import__(path, fromlist=[name]), name)
        else:
            __import__(path)
            parent, _, child = path.rpartition(".")
            if parent:
                getattr(sys.modules[parent], child)
    except (ImportError, AttributeError) as exc:
        return f"{line}: {exc}"
    return None


@pytest.mark.parametrize("kind", ["paths", "exports", "plugin-imports"])
@pytest.mark.parametrize("release", RELEASES, ids=lambda folder: folder.name)
def test_what_a_release_could_import_is_kept(release, kind):
    lines = (release / f"{kind}.txt").read_text().split()

    assert [*filter(None, map(problem_of, checkable(lines)))] == []


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("dengine_sm.never", "No module named"),
        ("dengine_sm.never:Node", "No module named"),
        ("dengine_sm.errors:NeverError", "no attribute 'NeverError'"),
    ],
)
def test_a_break_is_noticed(line, expected):
    assert expected in problem_of(line)
