"""Deploys schema changes: the dry run, the decision when a change takes effect, and `plan`.

`UnreadableResult` documents the rules for calls between two releases of an application.
"""
