"""Administration: backup, restore, verification, recovery, move and purge.

A purge runs in a node, which may be a temporary node. A restore to a point in time and a replay may
read beside a running node. The other operations work on backups and on the directories of stopped
nodes.
"""
