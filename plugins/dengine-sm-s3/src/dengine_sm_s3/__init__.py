"""The backup target of dengine-sm for S3 and other object storage."""

from __future__ import annotations

from dengine_sm import BackupBackend, hookimpl
from dengine_sm_s3._target import ObjectStoreTarget

__all__ = ["ObjectStoreTarget"]


@hookimpl
def dengine_sm_backup_targets() -> list[BackupBackend]:
    """Register the target."""
    summary = "object storage; only S3 is tested"
    return [BackupBackend("s3", ObjectStoreTarget, summary, schemes=("s3", "gs", "az"))]
