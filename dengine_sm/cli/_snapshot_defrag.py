"""`snapshot` and `defrag`: the maintenance of a node's storage."""

from __future__ import annotations

import attrs

from dengine_sm.cli._app import command
from dengine_sm.cli._node_client import Ask, node_options
from dengine_sm.cli._output import print_flat
from dengine_sm.cli._target import Use, json_option
from dengine_sm.plugins._locations.parsing import Kind


@command("dengine-sm snapshot --timeout 60")
@node_options(Use.WRITE)
@json_option
def snapshot(ask: Ask, as_json: bool) -> None:
    """Take a snapshot now."""
    taken = ask(lambda client: client.take_snapshot())
    print_flat({**attrs.asdict(taken), "checksum": taken.checksum.hex()}, as_json)


@command("dengine-sm defrag --timeout 10m")
@node_options(Use.WRITE, takes="a data directory, its .toml file")
@json_option
def defrag(ask: Ask, as_json: bool) -> None:
    """Give unused disk space back.

    The node rebuilds its state beside the old one, and serves meanwhile. That needs room for a
    snapshot and a second copy of the state; the node's log shows the progress.
    """
    if ask.target.kind is Kind.LOG:
        advice = "run it for each node: dengine-sm defrag --target HOST:PORT"
        ask.target.require(Kind.DIRECTORY, advice={Kind.LOG: advice})
    before, after = ask(lambda client: client.defragment())
    print_flat({"before_bytes": before, "after_bytes": after}, as_json)
