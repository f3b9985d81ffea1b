"""`is_lasting` reaches every caller, and ends its retries. A repeated call outlasts its test."""

import pickle
import subprocess

import pytest
from releases.processes import LAST_RELEASE, Release
from support.sums import Brittle, Sum
from support.urls import Counter
from support.urls import url as url
from support.wallets import node_of, wallet

from dengine_sm import (
    ClientError,
    CommitLogError,
    DEngineError,
    ProposalOutcomeUnknown,
    StorageError,
    connect,
)
from dengine_sm.client import Client
from dengine_sm.node._internal import core_of
from dengine_sm.server import NodeServer

NEVER_S = 1000
REFUSAL = CommitLogError("the cause", is_lasting=True)


def fail_appends(node, patch, *errors):
    """Fail each append with the next error; the last one stays."""
    left = [*errors]

    async def append(batch):
        batch.fail(left.pop(0) if left[1:] else left[0])

    patch.setattr(core_of(node).log, "append", append)


def test_the_field_is_false_by_default_and_is_pickled():
    errors = StorageError(""), CommitLogError(), REFUSAL, ClientError("", code="", is_lasting=True)

    assert [one.is_lasting for one in pickle.loads(pickle.dumps(errors))] == [0, 0, 1, 1]


@pytest.mark.parametrize(("machine", "call"), [(Sum, b"add 1"), (Counter, Counter.add)])
def test_it_ends_a_call_whose_outcome_is_known_unless_an_attempt_was_lost(tmp_path, machine, call):
    with (
        connect(machine, tmp_path, timeout_s=NEVER_S).serve() as primary,
        connect(machine, tmp_path, timeout_s=NEVER_S).serve() as worker,
        pytest.MonkeyPatch.context() as patch,
    ):
        primary.execute(call), worker.execute(call)
        for caller, first, is_known in (
            (primary, CommitLogError("passing"), True),
            (worker, REFUSAL, True),
            (worker, ProposalOutcomeUnknown("lost"), False),
        ):
            fail_appends(primary._dispatcher().worker.node, patch, first, REFUSAL)
            with pytest.raises(ClientError, match="the cause") as caught:
                caller.execute(call)

            assert (caught.value.is_lasting, caught.value.outcome_known) == (True, is_known)


@pytest.mark.slow
def test_a_command_that_is_too_large_is_refused_at_once(url):
    with connect(Sum, url, timeout_s=NEVER_S).serve() as primary:
        limit = core_of(primary._dispatcher().worker.node).log.max_append_bytes
        with pytest.raises(ClientError, match=f"takes {limit}") as caught:
            primary.execute(bytes(limit + 1))

    assert caught.value.is_lasting and caught.value.outcome_known


async def test_a_client_tries_its_other_servers(tmp_path):
    async with (
        node_of(wallet(1), tmp_path / "a") as one,
        node_of(wallet(1), tmp_path / "b") as two,
        NodeServer(one) as first,
        NodeServer(two) as second,
        Client(first.address, second.address, timeout_s=NEVER_S) as client,
    ):
        with pytest.MonkeyPatch.context() as patch:
            fail_appends(one, patch, REFUSAL)
            session = await client.open_session()
            assert (await session.propose(b"1")).succeeded

            for error in CommitLogError("passing"), REFUSAL:
                fail_appends(two, patch, error)
                with pytest.raises(ClientError) as caught:
                    await client.apply([b"1"])
                assert caught.value.is_lasting == error.is_lasting

            fail_appends(two, patch, ProposalOutcomeUnknown("lost"), REFUSAL)
            with pytest.raises(ProposalOutcomeUnknown, match="the cause") as caught:
                await session.propose(b"1")
            assert caught.value.is_lasting


def test_a_storage_error_of_apply_is_not_replayed_again_and_again(tmp_path):
    with connect(Brittle, tmp_path, timeout_s=NEVER_S).serve() as primary:
        with pytest.raises(ClientError):
            primary.execute(b"storage")
        with pytest.raises(DEngineError, match="StorageError") as caught:
            primary.query(b"total")

        assert caught.value.is_lasting
        assert primary._dispatcher().router.election.failures.gave_up_ms is not None


MIXED = """
import sys
from dengine_sm import ClientError, CommitLogError, SimpleStateMachine, connect
from dengine_sm.node._internal import core_of

class Echo(SimpleStateMachine):
    def apply(self, command): return command
    def query(self, query): return query
    def save(self, path): path.touch()
    def load(self, path): pass

with connect(Echo, sys.argv[1], timeout_s=3) as echo:
    if not sys.argv[2:]:
        echo.serve()
    state = echo._dispatcher().worker
    if node := state.node:
        (refusal := CommitLogError("the cause")).is_lasting = True
        core_of(node).proposer.refuse(refusal)
        print(state.directory.socket, flush=True)
        sys.stdin.read()
    else:
        for one in echo, connect(Echo, f"unix:{sys.argv[2]}", timeout_s=3):
            try:
                one.execute(b"a")
            except ClientError as error:
                print(error.code, error.outcome_known, "the cause" in str(error))
"""


@pytest.mark.slow
@pytest.mark.exhaustive
def test_standbys_and_primary_workers_of_the_last_release_understand_a_refusal(tmp_path):
    releases, pipe = (
        [Release(), Release.from_history(tmp_path / "old", LAST_RELEASE)],
        subprocess.PIPE,
    )
    (program := tmp_path / "program.py").write_text(MIXED)
    for name, (primary, worker) in {"a": releases, "b": releases[::-1]}.items():
        words = [*primary.python, program, tmp_path / name]
        with subprocess.Popen(words, stdin=pipe, stdout=pipe, text=True) as running:
            ended = worker.run(program, tmp_path / name, running.stdout.readline().strip())

        assert ended.stdout == "FAILED_PRECONDITION True True\n" * 2, ended.stderr
