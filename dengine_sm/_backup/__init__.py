"""Continuous backup: its targets, its format, and the code that writes and reads it.

A node has a `shipper`, whose thread calls the `schedule`. That runs the `rounds` that ship the log,
and uploads snapshots; both use the `writer`, which asks `ownership` before it writes.
"""
