"""The harness that all checks share.

base_trial.py   BaseTrial: one run of a check on any plugin, with its findings and its verdict
findings.py     Finding, the clauses, and the text of a failure
skips.py        the two reasons to leave a check out
trial.py        Trial: a run on a state machine, and the decorator `check`
case.py         Case: one history within a Trial
calls.py        the lines that show a history in a finding
source.py       the lines of the plugin's source code that a finding points to
shrinking.py    removes steps from a failing history
calendar.py     the wall-clock times of entries
tally.py        counts what a run has exercised
subject.py      the state machine under test
driver.py       blocking calls to a machine
shapes.py       the types that a plugin's methods must return
replicas.py     machines that restart or install snapshots, beside a machine that does not
observers.py    threads that read while entries are applied
overlap.py      runs one call in the middle of another
effect_log.py   turns commands into log entries, for a machine that logs effects
fork_server.py  processes that a check can kill
watchdog.py     tells a plugin that hangs from one that is slow
"""
