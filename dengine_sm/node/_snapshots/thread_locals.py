"""Keeps a forked child from finalizing the values that other threads have in a `threading.local`.

Python frees those values in the child, before the fork returns there. A finalizer could then flush
a buffer into the parent's file, end its connection, or delete its temporary directory.
"""

from __future__ import annotations

import gc
import threading
import weakref


class ThreadLocals:
    """Each `threading.local` that exists now, except those that `gc.freeze` hides.

    The search walks the whole heap, and holds the GIL meanwhile.
    """

    def __init__(self) -> None:
        classes: list[type] = [threading.local]
        for cls in classes:
            classes += type.__subclasses__(cls)

        # An instance refers to its class.
        referrers = gc.get_referrers(*classes)
        self._found = [weakref.ref(found) for found in referrers if type(found) in classes]

    def values(self) -> list[object]:
        """Return what keeps the present attributes of each one alive, for all threads."""
        instances = [reference() for reference in self._found]

        # An instance refers to a dict with the attributes of each thread.
        dicts = [part for part in gc.get_referents(*instances) if type(part) is dict]
        return gc.get_referents(*dicts)
