"""Makes the rows that two deploys write comparable, whatever the pages of their trees."""

from __future__ import annotations

from dengine_sm.application._containers.btree import entries_in_leaf
from dengine_sm.application._containers.layout import ITEMS


def contents(changes):
    """Return the rows of a deploy, with the entries of each tree in place of its pages."""
    found = {}
    for key, row in changes.items():
        if key.startswith(ITEMS) and key[-9:-8] == b"o":
            found[key[:-9]] = sorted([*found.get(key[:-9], ()), *entries_in_leaf(row)])
        else:
            found[key] = row
    return found
