"""Deploys schema changes: the decision when a change takes effect, and `plan`.

`_runtime/dry_run.py` checks the rows, and runs the migrations.
`UnreadableResult` documents the rules for calls between two releases of an application.
"""
