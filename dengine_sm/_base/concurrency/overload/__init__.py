"""Keeps a service answering when it gets more calls than it can run.

`rule.py` decides how many calls may be under way, and which are shed. A connection's queue applies
that rule to commands, and `gate.py` applies it to a connection's queries and a server's requests.
`shed.py` has the error of a shed call, and tells which calls are never shed.
"""
