"""Directories for what all tests of a process share."""

import atexit
import os
import shutil
import tempfile
from pathlib import Path


def lasting_directory():
    """Return a new directory, which is removed when this process ends, but not by its forks."""
    directory, owner = Path(tempfile.mkdtemp(prefix="dengine-sm-")), os.getpid()
    atexit.register(lambda: os.getpid() == owner and shutil.rmtree(directory, ignore_errors=True))
    return directory
