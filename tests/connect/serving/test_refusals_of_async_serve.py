"""The calls of `serve()` that an async connection to a `Machine` refuses before it opens."""

import pytest
from connect.served_machines import Shop
from support.sums import Sum

from dengine_sm import connect, connect_async
from dengine_sm._connect.calls.self_calls import SelfCallError


async def test_share_loop_is_true_or_false(tmp_path):
    connection = connect_async(Shop, tmp_path)

    with pytest.raises(TypeError, match="share_loop: expected True or False, observed 1"):
        connection.serve(share_loop=1)

    assert not connection._opener.is_serving


def test_a_machine_that_is_starting_cannot_serve_on_its_own_directory(tmp_path):
    refusals = []

    class Calling(Sum):
        def load(self, path):
            try:
                other.serve()
            except SelfCallError as exc:
                refusals.append(str(exc))
            super().load(path)

    other = connect_async(Shop, tmp_path)
    with connect(Calling, tmp_path).serve():  # the loader's trial calls `load`
        assert "serve: Calling cannot call its own node" in refusals[0]

    assert not other._opener.is_serving
