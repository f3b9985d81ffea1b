"""Calls that a custom state machine makes to connections, from its own thread."""

import asyncio
from contextlib import ExitStack

import pytest
from connect.custom_connections import data as data
from connect.custom_connections import where as where
from support.sums import Sum
from support.urls import url as url

from dengine_sm import ClientError, DEngineError, QueryError, connect, connect_async

REFUSAL = "Calling cannot call its own node .* would wait for itself"


def calling(method, call):
    """Return a machine that makes a call in one method, unless its state is empty."""

    def with_call(self, argument):
        answer = getattr(Sum, method)(self, argument)
        if self.total:
            call()
        return answer

    return type("Calling", (Sum,), {method: with_call, "__module__": __name__})


def test_each_call_that_would_wait_for_the_machine_is_refused(where):
    machine = calling("query", lambda: calls.pop()())
    awaited = connect_async(machine, where)

    async def watch():
        await anext(awaited.watch(b"total"))

    with (
        connect(machine, where).serve() as own,
        connect(machine, where).serve() as second,
        ExitStack() as stack,
    ):
        awaited.serve()
        stack.callback(lambda: asyncio.run(awaited.close()))
        next(begun := own.watch(b"total"))
        own.execute(b"add 1")
        calls = [
            lambda: own.execute(b"add 1"),
            lambda: own.query(b"total"),
            lambda: next(own.watch(b"total")),
            lambda: next(begun),
            own.close,
            lambda: second.execute(b"add 1"),
            lambda: asyncio.run(awaited.execute(b"add 1")),
            lambda: asyncio.run(awaited.query(b"total")),
            lambda: asyncio.run(watch()),
        ]
        while calls:
            with pytest.raises(QueryError, match=REFUSAL):
                own.query(b"total")

        assert own.execute(b"add 1") == b"2"


def test_a_call_in_apply_stops_the_node_also_at_a_replay(where, caplog):
    def call():
        with connect(machine, where).serve() as second:
            second.query(b"total")

    with connect(machine := calling("apply", call), where).serve() as own:
        with pytest.raises(ClientError, match=REFUSAL):
            own.execute(b"add 1")
        with pytest.raises(ClientError, match=f"cannot start.*{REFUSAL}"):
            own.query(b"total")

    assert 'second.query(b"total")' in caplog.text


@pytest.mark.slow
def test_a_call_in_apply_through_the_node_of_a_client_fails_too(url):
    machine = calling("apply", lambda: client.query(b"total"))

    with (
        connect(machine, url).serve() as own,
        connect(machine, url) as client,
        pytest.raises(ClientError, match=f"Calling has raised ClientError.*{REFUSAL}"),
    ):
        own.execute(b"add 1")


def test_a_call_in_save_does_not_hold_up_the_stop(data, caplog):
    with connect(calling("save", lambda: own.query(b"total")), data).serve() as own:
        own.execute(b"add 1")

    assert "would wait for itself" in caplog.text


def test_a_call_in_load_is_named_at_the_start(data):
    with connect(Sum, data).serve() as earlier:
        earlier.execute(b"add 1")
    own = connect(calling("load", lambda: own.query(b"total")), data)

    with pytest.raises(DEngineError, match=r"cannot load the sound snapshot.*wait for itself"):
        own.serve()


def test_a_call_in_the_loaders_trial_is_refused(data):
    class Calling(Sum):
        def __init__(self):
            own.query(b"total")

    with pytest.raises(DEngineError, match=REFUSAL):
        (own := connect(Calling, data)).serve()


def test_calls_that_do_not_wait_for_the_machine_work(data):
    seen = []
    machine = calling(
        "apply", lambda: seen.append((other.query(b"total"), own.status()["backend"]))
    )

    with connect(machine, data).serve() as other, connect(machine, data / ".inner").serve() as own:
        own.execute(b"add 1")

    assert seen == [(b"0", "Calling")]
