"""Reads the logs, snapshots and values of `machine NAME/1`, from the second 0.1 preview.

An entry of that log is a *logged call*. It holds a command and its arguments instead of an effect,
so a replay runs that command again.
"""
