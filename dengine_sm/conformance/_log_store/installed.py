"""The test class that `dengine-sm conformance --log` runs on an installed log.

One option must contain `{scratch}`, which stands for a new name: `scratch` and 12 hexadecimal
digits. The command first opens two scratch logs, and exits with code 3 if both names select the
same log. Before a check writes, it refuses a log that has records, members or a manifest. Looking
for records calls `tail`, which may add a barrier record.

The protocol cannot delete a log, so a full run leaves 17 of them on the servers. Most hold a few
kilobytes in `quick`; two hold the largest record and the largest chunk.
"""

from __future__ import annotations

import pytest

from dengine_sm.conformance._log_store.subject import StoreSubject, installed_store
from dengine_sm.conformance._log_store.suite import LogStoreTests


class TestLog(LogStoreTests):
    """The checks, applied to the log that `--dengine-sm-commit-log` names."""

    @pytest.fixture
    def store_subject(self, request: pytest.FixtureRequest) -> StoreSubject:
        """Return the store of the installed log that the command line names."""
        option = request.config.getoption
        return installed_store(
            option("--dengine-sm-commit-log"), option("--dengine-sm-commit-log-option")
        )
