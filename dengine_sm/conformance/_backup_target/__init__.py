"""The kit for backup targets, which tests the clauses of `dengine_sm.backup`.

suite.py      BackupTargetTests, the class to inherit from, with TARGET-1 to TARGET-7
installed.py  BackupTargetTests, applied to the target at a URL
subject.py    the target under test: its scratch backups, retries and secrets
agent.py      what a process does with the target in the check RESTORE
life.py       the check RESTORE
"""
