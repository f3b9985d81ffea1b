"""The option `keep_history` can no longer be turned off."""

import pytest
from dengine_sm_nats.options import NatsLogOptions


def test_only_true_is_accepted():
    assert NatsLogOptions(keep_history=True) == NatsLogOptions()

    with pytest.raises(ValueError, match=r"remove the option, and set \[history\] max_bytes"):
        NatsLogOptions(keep_history=False)
