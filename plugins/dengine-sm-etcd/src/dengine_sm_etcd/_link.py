"""Calls to an etcd cluster: the choice of a member, and failover.

A follower forwards a write to its leader. If the leader has died, etcd lets the caller wait for
seven seconds, though a new leader is elected in one or two. So while a call stalls, the link probes
all members for their Raft term, and gives the call up as soon as a member shows a newer term.

A probe is a linearizable read of the log's *head key*, whose value identifies the log. A learner
refuses such a read, and grpc-proxy does not answer it from its cache. The answer shows the
endpoint's `Home`: which cluster and log are behind it. Calls use only a connection that has passed
a probe, and a probe that times out ends its connection. A *survey* probes all endpoints at once.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import suppress
from typing import Any

from dengine_sm._bundled.etcd import ClientCall, RpcError, pb
from dengine_sm.errors import CommitLogError, DataLossError
from dengine_sm.log.store import StoreUnavailableError
from dengine_sm_etcd._endpoint import LEARNER, Endpoint
from dengine_sm_etcd._identity import Answer, Home, Survey

_STALL_S = 0.2
_PROBE_PAUSE_S = 0.03
_GRACE_S = 0.5
"""How much later than another member the member in use may answer a probe, and still be kept."""
_SEARCH_S = 2.0
_PROBE_S = 4.0
"""The timeout of a probe.

It includes connecting, so the link never waits for the long pauses between TCP's later SYNs.
"""
_CALL_S = 8.0
"""The timeout of a call. It is longer than etcd's own timeout, whose message says more."""
_RETURN_S = 60.0
"""How long `prefer` avoids a member that has failed.

A probe is not enough to trust the member again, because it may answer probes and fail other calls.
"""

logger = logging.getLogger("dengine_sm.log")


