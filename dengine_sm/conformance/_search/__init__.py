"""Looks for a plugin's first mistake before any check runs, so that a finding names its cause.

A *history* is a sequence of log entries for a test. It marks the points of *reloads*, at which a
replica restarts or installs a snapshot.

histories.py        short histories of the workload's commands, with the inputs that real data has
chains.py           long chains of items, each of which names the one before it
diagnosis.py        tests one history against the clauses, each before those that depend on it
first_pass.py       runs the diagnosis on all short histories, and on the guided search's histories
guided.py           keeps and varies each history that reaches something new in the author's code
edits.py            the guided search's changes to commands and histories
runs.py             one history of the guided search, whose values may refer to earlier answers
causes.py           lets one check report a cause, and lists the other checks as not tested
lost_attributes.py  names the attributes whose loss at a reload has caused a finding
methods_at_fault.py names save, next_deadline or on_deadline if a difference begins there
kept_changes.py     finds a change that a rejected command has kept in SQLite
counting_lines.py   runs each check with probes, and reports the statements that never ran
never_ran.py        the lines that no check has reached, for the summary and the reports
reach.py            a three-line summary of what a passing run has covered, and what it has not
"""
