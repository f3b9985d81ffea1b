"""The retentions and caches of `soak.py`, which are so small that they fill within minutes."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

from dengine_sm.config import (
    HistorySection,
    LogSection,
    NodeConfig,
    NodeSection,
    ServerSection,
    SnapshotSection,
    StateMachineSection,
)

_MIB = 1 << 20

BACKENDS: dict[str, dict[str, int]] = {
    "sqlite": {"cache_bytes": _MIB // 4, "checkpoint_bytes": _MIB},
    "rocksdb": {"block_cache_bytes": 2 * _MIB, "write_buffer_bytes": _MIB // 2},
    "lmdb": {},
    "file": {},
}
"""The options that scale down the caches of each backend."""

_FIXED_CACHES = (
    ("dengine_sm.storage._store", "_RECENT_BYTES", 2 * _MIB),
    ("dengine_sm.storage._pages", "_CACHED_BYTES", 2 * _MIB),
    ("dengine_sm.application._containers.btree", "_CACHED_PAGES", 128),
    ("dengine_sm.application._containers.layout", "_CACHE_BYTES", _MIB // 16),
    ("dengine_sm._connect.application.feed", "_KEPT_BYTES", _MIB // 2),
    ("dengine_sm_rocksdb._deletes", "_MOST_KEYS", 256),
    ("dengine_sm_rocksdb._limits", "ROW_CACHE_BYTES", _MIB),
)
"""The module, the constant and the soak's value for each cache that has no setting."""

ETCD_FLAGS = "--snapshot-count=2000", "--max-wals=1", "--max-snapshots=1"
POSTGRES_SETTINGS = {
    "shared_buffers": "16MB",
    "min_wal_size": "32MB",
    "max_wal_size": "64MB",
    "checkpoint_timeout": "1min",
}


def shrink_fixed_caches() -> None:
    """Scale down the caches of this process. It must not have opened a state yet."""
    for module_name, constant, small in _FIXED_CACHES:
        package = module_name.partition(".")[0]
        if not find_spec(package):
            continue  # RocksDB's binding does not install on every Python

        full = getattr(import_module(module_name), constant)

        # Other modules may have imported the constant by its name.
        for name, module in sys.modules.copy().items():
            if name.startswith("dengine_sm") and vars(module).get(constant) is full:
                setattr(module, constant, small)


def node_config(name: str, where: Path | str, backend: str, full_caches: bool) -> NodeConfig:
    """Return the configuration of a service on a directory, or on the URL of a shared log."""
    if isinstance(where, Path):
        node = NodeSection(data_dir=where)
        log = LogSection(options={"segment_bytes": _MIB})
    else:
        node = NodeSection(name=name)
        log = LogSection(url=where)

    options = {} if full_caches else BACKENDS[backend]
    return NodeConfig(
        node=node,
        log=log,
        state_machine=StateMachineSection(backend=backend, options=options),
        snapshot=SnapshotSection(min_log_bytes=_MIB),
        history=HistorySection(max_age_s=180, max_bytes=32 * _MIB),
        server=ServerSection(enabled=False),
    )