class Link:
    """Sends each call to one working member of the cluster that holds the log.

    Args:
        endpoints: the connections to the members.
        head_key: the key whose value identifies the log.
    """

    def __init__(self, endpoints: Iterable[Endpoint], head_key: bytes) -> None:
        self._endpoints = {endpoint.address: endpoint for endpoint in endpoints}
        self._head_request = pb.RangeRequest(key=head_key)
        self._home = Home(0, b"")
        self.current: Endpoint | None = None
        self._failed: Endpoint | None = None
        self._failed_s = 0.0
        self._failed_term = 0
        self._term = 0
        self._calls: dict[asyncio.Timeout, float] = {}
        """The timers of the calls under way, each with its start time; the oldest comes first."""
        self._probes: dict[Endpoint, asyncio.Task[Answer | CommitLogError]] = {}
        self._stream: ClientCall | None = None
        self._watchdog: asyncio.Task[None] | None = None
        self._is_closed = False

    async def open(self, identity: str) -> bytes:
        """Choose the cluster, and return the value of its head key; empty if it has no log.

        Args:
            identity: the identity of the log of which the node has data; may be empty.
        """

        def is_expected(home: Home | None) -> bool:
            return home is not None and bool(home.head) and identity.encode() in home.head

        survey = await self._survey(lambda so_far: is_expected(so_far.majority()))
        self._home = survey.first_home(identity)
        self._use(*self._member(survey))
        if not (survey.majority() or await self._accounts_for_all(survey)):
            if not is_expected(self._home):
                raise survey.unavailable("the log may be at an endpoint that does not answer: ")
            logger.warning("cannot confirm that all endpoints are in one etcd cluster: %s", survey)

        for endpoint in self._endpoints.values():
            endpoint.is_starting = False

        return self._home.head

    async def _accounts_for_all(self, survey: Survey) -> bool:
        """Tell whether the endpoints that have not answered can be assumed to be in our cluster.

        That holds if all endpoints have answered, if a majority are distinct members of the chosen
        cluster, or if the cluster's list of members has the addresses of the silent endpoints.
        """
        # Count distinct IDs and not endpoints, because members that came back empty with the
        # default flags all have the same IDs.
        member_ids = {
            answer.member_id for answer in survey.answers.values() if answer.home == self._home
        }
        silent = survey.outcomes.keys() - survey.answers.keys()
        if not silent or survey.is_majority(len(member_ids)):
            return True

        with suppress(CommitLogError):
            for member in (await self.call(pb.MemberListRequest())).members:
                addresses = {url.lower().rpartition("://")[2] for url in member.clientURLs}
                # A member that has answered elsewhere may advertise the address of another server.
                if member.ID not in member_ids or addresses & survey.answers.keys():
                    silent -= addresses
        return not silent

    def expect(self, head: bytes) -> None:
        """Accept only endpoints whose head key has this value, now that the log was created."""
        self._home = self._home._replace(head=head)

    def is_foreign(self, header: Any) -> bool:
        """Tell whether a response comes from another cluster.

        The cluster ID 0 is accepted, because the responses that grpc-proxy makes itself have no ID.
        """
        return header.cluster_id not in (self._home.cluster_id, 0)

    async def close(self) -> None:
        """Disconnect; calls under way fail."""
        self._is_closed = True
        self._use(None)
        if tasks := [task for task in (self._watchdog, *self._probes.values()) if task is not None]:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
        for endpoint in self._endpoints.values():
            await endpoint.channel.close()

    async def call(self, request: Any) -> Any:
        """Return the response to a request of etcd's API.

        Raises:
            StoreUnavailableError: another attempt may succeed.
            DataLossError: most endpoints no longer have the log.
            CommitLogError: etcd has refused.
        """
        endpoint = await self.choose()
        loop = asyncio.get_running_loop()
        stall_alarm = loop.call_later(_STALL_S, self._suspect)
        try:
            async with asyncio.timeout(_CALL_S) as timer:
                self._calls[timer] = loop.time()
                try:
                    response = await endpoint.call(request)
                finally:
                    del self._calls[timer]
                    stall_alarm.cancel()
        except TimeoutError:
            # `_give_up_calls` sets the deadline to 0. The link has then moved on already, so only a
            # real timeout ends the connection.
            if timer.when():
                self._disconnect(endpoint)
            raise StoreUnavailableError(f"etcd at {endpoint.address}: no answer") from None
        except RpcError as exc:
            if "revision has been compacted" in exc.message:  # another node has compacted first
                return pb.CompactionResponse()
            error = endpoint.error(exc, request)
            if isinstance(error, StoreUnavailableError):
                self._leave(endpoint)
            raise error from exc

        if self.is_foreign(response.header):
            self._disconnect(endpoint)
            raise StoreUnavailableError(f"etcd at {endpoint.address}: another cluster answered")

        if response.header.raft_term > self._term and endpoint is self.current:
            self._term = response.header.raft_term
            self._give_up_calls()

        return response

    async def version(self) -> str:
        """Return the release of the member in use; empty if this user may not see it."""
        endpoint = await self.choose()
        if endpoint.version is not None:
            return endpoint.version

        try:
            version = str((await self.call(pb.StatusRequest())).version)
        except StoreUnavailableError:
            raise
        except CommitLogError:
            version = ""

        if endpoint is self.current:  # otherwise another member may have answered
            endpoint.version = version
        return version

    async def read_from_each(self, request: Any) -> AsyncGenerator[tuple[str, Any]]:
        """Yield the address of each endpoint, with its response to a read or a `CommitLogError`.

        The endpoint in use comes first, and the others in the order of their answers.
        """

        async def read(endpoint: Endpoint) -> tuple[str, Any]:
            try:
                return endpoint.address, await self._read_from(endpoint, request)
            except CommitLogError as exc:
                return endpoint.address, exc

        first = await self.choose()
        yield await read(first)

        others = [endpoint for endpoint in self._endpoints.values() if endpoint is not first]
        pending = {asyncio.create_task(read(endpoint)) for endpoint in others}
        try:
            while pending:
                done, pending = await asyncio.wait(pending, return_when="FIRST_COMPLETED")
                for task in done:
                    yield task.result()
        finally:
            for task in pending:
                task.cancel()

    async def _read_from(self, endpoint: Endpoint, request: Any) -> Any:
        outcome = await self._probed(endpoint)
        if not isinstance(outcome, Answer):
            raise outcome
        if outcome.home != self._home:
            raise StoreUnavailableError(f"etcd at {endpoint.address}: another cluster answered")

        try:
            async with asyncio.timeout(_CALL_S):
                return await endpoint.call(request)
        except TimeoutError:
            raise StoreUnavailableError(f"etcd at {endpoint.address}: no answer") from None
        except RpcError as exc:
            raise endpoint.error(exc, request) from exc

    def _require_open(self) -> None:
        if self._is_closed:
            raise StoreUnavailableError("the connection is closed", is_in_doubt=False)

    async def watch(self, request: Any) -> ClientCall:
        """Start a watch, and cancel any earlier watch.

        The new watch ends when the link stops using the member that serves it.
        """
        endpoint = await self.choose()
        try:
            async with asyncio.timeout(_SEARCH_S):
                call = await endpoint.open(pb.WatchRequest(create_request=request))
        except (RpcError, TimeoutError) as exc:
            self._disconnect(endpoint)
            raise StoreUnavailableError(f"etcd at {endpoint.address}: cannot watch") from exc

        if self._stream is not None:
            self._stream.cancel()
        self._stream = call
        if endpoint is not self.current:
            call.cancel()
        return call

    async def prefer(self, address: str) -> None:
        """Switch to the member at `address`, if a probe shows the same cluster, log and term.

        Nothing changes if no member is in use, or if the member at `address` has just failed. After
        a switch, calls under way go on, and the watch ends.
        """
        endpoint = self._endpoints[address]
        if self.current in (None, endpoint) or self._has_just_failed(endpoint):
            return

        answer = await asyncio.shield(self._probe(endpoint))
        if self.current in (None, endpoint) or not isinstance(answer, Answer):
            return

        if answer.home == self._home and answer.term == self._term:
            self.current = endpoint
            if self._stream is not None:
                self._stream.cancel()

    def _has_just_failed(self, endpoint: Endpoint) -> bool:
        """Tell whether an endpoint is the last that has failed, recently and in the current term.

        A failure in an earlier term does not count, because the election explains it.
        """
        is_recent = asyncio.get_running_loop().time() < self._failed_s + _RETURN_S
        return endpoint is self._failed and is_recent and self._failed_term == self._term

    def _disconnect(self, endpoint: Endpoint) -> None:
        self._leave(endpoint)
        endpoint.disconnect()

    def _leave(self, endpoint: Endpoint) -> None:
        if endpoint is self.current:
            self._failed = endpoint
            self._failed_s = asyncio.get_running_loop().time()
            self._failed_term = self._term
            self._use(None)

    def _use(self, endpoint: Endpoint | None, term: int = 0) -> None:
        self.current = endpoint
        self._term = term
        self._give_up_calls()
        if self._stream is not None:
            self._stream.cancel()

    def _give_up_calls(self) -> None:
        for timer in self._calls:
            if not timer.expired():
                timer.reschedule(0)

    async def choose(self) -> Endpoint:
        """Return the member for the next call; search for one if none is in use."""
        # A connection that has used all its stream ids is replaced, and its successor needs a
        # probe. This is a loop because a probe under way may still be on the old connection.
        while self.current is not None and self.current.is_replacing:
            await self._probed(self.current)

        if self.current is not None:
            if self.current.channel.is_connected:
                return self.current
            self._disconnect(self.current)  # a new connection may reach another server
        endpoint, term = await self._search()
        if self.current is None:  # otherwise a concurrent call has chosen a member meanwhile
            self._use(endpoint, term)
        return self.current or endpoint

    def _suspect(self) -> None:
        if self._watchdog is None or self._watchdog.done():
            self._watchdog = asyncio.create_task(self._check_while_stalled())

    async def _check_while_stalled(self) -> None:
        now = asyncio.get_running_loop().time
        while self._calls and next(iter(self._calls.values())) + _STALL_S / 2 < now():
            with suppress(CommitLogError, DataLossError):
                endpoint, term = await self._search()
                if endpoint is not self.current or term > self._term:
                    self._use(endpoint, term)
            await asyncio.sleep(_PROBE_PAUSE_S)

    async def _search(self) -> tuple[Endpoint, int]:
        """Return a member that has the log and a leader, together with its term.

        The highest term wins, and among equal terms the member in use.
        """
        survey = await self._survey(self._members)
        if not self._members(survey):
            self._home = survey.next_home(self._home)
            self._use(None)
        return self._member(survey)

    def _members(self, survey: Survey) -> list[tuple[Endpoint, int]]:
        """Return the endpoints that have shown the expected cluster and log, each with its term."""
        return [
            (self._endpoints[address], answer.term)
            for address, answer in survey.answers.items()
            if answer.home.cluster_id == self._home.cluster_id
            and self._home.head in (b"", answer.home.head)
        ]

    def _member(self, survey: Survey) -> tuple[Endpoint, int]:
        return max(
            self._members(survey),
            key=lambda candidate: (candidate[1], candidate[0] is self.current),
        )

    async def _survey(self, is_enough: Callable[[Survey], object]) -> Survey:
        """Probe all endpoints until `is_enough` accepts the survey, or for `_SEARCH_S` at most.

        The survey also ends once each endpoint has answered, or has failed in a way that is not
        retried.
        """
        survey = Survey([*self._endpoints])

        async def ask(endpoint: Endpoint) -> None:
            # Let the others answer before the member that has failed last, because that member may
            # answer probes and fail other calls.
            if endpoint is self._failed and len(self._endpoints) > 1:
                await asyncio.sleep(_PROBE_PAUSE_S * 3)

            while not self._is_closed:
                outcome = await asyncio.shield(self._probe(endpoint))
                is_rival = self.current not in (None, endpoint)
                if is_rival and isinstance(outcome, Answer) and outcome.term <= self._term:
                    await asyncio.sleep(_GRACE_S)

                survey.outcomes[endpoint.address] = outcome
                if not isinstance(outcome, StoreUnavailableError) or LEARNER in str(outcome):
                    return
                if outcome.is_lasting:
                    return

                await asyncio.sleep(_PROBE_PAUSE_S)

        pending = {asyncio.create_task(ask(endpoint)) for endpoint in self._endpoints.values()}
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(_SEARCH_S):
                    while pending and not is_enough(survey):
                        done, pending = await asyncio.wait(pending, return_when="FIRST_COMPLETED")
                        self._require_open()
                        for task in done:
                            task.result()
        finally:
            for task in pending:
                task.cancel()

        return survey

    async def _probed(self, endpoint: Endpoint) -> Answer | CommitLogError:
        """Return the outcome of a probe; raise if the link is closed, which cancels the probe."""
        self._require_open()
        probe = self._probe(endpoint)
        await asyncio.wait([probe])
        self._require_open()
        return probe.result()

    def _probe(self, endpoint: Endpoint) -> asyncio.Task[Answer | CommitLogError]:
        """Return the endpoint's probe that is under way, or start one.

        The probe outlives its callers, so that it reaches its timeout even if they give up earlier.
        """
        if endpoint not in self._probes or self._probes[endpoint].done():
            self._probes[endpoint] = asyncio.create_task(self._run_probe(endpoint))
        return self._probes[endpoint]

    async def _run_probe(self, endpoint: Endpoint) -> Answer | CommitLogError:
        if endpoint.is_replacing:
            return await self._replace_connection(endpoint)

        if not endpoint.channel.is_connected:
            self._disconnect(endpoint)
        return await self._read_head(endpoint)

    async def _replace_connection(self, endpoint: Endpoint) -> Answer | CommitLogError:
        """Probe the successor of a connection that has used all its stream ids.

        The calls under way and the watch stay on the old connection.
        """
        spent = endpoint.channel.spent_connections
        outcome = await self._read_head(endpoint)
        if isinstance(outcome, Answer) and outcome.home == self._home:
            endpoint.replaced_connections = spent
        else:
            self._disconnect(endpoint)
        return outcome

    async def _read_head(self, endpoint: Endpoint) -> Answer | CommitLogError:
        try:
            async with asyncio.timeout(_PROBE_S):
                response = await endpoint.call(self._head_request)
        except TimeoutError:
            self._disconnect(endpoint)
            return StoreUnavailableError(f"etcd at {endpoint.address}: no answer")
        except RpcError as exc:
            return endpoint.error(exc)
        header = response.header
        head = response.kvs[0].value if response.kvs else b""
        return Answer(Home(header.cluster_id, head), header.member_id, header.raft_term)
