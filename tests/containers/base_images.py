"""Stand-ins for the images of Python and etcd, made of this host's files, so nothing is pulled."""

import io
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import tempfile
import tomllib
import zipfile
from contextlib import contextmanager
from importlib.metadata import distribution
from pathlib import Path

from packaging.requirements import Requirement

ROOT = Path(__file__).parents[2]
PROGRAMS = "cat chgrp chmod date find grep install ln ls mkdir rm sh sleep useradd"
SEARCH_PATH = "/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin"
ETC = {
    "passwd": "root:x:0:0::/root:/bin/sh\n",
    "group": "root:x:0:\n",
    "login.defs": "USERGROUPS_ENAB yes\n",
    "nsswitch.conf": "passwd: files\ngroup: files\nhosts: files dns\n",
    # pip reads the last one inverted. Nine isolated builds would each install setuptools.
    "pip.conf": "[global]\nno-index = true\nfind-links = /wheels\nno-build-isolation = false\n",
}


class Layer:
    """The files of an image. All belong to root, and everyone may read them."""

    def __init__(self, archive):
        self._archive = archive
        self._paths = {Path("/")}

    def add(self, path, content=b"", **fields):
        path = Path(os.path.normpath(path))
        if path in self._paths:
            return
        self._paths.add(path)
        self.add(path.parent, type=tarfile.DIRTYPE)

        entry = tarfile.TarInfo(str(path.relative_to("/")))
        for name, value in {"mode": 0o755, "size": len(content), **fields}.items():
            setattr(entry, name, value)
        self._archive.addfile(entry, io.BytesIO(content))

    def copy(self, source, path):
        source = Path(source)
        # Bytecode is valid only while its source keeps its time.
        self.add(path, source.read_bytes(), mtime=int(source.stat().st_mtime))


@contextmanager
def imported(name, label):
    changes = ["-c", f"LABEL {label}", "-c", f"ENV PATH={SEARCH_PATH} PYTHONPATH=/build-tools"]
    command = ["docker", "import", *changes, "-", name]
    with (
        subprocess.Popen(command, stdin=subprocess.PIPE) as process,
        tarfile.open(fileobj=process.stdin, mode="w|") as archive,
    ):
        yield Layer(archive)
    assert process.returncode == 0


def make_etcd_image(name, label):
    with imported(name, label) as layer:
        layer.copy(shutil.which("etcd"), "/usr/local/bin/etcd")


def make_python_image(name, label):
    """Make an image whose pip finds the installed versions of our dependencies, as wheels."""
    python = Path(sys._base_executable).resolve()
    programs = [Path(shutil.which(one, path=SEARCH_PATH)) for one in PROGRAMS.split()]
    library = [*standard_library()]
    packages = {one.name: one for one in with_dependencies(requirements())}.values()

    files = library + [file.locate() for one in packages for file in one.files]
    extensions = [one for one in files if one.suffix == ".so"]
    linked = linked_libraries(python, shutil.which("etcd"), *programs, *extensions)

    with imported(name, label) as layer:
        for file in (python, *library, *linked, *Path("/etc").glob("ld.so.cache")):
            layer.copy(file, outside_tmp(file))
        for program in programs:
            layer.copy(program, f"/bin/{program.name}")
        for file, text in ETC.items():
            layer.add(f"/etc/{file}", text.encode())
        for package in packages:
            layer.add(f"/wheels/{wheel_name(package)}", wheel(package))
        for file in distribution("setuptools").files:
            if "tests" not in file.parts and file.suffix != ".pyc":
                layer.copy(file.locate(), f"/build-tools/{file}")

        # Through a link, a virtual environment would not find the library of a moved Python.
        layer.add("/usr/local/bin/python", f'#!/bin/sh\nexec "{outside_tmp(python)}" "$@"'.encode())
        layer.add("/tmp", type=tarfile.DIRTYPE, mode=0o1777)


def outside_tmp(path):
    """A container's own `/tmp` would hide a Python that is installed there."""
    return re.sub("^/tmp/", "/opt/", str(path))


def standard_library():
    suffixes = ".py", f".{sys.implementation.cache_tag}.pyc", ".so", ".whl"
    unused = re.compile(r"site-packages|tests?|idlelib|lib2to3|tkinter|turtledemo|config-.*")
    for folder, folders, names in os.walk(sysconfig.get_path("stdlib")):
        folders[:] = [one for one in folders if not unused.fullmatch(one)]
        yield from (Path(folder, one) for one in names if one.endswith(suffixes))

    # Distributions keep the wheels of ensurepip elsewhere.
    if wheels := sysconfig.get_config_var("WHEEL_PKG_DIR"):
        yield from Path(wheels).glob("*.whl")


def linked_libraries(*files):
    """Leave out those that a wheel brings along."""
    listing = subprocess.run(["ldd", *files], capture_output=True, text=True).stdout
    paths = set(re.findall(r"(/\S+) \(0x", listing))
    return sorted(one for one in paths if "site-packages" not in one)


def requirements():
    for file in (ROOT / "pyproject.toml", *ROOT.glob("plugins/*/pyproject.toml")):
        project = tomllib.loads(file.read_text())["project"]
        yield from project["dependencies"]
        for extra in ("peers", "uvloop"):
            yield from project.get("optional-dependencies", {}).get(extra, ())


def with_dependencies(lines, extras=()):
    for needed in map(Requirement, lines):
        marker = needed.marker
        applies = not marker or any(marker.evaluate({"extra": one}) for one in ("", *extras))
        if applies and not needed.name.startswith("dengine-sm"):
            package = distribution(needed.name)
            yield package
            yield from with_dependencies(package.requires or (), needed.extras)


def wheel_name(package):
    tag = re.findall(r"Tag: (\S+)", package.read_text("WHEEL"))[-1]
    return f"{re.sub(r'[-.]', '_', package.name)}-{package.version}-{tag}.whl"


def wheel(package):
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        for file in package.files:
            if file.parts[0] != ".." and file.suffix != ".pyc":
                archive.writestr(str(file), content_of(file))
    return content.getvalue()


def content_of(file):
    """RocksDB has 170 MB of debug symbols, which the build would copy several times."""
    if not (file.name.startswith("librocksdb") and shutil.which("strip")):
        return file.read_binary()

    with tempfile.TemporaryDirectory() as folder:
        stripped = Path(folder, file.name)
        subprocess.run(["strip", "-g", "-o", stripped, file.locate()], check=True)
        return stripped.read_bytes()
