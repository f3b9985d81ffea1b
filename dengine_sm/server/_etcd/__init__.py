"""etcd's API, version 3, for the key-value machine: its gRPC services and its HTTP gateway.

The node reports version 3.7, and has its `RangeStream`. It differs from etcd in these ways:

- Every node accepts writes, whichever one is reported as leader. Nodes join and leave by starting
  and stopping. The calls for membership changes, leader transfer and downgrade are not implemented.
- The history is limited by size (`history_bytes` in `[state_machine.options]`) and needs no
  compaction. Older revisions return etcd's *compacted* error.
- A request may be 4 MiB (1.5 MiB in etcd); see `max_request_bytes`. `_large_responses.py` has the
  limits of responses.
- A transaction is refused if it continues to read after scanning 1,048,576 keys. It may be nested
  16 levels deep, and have 250,000 operations in all.
- A stream may have 20,000 watches.
- `RangeStream` returns keys in key order even if a sort target is given without a sort order.
- Watches with `progress_notify` get a notification every second while idle (10 minutes in etcd).
- `endpoint hashkv` is equal on all nodes, but differs from etcd's hash.
- `etcdctl user`, `role` and `auth` manage the same users as `dengine-sm user`.
- With authentication enabled, every call needs a user, and compaction and `auth status` need
  `root`. etcd lets anyone grant leases and compact, and etcd 3.7 answers `auth status` without a
  login. Any user can list leases; etcd requires read access to all their keys.
- A node with a `root_token` requires authentication even after `auth disable`.
- After a restart, a lease keeps its remaining TTL; etcd resets it to the full TTL.
- The JSON gateway responds only once the request body is complete, has no WebSockets, and rejects
  cross-origin requests.
- There is no quota by default (2 GiB in etcd). The quota and `dbSize` cover the state, without log
  and snapshots, and `dbSizeInUse` equals `dbSize`. The state is measured periodically, so it can
  slightly exceed the quota.
- Alarms apply to one node, and end when it restarts. The `CORRUPT` alarm only fails `/health`.
- `defrag` does not block reads or writes, and needs disk space for a snapshot and a second copy of
  the state.
- `/readyz` fails while the disk is full. `/livez` and `/readyz` ignore `verbose` and `exclude`.
- `/metrics` has only some of etcd's metrics.
- At most 64 logins from one IP address, and 512 in total, wait for their password check; more get
  `RESOURCE_EXHAUSTED`.
- A token is valid on all nodes until the password changes; etcd's tokens expire.
- A lease id that a client chooses must be positive.

A node that is cut off from its log behaves like an etcd member without a leader:

- A call or a stream with the metadata `hasleader: true` fails with `UNAVAILABLE` and `etcdserver:
  no leader`, even if the stream is open already. That is `WithRequireLeader` in Go, and the header
  `Grpc-Metadata-Hasleader` in the JSON gateway.
- A watch without it stays open, and gets the missed events when the node has reconnected. A new
  watch with all of `start_revision`, `prev_kv` and `progress_notify` waits like a linearizable
  read; etcd creates it at once.
- Writes and linearizable reads without it wait for the log, up to its `timeout_s`.
- Serializable reads, `MemberList` and `Alarm` are answered from what the node knows.
- `Status` reports leader 0, and `etcdserver: no leader` in `errors`.
"""
