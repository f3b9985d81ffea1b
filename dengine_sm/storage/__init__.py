"""The storage layer under the key-value machine and applications. Not public.

engine.py     what a storage plugin implements; `memory.py` is the built-in engine
store.py      an engine with checksums, a cache, and translated errors
machine.py    the base class of both machines: opening, failing, closing, snapshots
checks.py     finds lost rows: a seal over the files at a start, a scrub after it
shared.py     the same checks for a reader outside the node
descriptors.py  opens an engine's files without releasing its locks
rows.py       the key space, and snapshots of rows
overlay.py    changes that are not written yet, with savepoints
deadlines.py  rows ordered by the time at which they are due
"""
