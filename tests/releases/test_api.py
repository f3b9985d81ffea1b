"""Every public name of a release still exists, and accepts the calls that it accepted.

`api/RELEASE.txt` has a line for each name and member, as `api_lines.py` writes it. A line that
begins with `-` is a listed exception; see the upgrade guide. Objects are inspected at run time,
because a static comparison cannot see the names that are imported on demand.
"""

import re
from pathlib import Path

import pytest
from releases.api_lines import resolve, signature_of

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")

HERE = Path(__file__).parent
RELEASES = sorted((HERE / "api").glob("*.txt"))


def check_calls(thing, words):
    """Bind the shortest and the longest call, by position and by name."""
    try:
        signature = signature_of(thing)
    except ValueError:  # the constructor of a built-in exception
        return
    words = [word for word in words if word[0] != "*"]
    for given in (words, [word for word in words if word[-1] != "="]):
        for is_positional in (lambda word: word[0] != ":", lambda word: word[0] == "/"):
            args = [word.rstrip("=") for word in given if is_positional(word)]
            kwargs = {word.strip(":="): None for word in given if not is_positional(word)}
            bound = signature.bind(*args, **kwargs).arguments
            if moved := [name for name in args if name[0] != "/" and bound.get(name) != name]:
                raise TypeError(f"{moved[0]} has moved")


def problem_of(line):
    head, *bases = line.split(" < ")
    path, is_called, parameters = head.partition("(")
    try:
        thing = resolve(path)
        if is_called:
            check_calls(thing, re.findall(r"[^,)]+", parameters))
    except (ImportError, AttributeError, TypeError) as exc:
        return f"{path}: {exc}"
    if bases and (lost := {*bases} - {base.__name__ for base in thing.__mro__}):
        return f"{path}: is no {min(lost)}"
    return None


@pytest.mark.slow
@pytest.mark.parametrize("file", RELEASES, ids=lambda file: file.stem)
def test_the_names_of_a_release_are_kept(file):
    from releases.installed import checkable  # not on the path when a release is recorded

    kept = [line for line in file.read_text().splitlines() if line[0] != "-"]

    assert [*filter(None, map(problem_of, checkable(kept)))] == []


def test_the_upgrade_guide_lists_what_is_not_kept():
    page = HERE.parents[1] / "docs/reference/older-releases.md"
    guide = {*re.findall(r"\w+", page.read_text())}
    text = "".join(file.read_text() for file in RELEASES)

    assert {*re.findall(r"^-[\w.]+:(\w+)", text, re.MULTILINE)} - guide == set()


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("dengine_sm:LogId.epoch", "no attribute 'epoch'"),
        ("dengine_sm:LogId(index,term)", "index has moved"),
        ("dengine_sm:LogId(term,index=)", "missing a required argument"),
        ("dengine_sm:LogId(term,index,:epoch=)", "unexpected keyword"),
        ("dengine_sm:ConfigError < OSError", "is no OSError"),
    ],
)
def test_a_break_is_noticed(line, expected):
    assert expected in problem_of(line)
