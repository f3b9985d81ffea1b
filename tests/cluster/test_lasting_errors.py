"""On each shared log, lasting errors end a start or a call at once.

All timeouts are longer than a test may take, so a call that is repeated fails its test.
"""

import asyncio
import secrets
import signal
from contextlib import closing

import pytest
from cluster import guarded_logs
from connect.election_clock import pause_of, step
from support.sums import Sum
from support.urls import Counter
from support.variants import usually

from dengine_sm import ClientError, CommitLogError, connect, connect_async

pytestmark = pytest.mark.slow
NEVER_S = 1000
COMMANDS = {Sum: b"add 1", Counter: Counter.add}
both_kinds = pytest.mark.parametrize("machine", usually(COMMANDS, Sum))


@pytest.fixture(scope="module", params=["postgres", "etcd", "nats"])
def log(request, tmp_path_factory):
    with getattr(guarded_logs, request.param)(tmp_path_factory.mktemp("log")) as running:
        yield running


@pytest.fixture
def url(log, tmp_path, monkeypatch):
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path))
    name = f"log_{secrets.token_hex(4)}"
    return lambda **changes: f"{log.url(name, **changes)}&timeout_s={NEVER_S}"


def mistakes(url):
    yield url(login="shop:wrong"), "authentication failed|Authorization Violation"
    yield url(ca="other.pem"), "certificate verify failed"
    yield url(login="idle:secret"), "permission"
    if url().startswith("postgres"):
        yield url().replace("/postgres?", "/typo?"), '"typo" does not exist'
    if url().startswith("nats"):
        yield url().replace("replicas=1", "replicas=3"), "not in a cluster"
        yield url(login="deaf:secret"), "violation for subscription"
        yield url(login="streamless:secret"), "not enabled"
        yield url().replace("=99000000", "=99000000000"), "insufficient storage"
        yield url(login="blind:secret"), "violation for publish.*consumer"


@both_kinds
def test_a_start_ends_with_its_cause(url, machine):
    for wrong, cause in mistakes(url):
        with pytest.raises(CommitLogError, match=cause) as caught:
            connect(machine, wrong, timeout_s=NEVER_S).serve()

        assert caught.value.is_lasting, cause


@pytest.mark.parametrize("log", ["nats"], indirect=True)
def test_a_worker_repeats_a_refused_start_less_and_less_often(url):
    with closing(connect(Sum, url(login="shop:wrong"), timeout_s=NEVER_S)) as worker:
        with pytest.raises(CommitLogError):
            worker.execute(b"add 1")
        pauses_s = []
        for _ in range(3):
            pauses_s.append(pause_of(worker))
            step(worker, pauses_s[-1] + 0.01)

    assert pauses_s[0] < pauses_s[1] < pauses_s[2] <= 5


@pytest.mark.exhaustive
async def test_an_awaited_call_and_a_reader_end_with_the_cause(url):
    for options, kind in ({}, CommitLogError), ({"readonly": True}, ClientError):
        counter = connect_async(Counter, url(login="shop:wrong"), timeout_s=NEVER_S, **options)
        with pytest.raises(kind, match=r"(?i)auth") as caught:
            await counter.query(Counter.read)
        await counter.close()

        assert caught.value.is_lasting


@pytest.mark.exhaustive
async def test_a_command_that_is_too_large_is_refused_alone(url):
    primary, worker = (connect_async(Sum, url(), timeout_s=NEVER_S) for _ in range(2))
    async with primary.serve(), worker.serve():
        for one in primary, worker:
            calls = map(one.execute, [b"echo a", bytes(17 << 20), b"echo b"])
            before, error, after = await asyncio.gather(*calls, return_exceptions=True)

            assert (before, after, error.code) == (b"a", b"b", "INVALID_ARGUMENT")
            assert error.is_lasting and error.outcome_known and " takes " in str(error)


@pytest.mark.parametrize("log", usually(["postgres", "etcd", "nats"], "etcd"), indirect=True)
@pytest.mark.parametrize("machine", usually(COMMANDS, Counter))
async def test_a_close_does_not_wait_for_silent_servers(log, url, machine, monkeypatch):
    monkeypatch.setattr("dengine_sm.node._core._FINISH_S", NEVER_S)
    try:
        with pytest.raises(TimeoutError):
            async with connect_async(machine, url(), timeout_s=NEVER_S).serve() as service:
                log.send(signal.SIGSTOP)
                while True:
                    await asyncio.wait_for(service.execute(COMMANDS[machine]), 0.5)
    finally:
        log.send(signal.SIGCONT)
