"""The storage layer under the key-value machine and applications.

engine.py           what a storage plugin implements
_memory.py          the built-in engine, which keeps its rows in a dict
_optional.py        the optional members that only bundled engines have
_closable.py        a read view that may be closed while another thread still reads
_model.py           compares an engine with a dict
_scenarios.py       short series of calls that show an engine's ordinary mistakes
_machine.py         the machines' base class: starting, stopping, resetting and snapshots
_storage.py         a machine's store, whether it is open, and the error of a failed write
_store.py           an engine with checksums, a cache, and translated errors
_server_store.py    the same for an engine on a server, which may lose its latest writes
_write_numbers.py   numbers the writes to a server, so that a lost write can be noticed
_catalog.py         a second list of all keys, which tells an absent key from a lost row
_pages.py           the pages in which the catalog stores its keys
_journal.py         the catalog's new keys, until they are written into their pages
_seal_and_scrub.py  finds lost rows: by checksums of the files at a start, then in the background
_shared.py          verifies checksums and catalog for a reader outside the node
_descriptors.py     opens an engine's files without releasing its locks
_replacement.py     installs a snapshot over a machine that has rows
_emptying.py        empties a state's directory so that a kill leaves all of its files, or none
_rows.py            the key space, and passes over all rows in blocks
_snapshot_file.py   the file of rows in a snapshot
_overlay.py         changes that are not written yet, with savepoints
_deadlines.py       rows ordered by the time at which they are due
"""

from typing import TYPE_CHECKING

import lazy_loader

if not TYPE_CHECKING:  # with `__getattr__`, a type checker would accept any name
    __getattr__, __dir__, _ = lazy_loader.attach(__name__, submodules=["engine"])
