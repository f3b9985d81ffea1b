"""The checks over an installed log, which `dengine-sm conformance --log` gives to pytest."""

from __future__ import annotations

import pytest

from dengine_sm.conformance._log_store.subject import StoreSubject, installed_store
from dengine_sm.conformance._log_store.suite import LogStoreTests


class TestLog(LogStoreTests):
    """The checks over the log that `--dengine-sm-commit-log` names."""

    @pytest.fixture
    def store_subject(self, request: pytest.FixtureRequest) -> StoreSubject:
        """Return its store."""
        option = request.config.getoption
        return installed_store(
            option("--dengine-sm-commit-log"), option("--dengine-sm-commit-log-option")
        )
