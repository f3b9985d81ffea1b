"""Continuous backup: its targets, its format, and the code that writes and reads it.

A node has a `shipper`, whose thread calls the `schedule`. That runs the `rounds` that ship the log
with the `writer`, which asks `ownership` before it writes. Between rounds, the `keeper` uploads
snapshots and checks the backup, and then `merging` and `expiry` delete what is covered.
"""
