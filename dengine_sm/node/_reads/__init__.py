"""The reads and queries of a node.

reads.py            waits for the read barrier, reads in a thread, and has damage repaired
barriers.py         lets linearizable reads share the read barriers of a shared log
watched_queries.py  asks a custom machine its watched queries again after each commit
idle_watches.py     wakes a watched query of a `Machine` when a row that it has read changes
"""
