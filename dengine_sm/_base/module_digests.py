"""Remembers a digest of the file from which each module of an application was loaded.

A deploy may replace the files while a process runs, and Python keeps no module's source. So each
file is read when it is imported. The file's timestamps would not do, because `chmod` and `touch`
change them as an edit does. A module that bypasses the import hook, such as the script, is read
when a machine's class is defined, or at the next `connect`.
"""

from __future__ import annotations

import os
import sys
import sysconfig
import zlib
from contextlib import suppress
from functools import cache
from hashlib import sha256
from io import FileIO
from pathlib import Path
from typing import NamedTuple
from zipimport import zipimporter

from dengine_sm._base.system.boot_time import BOOT_CLOCK, boot_time_ns

MAIN = ("__main__", "__mp_main__")


class Loaded(NamedTuple):
    """A module's file, as it was when this process first read it."""

    file: str
    digest: str
    read_ns: int
    """When the module was imported, as the time since the host booted."""
    origin: object
    """The module's spec, which a reload replaces; for a script, the module itself."""

    def is_replaced(self) -> bool:
        """Tell whether the file's content has changed since it was read.

        A missing file does not count as replaced, because it may have been temporary.
        """
        try:
            os.stat(self.file)
        except OSError as exc:
            if not isinstance(exc, NotADirectoryError):  # otherwise it is in a zip file
                return False
        return _digest_of(self.file) != self.digest


_known: dict[str, Loaded] = {}
_imported: dict[str, Loaded] = {}
"""The files that `note_import` has read, by module name, until `_loaded` moves them to `_known`.

They have no `origin`, because a module does not exist yet when the import hook sees it.
"""


def prepare_for_hook() -> None:
    """Find the standard library; call this before the import hook is installed.

    The first use of `sysconfig` takes a lock and imports a module. Within the hook, that would run
    the hook again on a half-initialized `sysconfig`, or deadlock with another thread.
    """
    if not is_frozen():
        _standard_library()


def note_import(name: str, file: object) -> None:
    """Read the file of a module that is being imported, if it may be an application's.

    An installed package may turn out to define the machine, so its sources are read too. Its
    compiled extensions are not, because those of libraries can be huge.
    """
    if not isinstance(file, str) or name.partition(".")[0] == "dengine_sm" or is_frozen():
        return
    if "-packages/" in file:
        is_wanted = file.endswith((".py", ".pyc"))
    else:
        is_wanted = not file.startswith(_standard_library())
    if is_wanted and BOOT_CLOCK >= 0 and (file_digest := _digest_of(file)):
        _imported[name] = Loaded(file, file_digest, boot_time_ns(), None)


def note_earlier_imports() -> None:
    """Read the files of the modules that were loaded before the import hook."""
    for name, module in sys.modules.copy().items():
        with suppress(AttributeError, KeyError, TypeError):  # a module without a file
            if name != "__main__":  # a notebook may reuse that module
                note_import(name, object.__getattribute__(module, "__dict__")["__file__"])


def note_definition(cls: type) -> None:
    """Record the digests of the modules that a newly defined class of an application may use."""
    if not cls.__module__.startswith("dengine_sm."):
        modules_of(cls)


def modules_of(cls: type) -> dict[str, Loaded]:
    """Return the loaded modules that may affect a machine, by name.

    These are the modules of the package that defines `cls`, and all other modules except the
    standard library, installed packages, dengine-sm and the main script. In a frozen program, only
    the modules of that package count.
    """
    package = cls.__module__.partition(".")[0]
    standard = _standard_library()
    is_bundled = is_frozen()
    modules = {}
    for name, module in sys.modules.copy().items():  # another thread may import meanwhile
        top = name.partition(".")[0]
        try:
            file = object.__getattribute__(module, "__dict__")["__file__"]  # loads no lazy module
            is_library = file.startswith(standard) or "-packages/" in file or is_bundled
        except (AttributeError, KeyError, TypeError):  # a module without a file
            continue
        is_own = top == package or not (is_library or top in (*MAIN, "dengine_sm"))
        if is_own and (loaded_file := _loaded(name, module)):
            modules[MAIN[0] if name in MAIN else name] = loaded_file

    return modules


def loaded(name: str) -> Loaded | None:
    """Return the file and the digest of a loaded module; None if it has no readable file."""
    return _loaded(name, sys.modules.get(name))


def _loaded(name: str, module: object) -> Loaded | None:
    with suppress(AttributeError, KeyError, TypeError):
        members = object.__getattribute__(module, "__dict__")
        file = members["__file__"]
        origin = members.get("__spec__") or module
        # IPython's `%run` uses a script's module again, but gives it a new string as `__file__`.
        if (known := _known.get(name)) and known.origin is origin and known.file is file:
            return known

        if file_digest := _digest_of(file):
            # What `note_import` has read is used only once. A later module of the same name may
            # bypass the import hook, and must not get the old digest.
            if (noted := _imported.pop(name, None)) and noted.file == file:
                known = Loaded(file, noted.digest, noted.read_ns, origin)
            else:
                known = Loaded(file, file_digest, boot_time_ns(), origin)
            _known[name] = known
            return known

    return None


def _digest_of(file: str) -> str | None:
    """Return the digest of a module's file, which may be in a zip file.

    In a frozen program, such as one of PyInstaller, return the digest of the executable instead.
    """
    # A replaced zip file is read with its old table of contents, which can fail in many ways.
    with suppress(EOFError, ImportError, OSError, zlib.error):
        if is_frozen():
            return _executable_digest()
        # A test may import a module while it has replaced `open` with a mock.
        with suppress(NotADirectoryError), FileIO(file) as opened:
            return digest(opened.readall())
        return digest(zipimporter(os.path.dirname(file)).get_data(file))
    return None


def is_frozen() -> bool:
    """Tell whether the modules are bundled into the executable, as by PyInstaller."""
    return hasattr(sys, "frozen")


@cache
def _standard_library() -> str:
    return sysconfig.get_path("stdlib") + os.sep


@cache
def _executable_digest() -> str:
    return digest(sha256(Path(sys.executable).read_bytes()).digest())


def digest(data: bytes) -> str:
    """Return a short hash."""
    return sha256(data).hexdigest()[:16]
