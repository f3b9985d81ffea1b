"""Mutation testing of the engine plugins: `make mutants`, or `mutants.py [PLUGIN...]`.

Each mutant changes one place in a copy of a plugin, and must fail the plugin's tests or be
explained in `survivors.toml`. The copy is first on `sys.path`, also in the kit's subprocesses.

A mutant has another operator, condition or boolean argument, or one call less. It runs the plugin's
tests and eight checks of the kit, up to the first failure. The run also fails if a listed survivor
is killed. `make mutants ENGINES=lmdb` selects one of LMDB, SQLite and RocksDB. The `rocksdict`
binding, which Python 3.13 and newer use, is not mutated.
"""

from __future__ import annotations

import ast
import os
import shutil
import signal
import sys
import tempfile
import tomllib
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import pytest

ROOT = Path(__file__).parents[2]
SURVIVORS = Path(__file__).with_name("survivors.toml")
SOURCES = {
    "lmdb": ["__init__.py", "_long_keys.py"],
    "sqlite": ["__init__.py", "_stamp.py"],
    "rocksdb": ["__init__.py", "_deletes.py", "on_python_rocksdb.py"],
}
if sys.version_info >= (3, 13):
    SOURCES["rocksdb"].pop()  # that binding has no wheels there
CHECKS = ("read_3", "read_2", "start_2", "apply_4", "read_4", "crash_2", "crash_4", "snap_4")
"""The checks of the kit that follow the plugin's own tests, the deadliest first."""
TIMEOUT_S = 90
SWAPS = {ast.Lt: ast.LtE, ast.LtE: ast.Lt, ast.Gt: ast.GtE, ast.GtE: ast.Gt}
SWAPS |= {ast.Eq: ast.NotEq, ast.NotEq: ast.Eq, ast.And: ast.Or, ast.Or: ast.And}
SWAPS |= {ast.Add: ast.Sub, ast.Sub: ast.Add}


class Mutant(NamedTuple):
    name: str
    file: str
    source: str


def package_of(plugin: str) -> Path:
    return ROOT / "plugins" / f"dengine-sm-{plugin}" / "src" / f"dengine_sm_{plugin}"


def changes(node: ast.AST) -> Iterator[tuple[str, object, str]]:
    """Yield a field of a node, another value for it, and a description."""
    text = " ".join(ast.unparse(node).split())[:70]
    match node:
        case ast.Compare(ops=[op]) if type(op) in SWAPS:
            yield "ops", [SWAPS[type(op)]()], f"{SWAPS[type(op)].__name__} in {text}"
        case ast.BoolOp(op=op) | ast.BinOp(op=op) if type(op) in SWAPS:
            yield "op", SWAPS[type(op)](), f"{SWAPS[type(op)].__name__} in {text}"
        case ast.If(test=test) | ast.While(test=test):
            yield "test", ast.Constant(False), f"never {ast.unparse(test)[:70]}"
        case ast.Expr(value=ast.Call() | ast.Await(value=ast.Call())):
            yield "value", ast.Constant(None), f"without {text}"
        case ast.keyword(value=ast.Constant(value=bool(value))):
            yield "value", ast.Constant(not value), f"not {text}"


def functions(tree: ast.AST) -> list[ast.FunctionDef | ast.AsyncFunctionDef]:
    kinds = ast.FunctionDef, ast.AsyncFunctionDef
    return [node for node in ast.walk(tree) if isinstance(node, kinds)]


def mutants(plugin: str) -> Iterator[Mutant]:
    """Yield the mutants of every function; names do not depend on line numbers."""
    seen: Counter[str] = Counter()
    for file in SOURCES[plugin]:
        tree = ast.parse((package_of(plugin) / file).read_text())
        for function in functions(tree):
            for node in ast.walk(function):
                for field, value, text in changes(node):
                    name = f"{Path(file).stem}.{function.name}: {text}"
                    seen[name] += 1
                    name += f" #{seen[name]}" * (seen[name] > 1)
                    original = getattr(node, field)
                    setattr(node, field, value)
                    yield Mutant(name, file, ast.unparse(tree))
                    setattr(node, field, original)


class Order:
    @staticmethod
    def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
        def rank(item: pytest.Item) -> int:
            ranks = (at for at, name in enumerate(CHECKS) if name in item.name)
            return next(ranks, len(CHECKS)) if "test_conformance" in item.nodeid else -1

        items[:] = sorted((item for item in items if rank(item) < len(CHECKS)), key=rank)


def passes(plugin: str, mutant: Mutant | None) -> bool:
    """Run a plugin's tests in a forked process, up to the first failure."""
    package = package_of(plugin)
    scratch = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
    with tempfile.TemporaryDirectory(dir=scratch, ignore_cleanup_errors=True) as temporary:
        copy = shutil.copytree(
            package, Path(temporary, package.name), ignore=shutil.ignore_patterns("__pycache__")
        )
        if mutant:
            (copy / mutant.file).write_text(mutant.source)
        if (pid := os.fork()) == 0:
            os.setsid()
            signal.alarm(TIMEOUT_S)
            sys.path.insert(0, temporary)
            os.environ["TMPDIR"] = tempfile.tempdir = temporary
            for fd in (1, 2):
                os.dup2(os.open(os.devnull, os.O_WRONLY), fd)
            arguments = ["-x", "--tb=no", "-p", "no:cacheprovider", "--timeout=0"]
            arguments += ["-p", "no:hypothesispytest"]  # it objects to the sample drawn earlier
            arguments += ["--assert=plain", str(package.parents[1] / "tests")]
            try:
                os._exit(pytest.main(arguments, [Order]))
            finally:
                os._exit(1)
        _, status = os.waitpid(pid, 0)
        with suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)  # what the tests of a crashed mutant have started
    return status == 0


def main(plugins: list[str]) -> int:
    """Return 1 if a survivor has no explanation, or an explained mutant was killed."""
    from dengine_sm.conformance._subject.key_value_workload import key_value_workload
    from dengine_sm.conformance._subject.trial import _sample

    _sample(key_value_workload(), 0)  # once, instead of in each process
    explained, surprises = tomllib.loads(SURVIVORS.read_text()), 0
    for plugin in plugins:
        if not passes(plugin, None):
            sys.exit(f"{plugin}: the tests fail without a mutation; run them with pytest")
        outcomes: Counter[str] = Counter()
        for mutant in mutants(plugin):
            survives = passes(plugin, mutant)
            outcomes[outcome := "survived" if survives else "killed"] += 1
            is_surprise = survives != (mutant.name in explained[plugin])
            surprises += is_surprise
            print(f"{'UNEXPECTED ' * is_surprise}{outcome} {plugin} {mutant.name}", flush=True)
        print(f"{plugin}: {outcomes['killed']} killed, {outcomes['survived']} survived")
    return int(surprises > 0)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:] or list(SOURCES)))
