"""Decides which of a server's methods its machine can answer, so that only those have series."""

from __future__ import annotations

from enum import Enum, auto

import attrs

from dengine_sm._adapters.capabilities import is_offered
from dengine_sm._adapters.simple.adapter import Adapter
from dengine_sm._base.format_names import MachineKind
from dengine_sm._base.signatures import attribute
from dengine_sm.node import Node
from dengine_sm.node._internal import core_of
from dengine_sm.server._http import CALLS, OPENAPI, VIEWS, Traffic


class _Ability(Enum):
    KEY_COMMANDS = auto()
    GET = auto()
    SCAN = auto()
    REVISIONS = auto()
    USERS = auto()
    QUERIES = auto()
    WATCHED_QUERIES = auto()
    SESSIONS = auto()
    VERSIONS = auto()
    OPERATIONS = auto()


_OF_SERVICES = {
    "etcdserverpb.KV": _Ability.REVISIONS,
    "etcdserverpb.Watch": _Ability.REVISIONS,
    "etcdserverpb.Lease": _Ability.REVISIONS,
    "etcdserverpb.Auth": _Ability.USERS,
    "v3lockpb.Lock": _Ability.REVISIONS,
    "v3electionpb.Election": _Ability.REVISIONS,
}
"""The ability that each method of a service needs, unless `_OF_METHODS` lists that method."""

_OF_METHODS: dict[str, dict[str, _Ability | None]] = {
    "d_engine.client.RaftClientService": {
        "HandleClientWrite": _Ability.KEY_COMMANDS,
        "HandleClientRead": _Ability.GET,
        "HandleClientScan": _Ability.SCAN,
        "Watch": _Ability.REVISIONS,
    },
    "dengine_sm.v1.NodeService": {
        "Get": _Ability.GET,
        "Scan": _Ability.SCAN,
        "Query": _Ability.QUERIES,
        "WatchQuery": _Ability.WATCHED_QUERIES,
        "SwitchVersion": _Ability.VERSIONS,
        **dict.fromkeys(["ApplyInSession", "ApplyInSessions", "OpenSessions"], _Ability.SESSIONS),
        **dict.fromkeys(["CallMachine", "ListJobs", "ChangeJobs"], _Ability.OPERATIONS),
    },
    "etcdserverpb.Auth": {"Authenticate": None},  # the root token needs no users
    "etcdserverpb.Maintenance": dict.fromkeys(["Hash", "HashKV", "Snapshot"], _Ability.REVISIONS),
    "http.machine": {
        "/query": _Ability.QUERIES,
        **dict.fromkeys(["/command", "/session"], _Ability.SESSIONS),
        **dict.fromkeys([*CALLS, *VIEWS, OPENAPI], _Ability.OPERATIONS),
    },
}
"""The ability that a method needs, by its service and name. Every machine answers other methods."""


def answerable_part(traffic: Traffic, node: Node) -> Traffic:
    """Return a server's counts without those of the methods that its machine cannot answer."""
    abilities = _abilities_of(node)
    calls = {}
    for names, counts in traffic.calls.items():
        _, service, method = names
        needed = _OF_METHODS.get(service, {}).get(method, _OF_SERVICES.get(service))
        # A custom machine may execute key-value commands without declaring that.
        if needed is None or needed in abilities or counts.handled["OK"]:
            calls[names] = counts
    return attrs.evolve(traffic, calls=calls)


def _abilities_of(node: Node) -> set[_Ability]:
    core = core_of(node)
    if (state := core.manager.in_use) is None:
        return set()

    can = state.can
    declares_keys = attribute(can.machine, "has_key_value_commands") is True
    refuses_get = attribute(can.machine.get, "__func__") is Adapter.get
    has = {
        _Ability.KEY_COMMANDS: declares_keys or state.kind is MachineKind.KEY_VALUE,
        _Ability.GET: not refuses_get,
        _Ability.SCAN: is_offered(can.scan_prefix),
        _Ability.REVISIONS: is_offered(can.revisions),
        _Ability.USERS: can.users is not None,
        _Ability.QUERIES: is_offered(can.handle_query),
        _Ability.WATCHED_QUERIES: is_offered(can.handle_query) or can.operations is not None,
        _Ability.SESSIONS: core.manager.custom is not None,
        _Ability.VERSIONS: core.manager.custom is not None,
        _Ability.OPERATIONS: can.operations is not None,
    }
    return {ability for ability, is_there in has.items() if is_there}
