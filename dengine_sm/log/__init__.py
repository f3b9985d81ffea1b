"""The commit log: its contract, the log of a single node, and the log of a cluster.

contract.py             what a node needs of a log
_abilities.py           what a given log can do beyond the contract
_embedded/              the log of a single node, in local files
shared.py               the log of a cluster, on any `LogStore`
store.py                what the log of a cluster needs of its servers

These modules are used with every log:

_envelopes.py           the envelope that puts a custom machine's command into a session
_version_entries.py     the entry that changes the version of a custom machine
_retention.py           how many snapshots are kept, given the limits on the history
_elapsed.py             the elapsed time at which a new log goes on after a directory's data
_stored_retention.py    the limits that a data directory was last given
_answer_comparison.py   the checksums of a custom machine's answers, and their comparison
_answer_votes.py        the votes of hosts whose answers have differed

All other modules are parts of the log of a cluster; `shared.py` says how they fit together.
"""

from typing import TYPE_CHECKING

import lazy_loader

if not TYPE_CHECKING:  # with `__getattr__`, a type checker would accept any name
    __getattr__, __dir__, _ = lazy_loader.attach(
        __name__, submodules=["contract", "shared", "store"]
    )
