"""The commit log.

contract.py   what a node needs of a log
_embedded/    the log of a single node, in local files
shared.py     the log of a cluster, on any `LogStore`; the modules not listed here are its parts
store.py      what that log needs of its servers
_abilities.py what a given log can do beyond the contract
"""

from dengine_sm._base.lazy import import_on_use

import_on_use(__name__)
