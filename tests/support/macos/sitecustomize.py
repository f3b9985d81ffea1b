"""Simulates macOS in each Python process that has this directory on its PYTHONPATH.

What only Linux has is taken away, and the calls of macOS are stood in for. Only
`_base/system/platform.py` sees another `sys.platform`: the dependencies are builds for Linux.

FULLFSYNC_LOG names a file that lists what was synced, FULLFSYNC_ERROR an errno for each such sync,
and BOOT_SESSION is the id of this boot.
"""

import ctypes
import errno
import fcntl
import os
import resource
import sys
import time
from importlib.machinery import SourceFileLoader

F_GETPATH, F_FULLFSYNC, OPEN_MAX, UNLIMITED = 50, 51, 10_240, 2**63 - 1
_, _HARD_LIMIT = resource.getrlimit(resource.RLIMIT_NOFILE)


def replaces(owner):
    """Replace the attribute of the function's name; it gets the original first."""

    def replace(function):
        name = function.__name__.removeprefix("darwin_")
        real = getattr(owner, name)
        setattr(owner, name, lambda *args, **keywords: function(real, *args, **keywords))

    return replace


@replaces(SourceFileLoader)
def darwin_exec_module(real, loader, module):
    if module.__name__ != "dengine_sm._base.system.platform":
        return real(loader, module)
    sys.platform = "darwin"
    try:
        return real(loader, module)
    finally:
        sys.platform = "linux"


@replaces(fcntl)
def darwin_fcntl(real, fd, command, argument=0):
    if command not in (F_GETPATH, F_FULLFSYNC):
        return real(fd, command, argument)
    path = os.readlink(f"/dev/fd/{fd}")
    if not path.startswith("/"):
        raise OSError(errno.EBADF, "not a file")
    if command == F_GETPATH:
        return os.fsencode(path).ljust(len(argument), b"\0")
    if name := os.environ.get("FULLFSYNC_ERROR"):
        raise OSError(getattr(errno, name), name)
    with open(os.environ["FULLFSYNC_LOG"], "a") as log:
        print(path, file=log)
    return os.fsync(fd)


@replaces(ctypes.CDLL)
def darwin___getattr__(real, library, name):
    if name == "prctl":
        raise AttributeError(name)
    return sysctlbyname if name == "sysctlbyname" else real(library, name)


def sysctlbyname(name, value, size, new, new_size):
    if name != b"kern.bootsessionuuid":
        return -1
    value.value = os.environb[b"BOOT_SESSION"]
    return 0


@replaces(resource)
def darwin_getrlimit(real, kind):
    return (real(kind)[0], UNLIMITED) if kind == resource.RLIMIT_NOFILE else real(kind)


@replaces(resource)
def darwin_setrlimit(real, kind, limits):
    if kind != resource.RLIMIT_NOFILE:
        return real(kind, limits)
    if limits[0] > OPEN_MAX:
        raise ValueError("current limit exceeds maximum limit")
    return real(kind, (min(limits[0], _HARD_LIMIT), _HARD_LIMIT))


@replaces(os)
def darwin_access(real, path, *args, **keywords):
    return path != "/dev/shm" and real(path, *args, **keywords)


@replaces(os)
def darwin_readlink(real, path, **keywords):
    hide_proc("open", [path])
    return real(path, **keywords)


def hide_proc(event, args):
    if event in ("open", "os.listdir", "os.scandir") and str(args[0]).startswith("/proc"):
        caller = sys._getframe(1).f_globals["__name__"]
        if not caller.startswith("psutil"):  # its build for macOS asks the kernel
            raise FileNotFoundError(errno.ENOENT, "macOS has no /proc", args[0])


sys.addaudithook(hide_proc)
for _name in ("fdatasync", "pidfd_open", "pipe2", "posix_fadvise", "posix_fallocate", "waitid"):
    vars(os).pop(_name, None)
del os.sched_getaffinity, os.O_DIRECT, os.O_TMPFILE, time.CLOCK_BOOTTIME
os.process_cpu_count = os.cpu_count  # from Python 3.13 on, it uses `sched_getaffinity` on Linux
