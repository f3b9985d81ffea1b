"""`switch`: switches the log of a custom state machine to a new version."""

from __future__ import annotations

import click

from dengine_sm.cli._app import command
from dengine_sm.cli._node_client import Ask, node_options
from dengine_sm.cli._output import print_result
from dengine_sm.cli._target import Use, json_option
from dengine_sm.errors import ClientError


def _check_version(_ctx: click.Context, _argument: click.Parameter, version: str) -> str:
    if not (version.strip() and version.isprintable()):
        raise click.BadParameter(
            f"expected the snapshot_format of the new code, such as wallet/2, observed {version!r}"
        )
    return version


@command(
    "dengine-sm switch wallet/2 --target web-1:9081",
    "dengine-sm switch wallet/2 --target postgresql://db/app --machine wallet:Wallet",
)
@click.argument("version", callback=_check_version)
@node_options(Use.WRITE, default_timeout_s=120.0, needs_machine="Give the new code.")
@json_option
def switch(ask: Ask, version: str, as_json: bool) -> None:
    """Switch the log of a custom state machine to VERSION now, and print the log's version.

    VERSION is the `snapshot_format` of the new code. The switch cannot be undone: from then on, the
    new rules apply, and the old code no longer starts. Without this command, a shared log switches
    once the new code has served for a minute without an old host.

    If the log already has VERSION, the command changes nothing and succeeds. It is refused with
    exit code 5 while an old host serves, starts or saves, or if the node runs another version.

    The node may first rebuild its state, and wait some seconds for a host that was killed. If the
    command times out, repeat it. On a server, it needs the role root.
    """
    from dengine_sm.node._versions.refusals import MissingRulesError
    from dengine_sm.node._versions.switch_refusal import no_switch

    try:
        current = ask(lambda client: client.switch_version(version))
    except MissingRulesError as exc:  # the temporary node could not start
        refusal = no_switch(str(exc.expected), str(exc.observed))
        raise ClientError(str(refusal), code="INVALID_ARGUMENT") from exc

    print_result(as_json, {"version": current}, current)
