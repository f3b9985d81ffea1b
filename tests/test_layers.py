"""Modules import only from lower layers, and heavy packages only where they are used."""

from __future__ import annotations

import ast
import subprocess
import sys
from collections.abc import Iterator
from graphlib import TopologicalSorter
from pathlib import Path

PACKAGE = Path(__file__).parents[1] / "dengine_sm"

LAYERS = [
    {"_compat", "_forks", "rpc", "api"},
    {"errors", "platform", "installation", "_processes", "_signatures", "_input"},
    {"_loops"},
    {"contract", "codec", "files", "identity", "structuring", "clock", "durations", "garbage"},
    {"entries", "snapshots", "config"},
    {"log"},
    {"plugins"},
    {"storage"},
    {"kv", "_capabilities", "preflight"},
    {"application"},
    {"session", "users", "builtin"},
    {"node"},
    {"etcd"},
    {"server", "client"},
    {"_connect"},
    {"__init__"},
    {"conformance"},
    {"cli", "backends", "copying", "snapshot"},
]
"""From the lowest up; modules of one layer may import each other. `_compat` adapts all layers."""
LEVELS = {name: level for level, names in enumerate(LAYERS) for name in names}


def imports_of(path: Path) -> set[str]:
    """Return the parts of dengine_sm that a module imports."""
    found = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("dengine_sm"):
            parts = (node.module or "").split(".")
            names = [parts[1]] if len(parts) > 1 else [alias.name for alias in node.names]
            found |= {name if name in LEVELS else "__init__" for name in names}
    return found


def test_modules_import_only_from_lower_layers() -> None:
    upward = []
    for path in PACKAGE.rglob("*.py"):
        part = path.relative_to(PACKAGE).parts[0].removesuffix(".py")
        upward += [
            f"{path.relative_to(PACKAGE)} imports {name}"
            for name in imports_of(path)
            if LEVELS[name] > LEVELS[part] and part != "_compat"
        ]

    assert upward == []


def statements_of(node: ast.AST) -> Iterator[ast.AST]:
    """Yield all that is executed, also in functions; not what only a type checker reads."""
    is_for_types = isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"
    for child in getattr(node, "orelse", ()) if is_for_types else ast.iter_child_nodes(node):
        yield child
        yield from statements_of(child)


def modules_used_by(*packages: str) -> dict[str, set[str]]:
    """Return, for each module of some packages, the modules that it imports at run time."""
    paths = {
        f"dengine_sm.{package}.{path.stem}".removesuffix(".__init__"): path
        for package in packages
        for path in (PACKAGE / package).glob("*.py")
    }
    used: dict[str, set[str]] = {name: set() for name in paths}
    for name, path in paths.items():
        for node in statements_of(ast.parse(path.read_text())):
            if isinstance(node, ast.Import):
                used[name] |= {alias.name for alias in node.names}
            elif isinstance(node, ast.ImportFrom):
                members = [f"{node.module}.{alias.name}" for alias in node.names]
                used[name] |= {one if one in paths else str(node.module) for one in members}
    return used


def test_applications_nodes_and_storage_have_no_import_cycle() -> None:
    TopologicalSorter(modules_used_by("application", "node", "storage")).prepare()


def test_only_the_builder_of_a_node_knows_applications() -> None:
    used = modules_used_by("application", "node")

    knowing = [
        name
        for name in used
        if name.startswith("dengine_sm.node")
        and any(
            one == "dengine_sm" or one.startswith("dengine_sm.application") for one in used[name]
        )
    ]

    assert knowing == ["dengine_sm.node.builder"]


def test_importing_the_package_loads_nothing_heavy() -> None:
    heavy = "google.protobuf, rich, click, pytest, hypothesis, jinja2, cattrs"
    code = f"import sys, dengine_sm; print(sorted(set({heavy.split(', ')!r}) & set(sys.modules)))"

    shown = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)

    assert shown.stdout.strip() == "[]"
