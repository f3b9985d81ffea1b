"""Carries out the steps of `rules.py` for one host: it starts and ends the member's process.

The *record* is what the keeper remembers across restarts, in the file PEERS. Its *greeting* tells
the other hosts about its state. The *counts* in the greetings reveal an old copy of a disk; see
`counts.py`. `rules.py` explains *disk id* and *founder*.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import NoReturn

import attrs

from dengine_sm._bundled.etcd import RpcError
from dengine_sm._bundled.files import remove_directory, sync_tree
from dengine_sm.errors import DEngineError, StorageError
from dengine_sm.files import sync_path
from dengine_sm_etcd._peers import program
from dengine_sm_etcd._peers.addresses import Port, joined, name_of, port_of, url_of
from dengine_sm_etcd._peers.care import Care
from dengine_sm_etcd._peers.cluster import Cluster, Quorum
from dengine_sm_etcd._peers.counts import Counts
from dengine_sm_etcd._peers.directory import Directory, Record, new_disk_id, wal_files
from dengine_sm_etcd._peers.greeting import Greeting
from dengine_sm_etcd._peers.health import Health, logger
from dengine_sm_etcd._peers.host import checked_record, listening_ip
from dengine_sm_etcd._peers.options import PeersLogOptions, route_to
from dengine_sm_etcd._peers.program import Etcd, Launch
from dengine_sm_etcd._peers.rules import (
    Answers,
    Step,
    Store,
    View,
    Wait,
    decide,
    is_old_copy,
    warning_on_founders,
)
from dengine_sm_etcd._peers.secret import Secret, new_line, read_secret
from dengine_sm_etcd._peers.streams import StreamWatch

_LOOK_S = 0.3
_IDLE_S = 1.0
_COUNT_S = 5.0
_LONGEST_PAUSE_S = 5.0
_PREPARE_POLL_S = 0.02
_FIRST_ENTRIES_BYTES = 64 << 10


class _StartError(DEngineError):
    """etcd has ended by itself."""


class _RefusedError(DEngineError):
    """The member's files must not be used again."""


class _RestartError(DEngineError):
    """The member needs a new process at once."""


