"""Adapters and readers for the programs and the data of earlier releases.

`import dengine_sm` loads `api`, `arguments`, `modules` and `old`. Every other module here is
imported only when it is needed.

These parts of the first 0.1 preview work with a `DeprecationWarning`, and with some differences.
The warnings of simple renamings, and of settings that have no effect, say all there is to know.

- `ApplicationStateMachine` and `Node.query(bytes)` became `Machine`. After an exception in `apply`,
  the adapter also refuses reads until a restart.
- `KeyValueStore`, `ReadView`, `RamStore` and `get_multi` became `Engine`, `View`, `MemoryEngine`
  and `get_many`. `write` runs on the event loop even with `writes_block`.
- `KeyValueStateMachine(store, limits=)` now takes a directory and an `Engine`. Limits take effect
  when a node commits them.
- `create_file`, `create_lmdb`, `create_sqlite` and `create_rocksdb` became `NodeBuilder`. Without a
  node they refuse old engine files, and LMDB and SQLite keep no catalog of keys and do not survive
  a power failure.
- Old subclasses of `StateMachineTests` run the current checks. Update the names in
  `known_failures`, and declare `survives` to get the crash checks. A key-value machine must
  implement `kv/3`.
- `snapshot.every_bytes` sets `min_log_bytes`; `"off"` leaves the default.
- In place of `copy` and `dengine_sm.copying`, restart the node with the other backend. The old
  steps work with the embedded log, but the node rebuilds its state and does not read the copy.
  Engine files of the preview outside a data directory cannot be copied.
- With `load --resume-file`, the node keeps the progress, and the option needs a regular file.
  `dump --page` has no effect.

A `Machine` of the second 0.1 preview meets these changes:

- Each call was a log entry, which seeded `self.random`. Calls now share entries, and the seed is
  random.
- The preview's log entries and recorded histories hold calls. A test replays them in order with the
  version that was active, and compares the state once, after the last call. New histories run each
  call in the newest version, and report what that changes.
- Any bytes could be proposed. Announcements of versions now raise `TypeError`.
- `run`, `commit`, `seed`, `set_times`, `pinned`, `unpin`, `upgraded` and `settle` are deprecated,
  and commands and fields may use these names.
"""
