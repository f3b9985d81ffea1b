"""Administration: backup, restore, verification, recovery, move and purge.

A purge needs a running node, and a restore to a point in time may read beside one. The others work
on backups and on the directories of stopped nodes.
"""
