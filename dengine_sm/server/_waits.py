"""Gives the result of `/query` an `ETag`, and lets a request wait for another result.

A *tag* is a digest of the result's bytes, so it is the same on every host and after a restart.
`If-None-Match` follows RFC 9110, except that a POST gets 304 instead of 412, because a posted query
changes nothing. `Prefer` follows RFC 7240, by which a preference that is not understood is ignored.

A proxy that compresses a result may add a suffix to its tag, as in `"DIGEST-gzip"`, and pass that
tag on when the caller sends it back. Any such tag stands for the result with that digest.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
from collections.abc import AsyncIterator, Mapping
from contextlib import aclosing, asynccontextmanager

import attrs

from dengine_sm._rpc._web import Answer
from dengine_sm.contract import ReadConsistency
from dengine_sm.errors import QueryError
from dengine_sm.node import CutOffError, Node
from dengine_sm.node._internal import core_of
from dengine_sm.server._access import READ_ALL, Access
from dengine_sm.server._http import BYTES, HttpError, Limits

LONGEST_WAIT_S = 120
"""A longer wait is shortened to this. It is below half of `_rpc.Limits.idle_s`, after which a
client of HTTP/2 would have to answer a ping.
"""
_LONG_BYTES = 256 << 10
"""A result that is longer than this is hashed in a thread, not on the event loop."""
_LISTED_TAG = re.compile(r'(?:W/)?("[^"]*")|([^\s,"]+)')
_SUFFIXED_TAG = re.compile(r'"([0-9a-f]+)[^0-9A-Za-z].*"')
_QUOTED = r'"(?:[^"\\]|\\.)*+"?'
_PREFERENCE = re.compile(rf'(?:[^,"]|{_QUOTED})++')
_SECONDS = re.compile(r'("?)([0-9]+)\1')


@attrs.frozen
class _Tagged:
    result: bytes
    tag: str


@attrs.frozen
class _KnownTags:
    """The tags of the results that the caller already has."""

    sent: frozenset[str]
    tags: frozenset[str]
    """The tags in `sent`, without the suffixes of proxies."""
    has_wildcard: bool

    @classmethod
    def of(cls, if_none_match: str) -> _KnownTags:
        """Parse the header. A tag counts even if it is weak, or if a shell has taken its quotes."""
        listed = _LISTED_TAG.findall(if_none_match)
        sent = frozenset(quoted or f'"{bare}"' for quoted, bare in listed)
        tags = frozenset(map(_without_suffix, sent))
        return cls(sent, tags, has_wildcard=any(bare == "*" for _, bare in listed))

    def __contains__(self, tag: str) -> bool:
        return self.has_wildcard or tag in self.tags

    def for_not_modified(self, tag: str) -> str:
        """Return the tag for a 304, so that it reaches the caller as that of the 200 did.

        Apache's mod_deflate adds its suffix only to an answer with a body. Its mod_brotli also adds
        one to a 304, so a suffix that the node repeated would grow with every wait.
        """
        deflated = tag.removesuffix('"') + '-gzip"'
        return deflated if deflated in self.sent else tag


def _without_suffix(tag: str) -> str:
    suffixed = _SUFFIXED_TAG.fullmatch(tag)
    return f'"{suffixed[1]}"' if suffixed else tag


def _wait_in(prefer: str) -> int | None:
    """Return the seconds of the header's first `wait`, or None if it has no valid one."""
    for preference in _PREFERENCE.findall(prefer):
        without_parameters = preference.partition(";")[0]
        name, _, value = without_parameters.partition("=")
        if name.strip().lower() == "wait":
            seconds = _SECONDS.fullmatch(value.strip())
            # `float` takes any number of digits, unlike `int`.
            return int(min(float(seconds[2]), LONGEST_WAIT_S)) if seconds else None
    return None


def _tag_of(result: bytes) -> str:
    # With a checksum, whoever writes the data could hide a change from those who wait for it.
    return f'"{hashlib.sha256(result).hexdigest()[:32]}"'


class Waits:
    """Answers the requests for `/query` of one server, at once or when their result has changed."""

    def __init__(self, node: Node, access: Access, limits: Limits) -> None:
        self._node = node
        self._access = access
        self._limits = limits
        self._scopes: set[asyncio.Timeout] = set()
        """One scope for each waiting request, by which `close` interrupts it."""
        self._is_closed = False

    def close(self) -> None:
        """End all waits with 503, and refuse new ones, so that they do not delay a stop."""
        self._is_closed = True
        while self._scopes:
            self._scopes.pop().reschedule(0)

    async def answer(
        self, query: bytes, consistency: ReadConsistency, headers: Mapping[str, str]
    ) -> Answer:
        """Answer with the query's result and its tag, or with 304 if the caller has that result."""
        known = _KnownTags.of(headers.get("if-none-match", ""))
        wait_s = _wait_in(headers.get("prefer", "")) if known.tags else None
        if wait_s:
            latest = await self._wait(query, headers, known, wait_s)
        else:
            result = await self._node.query_bytes(query, consistency=consistency)
            latest = await self._tagged(result)

        fields = {"etag": latest.tag, "cache-control": BYTES["cache-control"]}
        if wait_s is not None:
            fields["preference-applied"] = f"wait={wait_s}"

        if latest.tag in known:
            fields["etag"] = known.for_not_modified(latest.tag)
            return 304, fields, b""
        return 200, BYTES | fields, latest.result

    async def _wait(
        self, query: bytes, headers: Mapping[str, str], known: _KnownTags, wait_s: int
    ) -> _Tagged:
        """Wait as a watch does: only while the node serves, and the user has the right."""
        try:
            async with self._unless_closed(), self._node.unless_cut_off():
                # The login may have been revoked meanwhile, and an error can show the state too.
                try:
                    latest = await self._next_result(query, known, wait_s)
                except Exception:
                    await self._access.check_request(headers, [READ_ALL])
                    raise
                await self._access.check_request(headers, [READ_ALL])
                return latest
        except CutOffError:
            raise HttpError(503, "Unavailable", "this node is cut off from the log") from None

    async def _next_result(self, query: bytes, known: _KnownTags, wait_s: int) -> _Tagged:
        """Return the first result that is not known, or the latest one after `wait_s`."""
        deadline_s = asyncio.get_running_loop().time() + wait_s
        async with aclosing(core_of(self._node).watched_queries.answers(query)) as results:
            # The first result comes from the watch, so that no change falls before the wait. It has
            # no time limit, because 304 would be a guess without it.
            latest = await self._tagged(await anext(results))
            try:
                async with asyncio.timeout_at(deadline_s) as scope:
                    while latest.tag in known:
                        latest = await self._tagged(await anext(results))
            except TimeoutError:
                if not scope.expired():
                    raise
        return latest

    @asynccontextmanager
    async def _unless_closed(self) -> AsyncIterator[None]:
        stopping = HttpError(503, "Unavailable", "the server stops")
        if self._is_closed:
            raise stopping

        try:
            async with asyncio.timeout(None) as scope:
                self._scopes.add(scope)
                try:
                    yield
                finally:
                    self._scopes.discard(scope)
        except TimeoutError:
            if not scope.expired():
                raise
            raise stopping from None

    async def _tagged(self, answer: bytes | str) -> _Tagged:
        """Tag the machine's answer. Text is what a watch gives for a `QueryError`."""
        if isinstance(answer, str):
            raise QueryError(answer)

        result = self._limits.limited(answer)
        is_long = len(result) > _LONG_BYTES
        tag = await asyncio.to_thread(_tag_of, result) if is_long else _tag_of(result)
        return _Tagged(result, tag)
