"""The kit for backup targets, which tests the clauses of `dengine_sm.backup`.

suite.py      BackupTargetTests, the class to inherit from, with TARGET-1 to TARGET-7
installed.py  that class, applied to a URL
subject.py    the target under test: its scratch backups, retries and secrets
agent.py      what a process does with it in the check RESTORE
life.py       RESTORE
"""
