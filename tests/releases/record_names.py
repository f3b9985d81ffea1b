"""Record the names of the installed release: `python record_names.py RELEASE CHECKOUT`.

It writes `api/RELEASE.txt` for `test_api.py`, and the files in `modules/` for `test_modules.py` and
`test_pickles.py`. Recorded files never change.
"""

import ast
import importlib
import inspect
import pkgutil
import re
import sys
from pathlib import Path

from api_lines import describe, members, resolve

HERE = Path(__file__).parent
MANUAL = "README.md", "docs/**/*.md", "plugins/*/README.md", "examples/**/*.py", "**/*.tmpl"
CONTEXT_AND_ITERATION = {"__enter__", "__aenter__", "__iter__", "__aiter__", "__len__"}


def is_public(path):
    return not re.search(r"(^|[.:])_", path)


def modules(checkout):
    for package in (checkout / "dengine_sm", *checkout.glob("plugins/*/src/dengine_sm_*[a-z]")):
        for file in package.rglob("*.py"):
            parts = file.relative_to(package.parent).with_suffix("").parts
            yield ".".join(parts).removesuffix(".__init__")


def exports(name):
    """Return `__all__`, or else the public classes and functions that a module defines."""
    module = importlib.import_module(name)
    defined = [
        key
        for key, thing in vars(module).items()
        if is_public(key) and getattr(thing, "__module__", None) == name
        if callable(thing)
    ]
    return [f"{name}:{key}" for key in getattr(module, "__all__", defined)]


def mentions(checkout, known):
    """Yield what the API reference lists, and what the manual, examples and templates import."""
    files = [one for pattern in MANUAL for one in checkout.glob(pattern)]
    text = "\n".join(one.read_text() for one in files if ".venv" not in one.parts)
    yield "dengine_sm"
    for plugin in filter(re.compile(r"dengine_sm_\w+").fullmatch, known):
        for name, thing in vars(importlib.import_module(plugin)).items():
            if name.endswith(("Engine", "Options")) and thing.__module__.startswith(plugin):
                yield f"{plugin}:{name}"
    for path in re.findall(r"^(?:::: |\s*import )(dengine_sm[\w.]*)", text, re.MULTILINE):
        yield path if path in known else ":".join(path.rsplit(".", 1))
    for module, names in re.findall(r"from (dengine_sm[\w.]*) import (\([^)]*|[\w, ]*)", text):
        for name in re.findall(r"\w+", re.sub(r" as \w+", "", names)):
            yield f"{module}.{name}" if f"{module}.{name}" in known else f"{module}:{name}"


def api(mentioned):
    names = {name for one in mentioned for name in ([one] if ":" in one else exports(one))}
    classes = set()
    for path in sorted(names, key=lambda path: path.split(":")):
        yield describe(path)
        if inspect.isclass(thing := resolve(path)) and thing not in classes:
            classes.add(thing)
            for one in sorted(members(thing)):
                if one in CONTEXT_AND_ITERATION or not one.startswith(("_", "test_")):
                    yield describe(f"{path}.{one}")


def taken_from_the_core(file):
    """Yield the names that a file imports from the core, or reads from one of its modules."""
    nodes, bound = [*ast.walk(ast.parse(file.read_text()))], {}
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and re.match(r"dengine_sm\b", node.module or ""):
            for one in node.names:
                yield f"{node.module}:{one.name}"
                bound[one.asname or one.name] = f"{node.module}.{one.name}"
    for node in nodes:
        path = isinstance(node, ast.Attribute) and bound.get(ast.unparse(node.value))
        if path and inspect.ismodule(pkgutil.resolve_name(path)):
            yield f"{path}:{node.attr}"


def public_classes(names):
    """Return our classes among some names, each with the shortest of its names."""
    found = {}
    for path in sorted(names, key=lambda path: (len(path), path)):
        if inspect.isclass(thing := resolve(path)) and thing.__module__.startswith("dengine_sm"):
            found.setdefault(thing, path)
    return found


def pickled_names(classes):
    """Yield for each class its public name, the name in its pickles, and its public bases."""
    for cls, path in classes.items():
        bases = [classes[base] for base in cls.__mro__[1:] if base in classes]
        yield " ".join([path, f"{cls.__module__}:{cls.__qualname__}", *bases])


def promised_paths(known, classes, imported):
    """Keep a private module only if a pickle may name it, or a plugin imports it."""
    needed = {cls.__module__ for cls in classes}
    for name in imported:  # the name after the colon may be a module too
        needed |= {name.partition(":")[0], name.replace(":", ".")}
    return [path for path in known if is_public(path) or path in needed]


def write(name, lines):
    with (HERE / name).open("x") as file:
        file.writelines(f"{line}\n" for line in lines)


def main(release, checkout):
    known = sorted(modules(checkout))
    mentioned = {*filter(is_public, mentions(checkout, known))}
    mentioned = {one for one in mentioned if one.partition(":")[0] in known}  # not the examples
    documented = {one.partition(":")[0] for one in mentioned}
    sources = checkout.glob("plugins/*/src/**/*.py")
    imported = {name for file in sources for name in taken_from_the_core(file)}
    exported = sorted(name for one in documented for name in exports(one))
    classes = public_classes({*exported, *(one for one in mentioned if ":" in one)})
    write(f"api/{release}.txt", api(mentioned))
    write(f"modules/{release}/paths.txt", promised_paths(known, classes, imported))
    write(f"modules/{release}/exports.txt", exported)
    write(f"modules/{release}/plugin-imports.txt", sorted(imported))
    write(f"modules/{release}/classes.txt", sorted(pickled_names(classes)))


if __name__ == "__main__":
    (HERE / "modules" / sys.argv[1]).mkdir(parents=True, exist_ok=True)
    main(sys.argv[1], Path(sys.argv[2]))
