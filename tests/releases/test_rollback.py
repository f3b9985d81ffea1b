"""The last release continues what this tree has written, after a rollback or beside a new node."""

import importlib
import json
import secrets

import pytest
from releases.processes import LAST_RELEASE, Release
from releases.readers import DATA
from support.postgres import postgres_dsn  # noqa: F401 - a fixture

from dengine_sm import connect

pytestmark = pytest.mark.slow

PROGRAM = """
import json, sys
from dengine_sm import connect
from library import Library
from words import Words

where, directory, *keys = sys.argv[1:]
with connect(Library, where).serve() as library, connect(Words, directory).serve() as words:
    for number in range(16):  # enough to record an excerpt in the log
        library.execute(Library.scan, number)
    seen = {"keys": [library.once(key).execute(Library.lend, 0) for key in keys]}
    seen["loans"] = library.query(Library.everything)["loans"]
    print(json.dumps(seen | {"count": int(words.execute(b"tea"))}))
"""


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    return Release.from_history(tmp_path_factory.mktemp("release"), LAST_RELEASE)


def output_of(release, *arguments):
    ended = release.run("-c", PROGRAM, *arguments)
    assert ended.returncode == 0, ended.stderr
    return json.loads(ended.stdout)


def test_it_continues_the_directories_of_both_kinds_of_machine(old, tmp_path):
    directories = tmp_path / "library", tmp_path / "words"
    first = output_of(Release(), *directories, "new")

    second = output_of(old, *directories, "new", "old")

    assert (first["keys"], first["count"]) == ([60], 1)
    assert (second["keys"], second["count"]) == ([60, 120], 2)


def test_it_shares_a_log_with_a_new_node(old, postgres_dsn, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.syspath_prepend(DATA)  # both nodes know the module and its task by one name
    cls = importlib.import_module("library").Library
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "new"))
    url = f"{postgres_dsn}?schema=library_{secrets.token_hex(4)}"
    with connect(cls, url).serve() as library:
        library.once("new").execute(cls.lend, 0)
        monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "old"))

        seen = output_of(old, url, tmp_path / "words", "new", "old")

        assert seen["keys"] == [60, 120]
        assert seen["loans"] == library.query(cls.everything)["loans"]
        assert library.execute(cls.lend, 1) == 180
