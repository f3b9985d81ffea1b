"""The keys that the sections of the configuration had in d706cf8."""

from __future__ import annotations

from pathlib import Path

from dengine_sm._compat.settings import Retired

_BATCHES = "the node sizes its queue and batches itself"
_TRIGGER = "the size of the log triggers snapshots, see [snapshot] min_log_bytes"
_CERTIFICATES = "the node no longer checks conformance certificates"


def _no_certificate(profile: object) -> None:
    if profile not in ("off", False):
        raise ValueError(
            f"{profile!r} cannot be enforced: {_CERTIFICATES}. Run 'dengine-sm conformance "
            "BACKEND' before you deploy, and remove this setting"
        )


NODE = {
    "max_in_flight": Retired(8192, _BATCHES),
    "max_batch_entries": Retired(4096, _BATCHES),
    "max_batch_bytes": Retired(4 << 20, _BATCHES),
    "apply_chunk_entries": Retired(1024, _BATCHES),
}
STATE_MACHINE = {
    "validate": Retired("preflight", "the node checks its backend at every start"),
    "require_certificate": Retired("off", _CERTIFICATES, convert=_no_certificate),
    "certificate": Retired(Path("certificate.json"), _CERTIFICATES),
}
SNAPSHOT = {
    "every_entries": Retired(100_000, _TRIGGER),
    "every_bytes": Retired(
        256 << 20, _TRIGGER, "min_log_bytes", lambda size: None if size == "off" else size
    ),
    "every_seconds": Retired(None, _TRIGGER),
    "cleanup_retain_count": Retired(2, "two snapshots are kept; 'dengine-sm backup' saves others"),
    "keep_log_entries": Retired(1000, "the log is kept from the oldest retained snapshot on"),
}
SERVER = {"max_message_bytes": Retired(20 << 20, to=("max_request_bytes", "max_answer_bytes"))}
