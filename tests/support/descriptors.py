"""Lets a test use up the file descriptors of its process."""

import gc
import os
import resource
from contextlib import contextmanager, suppress


@contextmanager
def free_descriptors(count):
    """Leave the process only `count` free descriptors during a block."""
    gc.disable()  # collecting a forgotten file would free one more
    limits, held = resource.getrlimit(resource.RLIMIT_NOFILE), []
    highest = max(map(int, os.listdir("/dev/fd")))
    resource.setrlimit(resource.RLIMIT_NOFILE, (highest + count + 200, limits[1]))
    try:
        with suppress(OSError):
            while True:
                held.append(os.open(os.devnull, os.O_RDONLY))
        for _ in range(count):
            os.close(held.pop())
        yield
    finally:
        for descriptor in held:
            os.close(descriptor)
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        gc.enable()
