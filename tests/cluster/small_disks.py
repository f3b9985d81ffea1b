"""Small file systems that can be filled. Only this process and its new children see them."""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
import tempfile
from contextlib import contextmanager, suppress

_CLONE_NEWNS = 0x20000
_MOUNT = "mount", "-t", "tmpfs", "-o", "size=768m,mode=700", "tmpfs"


def why_unavailable():
    """Return why this process cannot mount a file system, or None if it can."""
    if os.getuid() != 0 or not shutil.which("unshare"):
        return "needs root and unshare, to mount a small file system"

    with tempfile.TemporaryDirectory() as directory:
        probe = ["unshare", "--mount", *_MOUNT, directory]
        done = subprocess.run(probe, capture_output=True, text=True, check=False)
    return f"cannot mount a file system: {done.stderr.strip()}" if done.returncode else None


@contextmanager
def mounted(directories):
    """Put a file system on each directory, and copy its files there at the end.

    The mounts are in a new namespace, so a kill leaves none. Earlier threads do not see them.
    """
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNS):
        raise OSError(ctypes.get_errno(), "cannot create a mount namespace")
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)

    for directory in directories:
        subprocess.run([*_MOUNT, directory], check=True)
    try:
        yield
    finally:
        for directory in directories:
            copy = directory.with_suffix(".copy")
            subprocess.run(["cp", "-a", "--sparse=always", directory, copy], check=True)
            subprocess.run(["umount", "--lazy", directory], check=True)
            copy.replace(directory)


def fill(file):
    """Extend an open file by all the free space of its file system."""
    descriptor = file.fileno()
    while (disk := os.fstatvfs(descriptor)).f_bavail:
        with suppress(OSError):  # another process has taken some of it
            size_bytes = os.fstat(descriptor).st_size
            os.posix_fallocate(descriptor, size_bytes, disk.f_bavail * disk.f_frsize)
