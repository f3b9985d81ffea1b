"""The snapshots of a node: when one is due, how it is taken, and what is deleted after it.

when_due.py       the one function that says whether a snapshot is due, and why
schedule.py       asks that function while the node serves, and takes the snapshot
at_stop.py        asks that function when the node of a custom machine stops
snapshotter.py    takes and publishes a snapshot, also at a snapshot mark of a shared log
for_backup.py     provides the snapshot for a backup file, also before a switch
trial_install.py  tests that a custom machine can load the snapshot that it has just written
install_check.py  the verdict of that test, which the conformance kit shares
forked.py         saves and tests a machine with `has_forkable_state` in a child process
child.py          forks that process, isolates it, and waits for it
turns.py          lets the hosts of a custom machine take snapshots one at a time
newest.py         remembers the newest snapshot in the data directory
retention.py      deletes the snapshots and log entries that are no longer retained
shared_retention.py  copies the retention between the data directory and a shared log
"""
