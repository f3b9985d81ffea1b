"""Administration: backup, restore, verification, recovery, move and purge.

A purge runs in a node, which may be a temporary one, and a restore to a point in time may read
beside a node. The others work on backups and on the directories of stopped nodes.
"""
