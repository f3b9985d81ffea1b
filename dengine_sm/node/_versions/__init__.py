"""What a node does because the code of a custom machine may change.

hosts.py             tells which version each host runs, and which hosts hold a switch up
versions.py          knows under which version of the machine each entry was written
replayed_answers.py  notices that a replayed command gets another answer than before
state_answers.py     remembers the answers of a state on disk, for the checksums of other hosts
refusals.py          the errors of a node whose answers differ from those that callers have got
"""
