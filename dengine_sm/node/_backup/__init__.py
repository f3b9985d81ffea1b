"""Continuous backup: its targets, its format, and the code that writes and reads it.

A node has a `shipper`, whose thread calls the `schedule`. The schedule runs the `rounds`, each of
which uploads the new log entries with the `writer`. The writer asks `ownership` before it writes.
Between rounds, `snapshots_and_checks` uploads snapshots and checks the backup, and then `merging`
and `expiry` delete the objects that newer ones replace. That work between rounds is called upkeep.
To ship something is to upload it to the backup. `layout` defines the terms branch, range, part,
backup mark, fence and closing object.

With `auto_restore`, an idle round makes one read, to look for the fence of a successor, which is a
node that takes the backup over. `takeover` describes the handover.

While commits arrive, each round makes one upload and two reads. About once a minute, the node lists
the backup, and merges the uploads into objects of up to 4 MiB. It deletes an object only after it
has uploaded and read back another that covers it. It merges only its own branch, and
only while it runs, so up to about a hundred uploads stay unmerged when another directory takes
over. If every process lives for less than a minute, nothing is merged. A start with `auto_restore`
stays quick, because the node uploads a snapshot after 32 takeovers, or when earlier branches have
more than 90 log objects after the newest snapshot.

The check that lists the backup also looks for every object that the newest state needs, without
reading it. If such an object has vanished, the node sets `error` and a `shipped_index` of 0 in its
`BackupStatus`, and uploads a new snapshot. If only older objects have vanished, it logs a warning.
The node also takes a snapshot if the newest snapshot is five days old.

A directory with data starts and serves while its target is out of reach or has been emptied. A
failed request is repeated for 3 s before it counts as an outage, which is logged once. Clock ticks
do not count as lag. After a restart during an outage, `lag_entries` counts every entry since the
first, because only the target can confirm what it has; `lag_s` counts from the start, or from the
beginning of the outage if the previous process had noticed it.

A node that stops waits up to 10 s to upload the log, to finish its first check, and to upload a
snapshot that a restore needs or that is overdue. If that is not enough, it logs an error. It waits
only 1 s during an outage, or for any other snapshot, which the next start uploads.

Memory does not grow with the state: about 14 MiB for the pieces that are being sent, 8 MiB for
uploads that wait to be merged, and one file of the log, 32 MiB by default. A command of more than 4
MiB needs a few times its own size.
"""
