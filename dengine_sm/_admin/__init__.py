"""Administration: backup, restore, recovery, import from etcd, and purge.

A purge needs a running node, and a restore to a point in time may read beside one. The others work
on backups and on the directories of stopped nodes.
"""
