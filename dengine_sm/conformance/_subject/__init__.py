"""The state machine under test, and the histories that the checks apply to it.

subject.py             the machine, and how another process finds it
trial.py               Trial: one run of a check; Case: one history in it; the decorator `check`
oracle.py              the expected results and states of a Case
driver.py              blocking calls to a machine
earlier_code.py        the class of an earlier version, for the tests of an upgrade
shapes.py              the types that a plugin's methods must return
effect_log.py          turns commands into log entries, for a machine that logs effects
replicas.py            machines that restart or install snapshots, beside a machine that does not
divergence.py          explains why those replicas differ
objects.py             the Python objects of a machine, to find the items that a reload changes
observers.py           threads that read while entries are applied
example_commands.py    the fields and kinds of the workload's commands
large_states.py        the commands that add items to the state
long_logs.py           shortens a long log if commands get slower as the state grows
shared_histories.py    changes of many items, long texts and related names, for all checks
rounds.py              the examples with new names and amounts, which arrive unsorted
last_entries.py        short histories that end in each kind of entry
size_limits.py         the limits that the author's code sets for its collections
unequal_snapshots.py   explains why two snapshots have different checksums
key_value_workload.py  the commands and reads for key-value machines
key_value_model.py     the expected results of those commands
calls.py               the lines that show a history in a finding
source.py              the lines of the plugin's source code that a finding points to
tally.py               counts what a run has exercised
authors_code.py        the classes, functions and constants that the plugin consists of
probes.py              counts the statements of that code, in every thread and process of a run
"""
