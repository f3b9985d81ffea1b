"""The install lines of docs and messages work outside the checkout, with no package index.

Each environment gets links to the declared dependencies only, so an undeclared one fails here.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import sys
import sysconfig
import tomllib
import venv
from importlib.metadata import distribution
from importlib.util import find_spec
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from support.shell import Shell
from support.variants import usually

import dengine_sm
from dengine_sm._base.installation import bundled_plugins

pytestmark = pytest.mark.kernel

ROOT = Path(__file__).parents[1]
CORE, *PLUGINS = (
    tomllib.loads((folder / "pyproject.toml").read_text())["project"]
    for folder in (ROOT, *sorted(ROOT.glob("plugins/*")))
)
EXTRAS = CORE["optional-dependencies"]
WAYS = dict(
    re.findall(r"## From (.*?)\n.*?```sh\n(.*?)```", (ROOT / "docs/index.md").read_text(), re.S)
)
SHORT_KIT = "PYTEST_ADDOPTS='-k start_1'"
"""The tests of each plugin run the whole kit."""


class Environment(Shell):
    """A new virtual environment beside a repository with the sources."""

    def __init__(self, directory):
        home = directory / "venv"
        venv.create(home, symlinks=True)
        self.packages = Path(sysconfig.get_path("purelib", "venv", {"base": home}))
        (home / "bin/pip").write_text('#!/bin/sh\nexec python -m pip "$@"\n')
        (home / "bin/pip").chmod(0o755)
        super().__init__(
            directory,
            home / "bin",
            URL=(directory / "a clone").as_uri().replace("://", "://localhost"),
            PYTHONPATH="",
            GIT_CONFIG_GLOBAL=os.devnull,
            PIP_CONFIG_FILE=os.devnull,
            PIP_FIND_LINKS="",
            PIP_NO_INDEX="1",
            PIP_CACHE_DIR=str(directory / "cache"),
            PIP_NO_BUILD_ISOLATION="0",  # pip reads these two inverted: both are switched off
            PIP_NO_COMPILE="0",
        )
        self.link(["pip", "setuptools", *CORE["dependencies"]])
        shutil.copy(ROOT / "tests/quick_exit.pth", self.packages)
        copy_sources(directory / "a clone")

    def in_clone(self, lines):
        return self.run(f"cd 'a clone'; {lines}")

    def link(self, requirements):
        for requirement in map(Requirement, requirements):
            if requirement.marker and not requirement.marker.evaluate({"extra": ""}):
                continue
            found = distribution(requirement.name)
            for name in {file.parts[0] for file in found.files} - {"..", "__pycache__"}:
                if not (self.packages / name).exists():
                    (self.packages / name).symlink_to(found.locate_file(name))
            self.link(found.requires or ())

    def hint(self, line):
        return re.search("pip install .*", self.run(line, code=3))[0]


def copy_sources(target):
    built = shutil.ignore_patterns("__pycache__", "*.egg-info", "build", "tests")
    for folder in ("dengine_sm", "plugins"):
        shutil.copytree(ROOT / folder, target / folder, ignore=built)
    for name in ("pyproject.toml", "setup.cfg", "README.md", *CORE["license-files"]):
        shutil.copy(ROOT / name, target)


@pytest.fixture
def user(tmp_path):
    return Environment(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("way", usually(["a clone", "wheels", "a git URL"], "wheels"))
def test_a_documented_way_installs_a_working_backend(way, user, tmp_path):
    """The tests below install from a clone too, and follow its hints."""
    user.in_clone("git init; git add .; git -c user.name=test -c user.email= commit -m all")
    user.link(EXTRAS["conformance"])
    user.in_clone(WAYS[way])
    user.run("pip uninstall --yes dengine-sm-sqlite")
    (tmp_path / "node.toml").write_text('[state_machine]\nbackend = "sqlite"\n')

    user.run(user.hint("dengine-sm run --config node.toml --listen 127.0.0.1:0"))
    shutil.rmtree(tmp_path / "a clone")

    with user.node("--config node.toml --data-dir data"):
        user.run("dengine-sm put greeting hello")
        assert user.run("dengine-sm get greeting") == "hello"
    assert list(tmp_path.glob("data/*/state.sqlite"))
    if way == "wheels":  # pip builds the same wheels in the other ways
        kit = "dengine-sm conformance sqlite --profile quick --report kit.html -- -k start_"
        assert "3 passed" in user.run(kit)


@pytest.mark.slow
def test_a_plain_install_serves_and_tells_how_to_get_more(user, tmp_path):
    user.in_clone("pip install .")

    with user.node():
        user.run("dengine-sm put greeting hello")
        assert user.run("dengine-sm get greeting") == "hello"
    assert user.hint("dengine-sm cluster up").endswith("plugins/dengine-sm-etcd'")
    hint = user.hint("dengine-sm conformance file")
    assert hint == f"pip install '{tmp_path}/a clone[conformance]'"
    user.link(EXTRAS["conformance"])
    install = user.run("dengine-sm new shop").splitlines()[0]
    assert install.startswith(hint)
    user.run(f"{install}; dengine-sm check shop")

    shutil.rmtree(tmp_path / "a clone")
    hint = user.hint("dengine-sm check lmdb")
    assert hint == "pip install /path/to/clone /path/to/clone/plugins/dengine-sm-lmdb"


@pytest.mark.slow
@pytest.mark.skipif(not find_spec("psycopg_binary"), reason="needs psycopg-binary")
def test_the_extras_need_no_index_and_the_wheel_has_every_file(user, tmp_path):
    def files(folder):
        return {path.relative_to(folder) for path in folder.glob("dengine_sm/**/*.*")}

    user.link(EXTRAS["conformance"] + EXTRAS["uvloop"] + ["obstore", "psycopg", "psycopg-binary"])

    output = user.in_clone(
        "pip install '.[conformance,uvloop,all]' "
        "./plugins/dengine-sm-postgres ./plugins/dengine-sm-s3"
    )

    assert "does not provide" not in output
    assert files(tmp_path / "a clone") - files(user.packages) == set()
    for script in "schema.sql", "functions.sql":
        assert (user.packages / "dengine_sm_postgres" / script).is_file()
    log = "DENGINE_SM__LOG__ENGINE=postgres DENGINE_SM__LOG__OPTIONS__DSN=host=127.0.0.1"
    user.run(f"{log} dengine-sm config check")
    assert "s3://" in user.run("dengine-sm backends --json")


@pytest.mark.slow
@pytest.mark.skipif(not find_spec("dengine_sm_rocksdb"), reason="the README runs on RocksDB")
def test_every_block_of_the_readme_runs_in_its_order(user, tmp_path):
    readme = (ROOT / "README.md").read_text()
    blocks = re.findall(r"```\w+\n(.*?)```", readme, re.S)
    commands, wallet, project, refusal, finding, shop, _tested_with_the_peers_guide = blocks
    install, configure, kit, run, put = commands.splitlines()
    (tmp_path / "shop.py").write_text(shop)
    (tmp_path / "my-wallet").mkdir()
    (tmp_path / "my-wallet/wallet.py").write_text(wallet)
    (tmp_path / "my-wallet/pyproject.toml").write_text(project)
    [plugin] = (one for one in PLUGINS if one["name"] == "dengine-sm-rocksdb")
    bindings = [one for one in plugin["dependencies"] if not one.startswith("dengine-sm")]
    user.link(EXTRAS["conformance"] + bindings)

    user.in_clone(install)
    user.run(configure)

    assert "1 passed" in user.run(f"{SHORT_KIT} {kit}")
    with user.node(run.removeprefix("dengine-sm run")):
        user.run(put)
        user.run(re.search("`(pip install -e .*?)`", readme)[1])
        check_the_refusal(user, refusal, mistake=re.search("`(def query.*?)`", readme)[1])
        check_the_finding(user, finding)
        assert user.run("dengine-sm get greeting") == "hello"
    assert list(tmp_path.glob("dengine-data/*/MANIFEST-*"))

    assert [user.run("python -W error shop.py") for _ in range(2)] == ["2", "4"]


def check_the_refusal(user, console, mistake):
    """The loader refuses the plugin as the README shows, and only while it has the mistake."""
    command, shown = console.removeprefix("$ ").split("\n", 1)
    module = user.directory / "my-wallet/wallet.py"
    correct = module.read_text()

    module.write_text(re.sub("def query.*", mistake, correct))
    assert user.run(command, code=3) == shown.strip()

    module.write_text(correct)
    with user.start(f"exec {command} --json --listen 127.0.0.1:0") as node:
        assert "listen" in json.loads(node.stdout.readline())


def check_the_finding(user, console):
    """The kit prints the lines that the README shows, and blames one clause for one cause."""
    command, *shown = console.removeprefix("$ ").splitlines()

    output = user.run(f"{command} --json result.json", code=1)

    assert [line for line in shown if line.removesuffix(" ...") not in output] == []
    assert output.count("\n") < 45
    result = json.loads((user.directory / "result.json").read_text())
    clauses = {one["clause"]: one for one in result["clauses"]}
    assert [name for name, one in clauses.items() for _ in one["findings"]] == ["APPLY-5"]
    assert "test_start" not in clauses["APPLY-5"]["reproduce"]
    assert clauses["SNAP-2"]["not_tested"][0]["what"] == "APPLY-5 is broken"
    assert "--command=5 --query=total" in clauses["APPLY-5"]["reproduce"]


@pytest.mark.slow
def test_the_demonstration_finds_nothing_wrong(tmp_path):
    backend = "rocksdb" if find_spec("dengine_sm_rocksdb") else "sqlite"
    shell = Shell(tmp_path, Path(sys.executable).parent, DEMO=str(ROOT / "examples/run_demo.py"))

    output = shell.run(f'{SHORT_KIT} python -W error "$DEMO"')

    assert "1 passed" in output
    assert f"ready on {backend}" in output
    assert "6 of 6 checks passed" in output
    assert [*tmp_path.iterdir()] == []


@pytest.mark.skipif(
    sys.version_info >= (3, 15)
    or "t" in sys.abiflags
    or sysconfig.get_platform() != "linux-x86_64",
    reason="RocksDB's binding may have no wheel",
)
def test_no_plugin_is_left_out_where_all_of_them_install():
    """`make` continues without RocksDB, so a failed download would only skip its tests."""
    assert find_spec("dengine_sm_rocksdb"), "see rocksdb.log in the environment"


@pytest.mark.skipif("t" in sys.abiflags, reason="grpcio needs the GIL")
def test_the_tests_with_grpcio_are_not_skipped():
    assert find_spec("grpc")


def test_no_install_line_takes_our_names_from_an_index():
    patterns = ["*.md", "docs/**/*.md", "plugins/*/*.md", "deploy/*", "examples/*.py"]
    patterns += ["dengine_sm/**/*.py", "dengine_sm/**/*.tmpl", "plugins/*/src/**/*.py"]
    for path in (path for pattern in patterns for path in ROOT.glob(pattern)):
        text = path.read_text().replace("\\\n", "")
        assert "pypi.org/project/dengine" not in text, path
        for line in re.findall(r"pip install( [^`\n]*)", text):
            assert not re.search(r"[ '\"]dengine[-_]sm[^ ]*+(?! @ )", line), (path, line)
            if "./plugins/" in line:
                folders = {word.partition("[")[0] for word in shlex.split(line, comments=True)}
                assert "." in folders, (path, line)
                assert all((ROOT / one).is_dir() for one in folders if one.startswith("."))


def test_the_image_has_every_plugin():
    installed = re.findall(r"\./plugins/([\w-]+)", (ROOT / "deploy/Containerfile").read_text())

    assert [one["name"] for one in PLUGINS] == installed


def test_the_package_knows_its_version():
    assert CORE["version"] == dengine_sm.__version__


def test_plugins_have_and_require_the_exact_version_of_the_core():
    names = sorted(bundled_plugins())
    assert [one["name"] for one in PLUGINS] == [f"dengine-sm-{one}" for one in names]
    for plugin in PLUGINS:
        assert plugin["version"] == CORE["version"]
        assert f"dengine-sm=={CORE['version']}" in plugin["dependencies"]
