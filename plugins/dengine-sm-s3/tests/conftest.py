"""Setup for the tests of the S3 target."""

import pytest


def pytest_itemcollected(item):
    """Leave the kit's longest check on moto to a longer run; it also runs on MinIO."""
    if (item.path.name, item.name) == ("test_s3_target.py", "test_a_restored_node_equals_its_twin"):
        item.add_marker(pytest.mark.exhaustive)
