"""The harness that the checks of all kinds of plugin share.

base_trial.py   BaseTrial: one run of a check on any plugin, with its findings and its verdict
findings.py     Finding, the clauses, and the text of a failure
skips.py        the two reasons to leave a check out
budgets.py      measures time, so that a slow plugin can be given less work
shrinking.py    removes steps from a failing history
history.py      seeded histories of named steps, such as kills, for the checks with real nodes
overlap.py      runs one call in the middle of another
fork_server.py  processes that a check can kill
same_modules.py makes those processes import the same code as the kit's own
own_starts.py   keeps a slow start of the kit's own processes from counting against the plugin
watchdog.py     tells a plugin that hangs from one that is slow
"""