class OwnMember:
    """The member of this host. The constructor checks the settings, and writes nothing.

    Args:
        options: the options of the log, with `me` filled in.
        directory: the directory that the option `data` names.
    """

    def __init__(self, options: PeersLogOptions, directory: Directory) -> None:
        self._options = options
        self._directory = directory
        self._host = options.me
        self._others = [host for host in options.hosts if host != options.me]

        self.ip = listening_ip(options)
        self.names = [name_of(self._host), name_of(route_to(self._host, options))]
        """The names in this host's certificates."""
        self.secret = read_secret(options.secret_file)
        self._program = program.program_at(program.program_path())
        self._read_record()

        self._cluster = Cluster(options, self.secret)
        self._health = Health(self._host)
        self._care = Care(options, self._cluster, self._health, directory.path)
        self._streams = StreamWatch(options, self._cluster, self._health)
        self._has_moved = asyncio.Event()
        self._has_started_member = False
        self._founders_warning = ""

    def _read_record(self) -> Record | None:
        record = checked_record(self._directory, self._host, self.secret)
        if record and self._directory.has_wal():
            self._program.require_for(self._directory.path, record.etcd_minor)
        return record

    def open(self, lock: int) -> None:
        """Load or create the record; `lock` is the descriptor that holds the directory's lock."""
        self._lock = lock
        record = self._read_record()
        if record is None:
            self._directory.set_member_aside()
            record = Record(host=self._host, disk_id=new_disk_id())

        self._record = record
        self._health.has_member = self._directory.has_wal()
        self._store(attrs.evolve(record, authorities=self.secret.authorities))

    def read_counts(self) -> None:
        """Load the counts from their file, and log a warning if it is damaged.

        Call this before `greeting`, which includes the counts.
        """
        self._counts = Counts(self._directory.counts, self._record.disk_id)

    def _store(self, record: Record) -> None:
        if record != self._record:
            self._directory.write(record)
            self._record = record

    def greeting(self) -> Greeting:
        """Return what the keeper tells the others."""
        return Greeting(
            host=self._host,
            hosts=self._options.hosts,
            disk_id=self._record.disk_id,
            founders=self._record.founders,
            authorities=self.secret.authorities,
            etcd_version=self._program.version,
            may_found=self._record.may_found,
            has_member=self._health.has_member,
            problem=self._health.problem,
            warning=self._founders_warning or self._health.warning,
            counts=self._counts.known,
        )

    def move_to(self, ip: str) -> None:
        """Listen on another IP address from now on; a running member is restarted there."""
        self.ip = ip
        self._has_moved.set()

    async def run(self) -> None:
        """Start the member whenever it may run, until this is cancelled."""
        async with self._cluster:
            while True:
                try:
                    await self._step()
                except _RefusedError as exc:
                    self._health.report(str(exc), has_member=False)
                    await asyncio.Future()  # the keeper stays, so that `status` shows the remedy
                except _RestartError as exc:
                    logger.warning(
                        "%s: its keeper restarts its member, because %s", self._host, exc
                    )
                except (DEngineError, RpcError, OSError) as exc:
                    self._health.report_failure(exc)
                    await asyncio.sleep(min(self._health.failures * _IDLE_S, _LONGEST_PAUSE_S))

    async def _step(self) -> None:
        view, quorum = await self._look()
        await self._counts.update(view.others.values(), votes=False)

        match decide(view):
            case Store(record):
                self._store(record)
            case Wait(reason):
                self._health.report(reason, has_member=False)
                await asyncio.sleep(_IDLE_S if view.record.founders else _LOOK_S)
            case Step.RENEW:
                self._directory.set_member_aside()
                self._store(self._record.renewed())
                self.read_counts()
            case Step.PREPARE:
                await self._prepare()
            case Step.JOIN:
                assert quorum is not None
                remove_directory(self._directory.member)  # of an earlier attempt; it has no WAL
                members = await self._cluster.add_learner(self._host, quorum)
                await self._run_etcd(program.joining(members))
            case Step.REFUSE:
                self._refuse_old_copy()
            case Step.RESUME:
                await self._run_etcd(program.resuming(self._host))

    def _refuse_old_copy(self) -> NoReturn:
        # Store that this is an old copy. At a later start, the hosts that know so may be silent.
        with suppress(StorageError):
            self._store(attrs.evolve(self._record, is_rolled_back=True))

        has_run = self._has_started_member
        when = "Its member has run meanwhile, so" if has_run else "If its member has run meanwhile,"
        raise _RefusedError(
            f"{self._directory.path} is damaged or an old copy: another host has seen a later "
            f"state of it. {when} first run 'dengine-sm peers status URL --verify', and check "
            f"that the others agree. {self._directory.remedy(self._host)}"
        )

    async def _greet_others(self) -> Answers:
        answers = await self._cluster.greet_all(self._others)

        warning = warning_on_founders(self._record, answers)
        if warning and warning != self._founders_warning:
            logger.warning("%s: %s", self._host, warning)
        self._founders_warning = warning
        return answers

    async def _look(self) -> tuple[View, Quorum | None]:
        record = self._record
        is_founder = record.founders.get(self._host) == record.disk_id
        may_join = record.founders and not (record.has_run or is_founder)
        counts = self._counts.known
        answers, quorum = await asyncio.gather(
            self._greet_others(),
            self._cluster.quorum(self._others if may_join else []),
        )

        view = View(
            record=record,
            has_wal=self._directory.has_wal(),
            hosts=self._options.hosts,
            etcd_minor=self._program.minor,
            others=answers,
            members=quorum.members if quorum else None,
            voting=quorum.voting if quorum else (),
            counts=counts,
            codes=self._directory.codes(),
        )
        return view, quorum

    def _launch(self, origin: Sequence[str]) -> Launch:
        bound = joined(self.ip, port_of(self._host))
        return Launch(
            program=self._program,
            host=self._host,
            data=self._directory.member,
            client_url=url_of(bound, Port.CLIENT),
            raft_url=url_of(bound, Port.RAFT),
            quota_bytes=self._options.quota_bytes,
            origin=origin,
        )

    @asynccontextmanager
    async def _running(self, launch: Launch, secret: Secret) -> AsyncIterator[Etcd]:
        self._health.report_no_majority()
        with secret.pem_files(self.names) as files:
            async with program.running(launch, files, self._lock) as etcd:
                yield etcd

    async def _prepare(self) -> None:
        """Create a founder's WAL, without letting its member vote yet.

        etcd runs only briefly, with a certificate that no other member trusts.
        """
        new_directory = self._directory.new_member
        remove_directory(new_directory)
        any_port = f"https://{joined(self.ip, 0)}"
        launch = self._launch(program.founding(self._record.founders))
        launch = attrs.evolve(launch, data=new_directory, client_url=any_port, raft_url=any_port)

        async with self._running(launch, Secret([new_line()])) as etcd:
            while not self._names_all_founders():
                if etcd.ended.done():
                    raise _StartError(etcd.cause)
                await asyncio.sleep(_PREPARE_POLL_S)

        sync_tree(new_directory)
        remove_directory(self._directory.member)  # of an earlier attempt; it has no WAL
        new_directory.rename(self._directory.member)
        sync_path(self._directory.path)

    def _names_all_founders(self) -> bool:
        """Tell whether the new WAL has its first entries, which name the founders.

        This reads the file, because etcd answers no call while it has no leader.
        """
        for path in wal_files(self._directory.new_member):
            with path.open("rb") as file:
                entries = file.read(_FIRST_ENTRIES_BYTES)
            return all(
                url_of(host, Port.RAFT).encode() in entries for host in self._record.founders
            )
        return False

    async def _run_etcd(self, origin: Sequence[str]) -> None:
        """Run the member until it ends; raise unless it may be started again at once.

        If the installed etcd has changed, this starts nothing, so that the keeper decides again.
        """
        # A package manager may have replaced the program since the last start.
        decided_for = self._program
        self._program = await asyncio.to_thread(program.program_at, decided_for.path)
        self._program.require_for(self._directory.path, self._record.etcd_minor)
        if self._program != decided_for:
            return

        self._has_moved.clear()
        async with self._running(self._launch(origin), self.secret) as etcd:
            self._has_started_member = True
            watches = self._tend(), self._count(), self._watch_streams(etcd), self._watch_address()
            duties = [*map(asyncio.create_task, watches)]
            try:
                await asyncio.wait([*duties, etcd.ended], return_when=asyncio.FIRST_COMPLETED)
            except asyncio.CancelledError:
                for duty in duties:
                    duty.cancel()
                await self._care.hand_over()
                await etcd.terminate()
                raise

            ended = [duty for duty in duties if not duty.cancel()]
            for duty in ended:
                duty.result()
        self._explain_end(etcd)

    def _explain_end(self, etcd: Etcd) -> None:
        directory = self._directory
        remedy = directory.remedy(self._host)
        if etcd.is_removed:
            raise _RefusedError(
                f"{directory.path} has the data of a member that was removed. To join again, stop "
                "its application and keeper, move everything out of there, and start them again"
            )

        minor = self._record.etcd_minor or 0
        if etcd.is_rolled_back:
            self._refuse_old_copy()
        elif self._record.has_run and not directory.has_wal():
            logger.warning("%s: the files of its member have vanished", self._host)
        elif -etcd.ended.result() in (signal.SIGKILL, signal.SIGTERM):
            logger.warning("%s: its member was killed", self._host)
        elif etcd.blames_host or not directory.has_wal():
            raise _StartError(etcd.cause)
        elif self._program.minor < minor:
            raise _StartError(f"this etcd is too old for its data; install 3.{minor} again")
        elif 0 < minor < self._program.minor:
            raise _StartError(
                f"{etcd.cause}. The upgrade has failed: {program.before_upgrade(minor)}"
            )
        else:
            raise _StartError(f"{etcd.cause}. If this lasts, its files are damaged. {remedy}")

    async def _count(self) -> None:
        """Exchange counts while the member runs; raise if they show that this is an old copy."""
        loop = asyncio.get_running_loop()
        while True:
            began_s = loop.time()
            answers = await self._greet_others()
            if is_old_copy(self._record.disk_id, self._counts.known, answers):
                self._refuse_old_copy()

            # Raise the count only once `has_run` is set. The counts may be lost together with the
            # WAL, and only with `has_run` does the keeper then take a new disk id. Under its old
            # id, the disk would look like an old copy.
            votes = self._record.has_run and await self._cluster.votes(self._host)
            await self._counts.update(answers.values(), votes=votes)
            await asyncio.sleep(began_s + (_COUNT_S if votes else _IDLE_S) - loop.time())

    async def _tend(self) -> None:
        """Check the running member again and again; return if it has run and its WAL is gone."""
        while self._directory.has_wal() or not self._record.has_run:
            await self._care.check(self._record_run)
            await asyncio.sleep(_LOOK_S if self._health.problem else _IDLE_S)

    async def _watch_streams(self, etcd: Etcd) -> NoReturn:
        raise _RestartError(await self._streams.until_stuck(etcd.pid, self._program.minor))

    async def _watch_address(self) -> NoReturn:
        await self._has_moved.wait()
        raise _RestartError("the host has a new address")

    def _record_run(self) -> None:
        self._store(attrs.evolve(self._record, has_run=True, etcd_minor=self._program.minor))
