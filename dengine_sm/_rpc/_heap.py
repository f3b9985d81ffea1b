"""Keeps the memory of large messages in the process, so that the next message can reuse it."""

from __future__ import annotations

from functools import cache

_BLOCK_BYTES = 8 << 20


@cache
def keep_freed_memory() -> None:
    """Let glibc keep up to 16 MiB of freed memory; other allocators are not affected.

    glibc returns memory to the system once twice the size of the largest block that it has ever
    freed is unused. A call with a large message frees several copies of it, so each such call would
    get its pages anew, which takes half of its CPU time. Freeing one larger block raises that
    threshold, unless the user has set it. The block's pages are never touched.

    Source: mallopt(3), M_MMAP_THRESHOLD.
    """
    bytes(_BLOCK_BYTES)
