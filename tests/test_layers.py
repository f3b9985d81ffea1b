"""Modules import only from lower layers, and heavy packages only where they are used."""

from __future__ import annotations

import ast
import subprocess
import sys
from pathlib import Path

PACKAGE = Path(__file__).parents[1] / "dengine_sm"

LAYERS = [
    {"_compat", "rpc", "api"},
    {"errors", "platform", "installation", "_processes"},
    {"contract", "codec", "files", "structuring", "clock", "durations", "garbage"},
    {"entries", "snapshots", "config"},
    {"log"},
    {"plugins"},
    {"storage"},
    {"kv", "_capabilities", "preflight"},
    {"application"},
    {"session", "users", "builtin"},
    {"node"},
    {"__init__"},
    {"etcd"},
    {"server", "client", "conformance"},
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


def test_importing_the_package_loads_nothing_heavy() -> None:
    heavy = "google.protobuf, rich, click, pytest, hypothesis, jinja2, cattrs"
    code = f"import sys, dengine_sm; print(sorted(set({heavy.split(', ')!r}) & set(sys.modules)))"

    shown = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)

    assert shown.stdout.strip() == "[]"
