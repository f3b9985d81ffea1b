"""The storage layer under the key-value machine and applications.

engine.py           what a storage plugin implements; `_memory.py` is the built-in engine
_optional.py        the optional members that only bundled engines have
_closable.py        a read view that may be closed while another thread still reads
_model.py           compares an engine with a dict
_scenarios.py       short series of calls that show an engine's ordinary mistakes
_machine.py         the base class of both machines: starting, stopping, resetting and snapshots
_storage.py         a machine's store, whether it is open, and the error of a failed write
_store.py           an engine with checksums, a cache, and translated errors
_server_store.py    the same on a server, which can go back in time; with `_write_numbers.py`
_catalog.py         proves that a key is absent, with `_pages.py` and `_journal.py`
_seal_and_scrub.py  finds lost rows: a seal over the files at a start, a scrub after it
_shared.py          the same checks for a reader outside the node
_descriptors.py     opens an engine's files without releasing its locks
_replacement.py     installs a snapshot over a machine that has rows
_emptying.py        empties a state's directory so that a kill leaves all of its files, or none
_rows.py            the key space, and passes over all rows in blocks
_snapshot_file.py   the file of rows in a snapshot
_overlay.py         changes that are not written yet, with savepoints
_deadlines.py       rows ordered by the time at which they are due
"""

from dengine_sm._base.lazy import import_on_use

import_on_use(__name__)
