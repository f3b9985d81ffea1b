"""What a custom machine may offer: async start and stop, reproducible snapshots, `get_many`."""

import threading

import pytest
from conformance.plugins.broken_tallies import (
    WORKLOAD,
    InOrderOfArrival,
    InOrderOfHashes,
    ReadsOneByOne,
    SortsTheKeys,
    WithTheTime,
    subject_of,
)
from conformance.trials import ShortTrial, after
from simulation.store import Servers, Store
from support.polling import until_async
from support.tallies import Tally

from dengine_sm import (
    NodeBuilder,
    NodeConfig,
    StateDivergenceError,
)
from dengine_sm._base.codec import decode
from dengine_sm.config import NodeSection
from dengine_sm.conformance import StateMachineTests
from dengine_sm.conformance._subject.observers import NEEDS_THREADS, observe
from dengine_sm.conformance._suite import CHECKS
from dengine_sm.log._records import pack_state
from dengine_sm.log.shared import SharedLog


@pytest.mark.slow
class TestTally(StateMachineTests):
    workload = WORKLOAD
    repeats = "apply_[145]|snap_2"  # the machines of test_custom.py and the manual pass them

    @pytest.fixture
    def open_state_machine(self):
        return Tally


@pytest.mark.slow
@pytest.mark.parametrize(
    ("machine", "clause"),
    [
        (InOrderOfArrival, "SNAP-3"),
        (InOrderOfHashes, "SNAP-3"),
        (WithTheTime, "SNAP-3"),
        (SortsTheKeys, "READ-2"),
        (ReadsOneByOne, "READ-2"),
    ],
)
def test_the_kit_finds_a_false_offer(machine, clause, tmp_path, fork_server):
    trial = ShortTrial(subject_of(machine), tmp_path, fork_server)

    with pytest.raises(pytest.fail.Exception, match=f"^{clause} is broken"):
        CHECKS[clause](None, trial)


class AppliesNotBesideARead(Tally):
    """As with a database that its readers lock, applying fails once another thread has read."""

    is_locked = False

    def len(self):
        self.is_locked |= threading.current_thread() is not threading.main_thread()
        return super().len()

    async def apply_chunk(self, chunk):
        if self.is_locked:
            raise OSError("locked")
        return await super().apply_chunk(chunk)


class NeverApplies(AppliesNotBesideARead):
    is_locked = True


class AppliesNotAfterARead(AppliesNotBesideARead):
    def len(self):
        self.is_locked = True
        return super().len()


@pytest.mark.parametrize("machine", [AppliesNotBesideARead, NeverApplies, AppliesNotAfterARead])
def test_a_failed_chunk_says_whether_it_needs_the_readers(machine, tmp_path):
    def run(trial):
        with trial.case([[(b"a", 0)]]) as case:
            observe(case)

    (finding,), _ = after(run, subject_of(machine), tmp_path)

    assert finding.what == "apply_chunk fails"
    assert (NEEDS_THREADS in finding.history) == (machine is AppliesNotBesideARead)


@pytest.fixture
def records():
    return []


@pytest.fixture
def node_of(tmp_path, records):
    servers = Servers()
    servers.records = records

    def node_of(name, machine):
        log = SharedLog(tmp_path / name / "log", Store(servers))
        config = NodeConfig(NodeSection(name=name, data_dir=tmp_path / name))
        return NodeBuilder(config).state_machine(machine).commit_log(log).build()

    return node_of


def checksums_in(records):
    return [one for one in records if one.kind == "state" and type(decode(one.data)[1]) is int]


async def told(records, count):
    await until_async(lambda: len(checksums_in(records)) >= count)


class Miscounts(Tally):
    step = 2


class Undeclared(Tally):
    has_reproducible_snapshots = False


class Upgraded(InOrderOfArrival):
    snapshot_format = "tally/2"
    same_commands_as = ("tally/1",)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("third", "diverges"),
    [(Tally, False), (Miscounts, True), (Undeclared, False), (Upgraded, False)],
)
async def test_a_cluster_stops_only_a_node_whose_comparable_snapshot_differs(
    node_of, records, third, diverges
):
    async with node_of("a", Tally) as a, node_of("b", Tally) as b, node_of("c", third) as c:
        await a.propose_many([b"h", b"a"])
        await a.take_snapshot()
        await told(records, 2 if third is Upgraded else 3)  # new code saves only after its switch

        assert [await node.read(b"a") for node in (a, b)] == [b"1", b"1"]
        if diverges:
            with pytest.raises(StateDivergenceError):
                await c.wait_stopped()
        else:
            assert await c.read(b"a") == b"1"


async def test_a_snapshot_of_a_node_that_declares_nothing_is_no_divergence(node_of, records):
    class Earlier(InOrderOfArrival):
        has_reproducible_snapshots = False

    async with node_of("old", Earlier) as old:
        await old.propose_many([b"h", b"a"])
        await old.take_snapshot()
        mark = checksums_in(records)[0]
        declared = pack_state("other", decode(mark.data)[1], bytes(32) + b"tally/1.")
        records.append(mark._replace(position=len(records) + 1, data=declared))

        async with node_of("new", Tally) as new:
            assert (await new.read(b"a"), new.status().failure) == (b"1", None)
            assert new.status().first_index == 3  # it has installed the snapshot


def test_a_declared_checksum_names_no_mark_of_an_earlier_release():
    assert decode(pack_state("a", 0, bytes(32) + b"tally/1."))[1] < 0
    assert decode(pack_state("a", 7, bytes(32)))[1] == 7
