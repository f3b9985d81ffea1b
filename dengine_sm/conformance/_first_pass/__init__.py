"""The cheap part of each clause, which runs before any check so that a finding names the cause.

histories.py    short histories of the workload's commands, with the inputs that real data has
diagnosis.py    tests one history against the clauses, each clause before those that depend on it
search.py       runs the diagnosis on all short histories, and on those of the guided search
causes.py       lets one check report a cause, and lists the other checks as not tested
"""
