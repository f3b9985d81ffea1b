"""Keeps a service answering when it gets more calls than it can run.

`rule.py` decides how many calls may be under way, and which are shed. A connection's queue applies
it to commands, and `gate.py` to a connection's queries and a server's requests. `shed.py` has the
error of a shed call, and tells which calls are never shed.
"""
