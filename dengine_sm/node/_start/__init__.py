"""The start of a node: the order of its steps, and what it restores or refuses.

steps.py          the whole start, step by step; read this file first
auto_restore.py   fills an empty data directory from the backup, and ends the old instance's writes
checks.py         refuses unknown formats, another machine's data, and a log with losses
log_identity.py   refuses another log than the one that the node has used before
decimal_check.py  warns if a custom machine computes in another `decimal` context than its program
dry_run.py        finds what a start would refuse, without starting
"""
