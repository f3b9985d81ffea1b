"""The start of a node: the order of its steps, and what it refuses.

steps.py               the whole start, step by step; read this file first
log_identity.py        refuses a log other than the one that the node has used before
option_steps.py        checks and notes the names of a plugin's options
elapsed_steps.py       notes a custom machine's elapsed time at the start and the stop
backup_header.py       what a backup file carries for the start of a restored node
cache_expiry.py        deletes unused caches of shared logs, and sets aside that of a replaced log
decimal_check.py       warns if a custom machine has another `decimal` context than its program
evaluation_context.py  what the evaluator of a `Machine` may ask of its node
"""
