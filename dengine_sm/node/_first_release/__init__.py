"""Reads and migrates what release d706cf8, the first 0.1 preview, stored.

    log/META, log/entries/       `dengine-sm-embedded-log` version 1: `DSMS` segments with CRC-32;
                                 key-value commands are `kv/1`
    snapshots/*.dsnap            `DSNP` version 1: a Zstandard tar archive with SHA-256, of
                                 `kv-portable/1` or an application's records
    state_machine/               the backend's files, which are not read
    application.*                of an `ApplicationStateMachine`; see `application.py`
    dengine.STREAM.log           NATS subject, `nats-log/1`: `DSML`, CRC-32C, CBOR `[1, kind, ...]`
    STREAM-snapshots             NATS bucket, `nats-snapshots/1`: `.dsnap` files
    STREAM-snapshot-record       NATS bucket: CBOR `[1, stream id, archives]`

A node checks the whole log and the newest intact snapshot, and replays them by the old rules. It
writes one snapshot into `upgrade-in-progress/`, verifies it, and loads it into the state machine.
It then moves the original files to `before-upgrade/`.

In a cluster, the first node converts the newest snapshot and the later messages in its data
directory; if they are damaged, it stops and leaves the stream unchanged. It then fences the old
nodes, uploads the new snapshot, downloads it to verify the checksum, and publishes it.
"""

UPGRADING = "upgrade-in-progress"
