"""The test class that `dengine-sm conformance --backup` runs on the target at a URL."""

from __future__ import annotations

import pytest

from dengine_sm.conformance._backup_target.subject import Open, open_scratch
from dengine_sm.conformance._backup_target.suite import BackupTargetTests
from dengine_sm.conformance._log_store.trial import random_name


class TestTarget(BackupTargetTests):
    """The checks, applied to the target that `--dengine-sm-backup-target` names."""

    @pytest.fixture
    def open_backup_target(self, request: pytest.FixtureRequest) -> Open:
        """Return a function that opens backups whose names begin with a new scratch name."""
        url = request.config.getoption("--dengine-sm-backup-target")
        stem = random_name()
        request.node.user_properties.append(("scratch_backups", [f"{stem}*"]))
        return lambda name: open_scratch(url, stem + name)
