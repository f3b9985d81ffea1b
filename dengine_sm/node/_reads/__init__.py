"""The reads and queries of a node.

reads.py            waits for the read barrier, reads in a thread, and has damage repaired
watched_queries.py  asks a custom machine its watched queries again after each commit
"""
