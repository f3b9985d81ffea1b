"""Measure how fast the document store applies, checkpoints and snapshots 10,000 entries."""

import asyncio
import tempfile
import time
from pathlib import Path

from dengine_sm_documents import DocumentStore, encode

from dengine_sm import Entry


async def benchmark(directory: Path) -> None:
    """Apply 10,000 puts in chunks of 100, and print the timings."""
    puts = [{"op": "put", "id": f"user/{n}", "document": {"visits": n}} for n in range(10_000)]
    log = [Entry(index, 1, 0, 0, encode(put)) for index, put in enumerate(puts, start=1)]
    store = DocumentStore(directory / "state")
    store.start()
    (directory / "snapshot").mkdir()

    began = time.perf_counter()
    for at in range(0, len(log), 100):
        await store.apply_chunk(log[at : at + 100])
    applied = time.perf_counter()
    await store.flush_async()
    flushed = time.perf_counter()
    await store.generate_snapshot_data(directory / "snapshot", store.last_applied())
    ended = time.perf_counter()

    print(f"{store.len():,} documents, {len(log) / (applied - began):,.0f} entries/s")
    print(f"flush {(flushed - applied) * 1000:.0f} ms, snapshot {(ended - flushed) * 1000:.0f} ms")
    store.stop()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        asyncio.run(benchmark(Path(temporary)))
