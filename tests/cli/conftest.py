"""Setup for the tests of this folder."""

from connect.conftest import without_other_tests  # noqa: F401 - a fixture
