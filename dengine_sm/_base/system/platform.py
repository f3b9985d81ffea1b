"""The calls that differ between Linux and macOS. Importing this module fails on Windows."""

from __future__ import annotations

import ctypes
import errno
import os
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from pathlib import Path

from dengine_sm._base.system.os_errors import needing, note_need

if sys.platform == "win32":
    _refusal = SystemExit if Path(sys.argv[0]).stem == "dengine-sm" else ImportError
    raise _refusal(
        "dengine-sm runs on Linux and macOS; on Windows, install it inside WSL: "
        "https://learn.microsoft.com/windows/wsl/install"
    )

import fcntl
import resource

IS_LINUX: bool = sys.platform == "linux"
_IS_MACOS: bool = sys.platform == "darwin"
IS_FREE_THREADED = "t" in getattr(sys, "abiflags", "")
"""Whether this build of Python can run without the GIL."""

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_PR_SET_PTRACER = 0x59616D61

# These four are constants of macOS.
_F_GETPATH = 50
_F_FULLFSYNC = 51
_MAXPATHLEN = 1024
_OPEN_MAX = 10_240

_UNSUPPORTED = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL)
DESCRIPTORS = "/proc/self/fd"
"""On Linux, the folder with a link to each open file of this process."""
_IMPORTING_PID = os.getpid()


def is_forked_child() -> bool:
    """Tell whether this process was forked from one that had already imported this package."""
    return os.getpid() != _IMPORTING_PID


def sync(fd: int) -> None:
    """Make a file or directory durable, with its metadata."""
    if _IS_MACOS:  # fsync on macOS leaves the data in the drive's cache
        try:
            fcntl.fcntl(fd, _F_FULLFSYNC)
            return
        except OSError as exc:
            # Network file systems lack F_FULLFSYNC, so they fall back to fsync. Any other error is
            # raised, because a second sync after an I/O error could falsely succeed.
            if exc.errno not in _UNSUPPORTED:
                raise
    with needing("fsync of files and directories"):
        os.fsync(fd)


def sync_data(fd: int) -> None:
    """Make a file's content and size durable."""
    try:
        (sync if _IS_MACOS else getattr(os, "fdatasync", sync))(fd)
    except OSError as exc:  # the context manager `needing` would slow down each command
        note_need(exc, "fdatasync")
        raise


def syncs_each_write(fd: int) -> bool:
    """Tell whether a file was opened so that its writes need no sync."""
    return bool(fcntl.fcntl(fd, fcntl.F_GETFL) & (os.O_SYNC | os.O_DSYNC))


def lock(fd: int, *, is_shared: bool) -> None:
    """Lock a file until it is closed.

    Raises:
        BlockingIOError: the file is locked already.
    """
    with needing("file locks"):
        fcntl.flock(fd, (fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)


def unlock(fd: int) -> None:
    """Release a file lock explicitly.

    Closing the file would not do, if a child process that is starting has a copy of the descriptor.
    """
    with suppress(OSError):
        fcntl.flock(fd, fcntl.LOCK_UN)


def never_finalize(value: object) -> None:
    """Keep an object, and all that it refers to, from being freed, even at exit."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(value))


def boot_id() -> str:
    """Return what identifies this run of the operating system; empty if that is unknown."""
    if _IS_MACOS:
        value = ctypes.create_string_buffer(64)
        size = ctypes.pointer(ctypes.c_size_t(len(value)))
        error = _libc().sysctlbyname(b"kern.bootsessionuuid", value, size, None, ctypes.c_size_t(0))
        return "" if error else value.value.decode()
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""


def raise_descriptor_limit() -> None:
    """Let this process open as many files as the system allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for limit in (hard, max(soft, _OPEN_MAX)):  # macOS may refuse its own hard limit, "unlimited"
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
            return


def has_free_descriptors(count: int) -> bool:
    """Tell whether this process may open `count` more files, without opening any."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    if limit == resource.RLIM_INFINITY:
        return True
    # The search begins at the top, because the system gives out the lowest free numbers first.
    for fd in reversed(range(limit)):
        try:
            fcntl.fcntl(fd, fcntl.F_GETFD)
        except OSError:
            if not (count := count - 1):
                return True
    return False


def open_paths() -> dict[int, str]:
    """Return the real paths that this process has open, by descriptor."""
    paths = {}
    for fd in map(int, os.listdir(DESCRIPTORS if IS_LINUX else "/dev/fd")):
        with suppress(OSError):  # the descriptor is closed by now, or is not a file
            paths[fd] = _path_of(fd)
    return paths


def _path_of(fd: int) -> str:
    if _IS_MACOS:
        return os.fsdecode(fcntl.fcntl(fd, _F_GETPATH, bytes(_MAXPATHLEN)).partition(b"\0")[0])
    return os.readlink(f"{DESCRIPTORS}/{fd}")


def signal_at_parent_death(number: int) -> Callable[[], object]:
    """Return a `preexec_fn` that makes a child process get a signal when its parent dies.

    Pass it to `subprocess.Popen`. It takes no lock, so it is safe in a program with threads. Linux
    sends the signal `number` when the thread that started the child ends. On other systems, the
    function does nothing.
    """
    return _prctl(_PR_SET_PDEATHSIG, number)


def be_killed_first() -> None:
    """Have the kernel kill this process before any other if memory runs out (Linux only)."""
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")


def cpu_s_of(pid: int) -> float:
    """Return the CPU time that a process has used; 0 if it is gone (Linux only)."""
    clock = ~pid << 3 | 2  # what `clock_getcpuclockid` gives; Python lacks that function
    try:
        return time.clock_gettime(clock)
    except OSError:
        return 0.0


def waits_for_disk(pid: int) -> bool:
    """Tell whether a process is in an uninterruptible sleep (Linux only)."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_bytes()
    except OSError:
        return False
    return stat.rpartition(b")")[2].startswith(b" D")


def adopt_orphans() -> None:
    """Become the parent of descendants whose own parent ends (Linux only)."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)()


def allow_tracing() -> None:
    """Let processes other than ancestors trace this one (Linux only)."""
    _prctl(_PR_SET_PTRACER, -1)()


def _prctl(option: int, value: int) -> Callable[[], object]:
    return partial(_libc().prctl, option, ctypes.c_ulong(value)) if IS_LINUX else lambda: None


@cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None)


def is_daemonic() -> bool:
    """Tell whether this is a daemonic process of `multiprocessing`, which gets no clean stop."""
    module = sys.modules.get("multiprocessing")
    return module is not None and bool(module.current_process().daemon)
