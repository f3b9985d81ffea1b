"""`config check` and `config show`."""

from __future__ import annotations

from pathlib import Path

import attrs
import click

from dengine_sm.cli._types import InputFile, as_typed
from dengine_sm.cli.app import example
from dengine_sm.cli.output import print_json
from dengine_sm.cli.target import json_option
from dengine_sm.errors import ConfigError, PluginError

_file = click.argument("file", required=False, type=InputFile(dir_okay=False))


@click.group()
def config() -> None:
    """Check a configuration, or show what is in effect."""


@config.command("check", epilog=example("dengine-sm config check node.toml"))
@_file
@json_option
def config_check(file: Path | None, as_json: bool) -> None:
    """Report everything that is wrong with a configuration.

    That is FILE and DENGINE_SM__... variables. Also tries the backend and reads the certificates,
    as a node does before it starts. Exit code 3 if anything is wrong.
    """
    problems: dict[str, None] = {}
    for part in ("", "state_machine", "log", "server.tls"):
        try:
            _check(file, part)
        except (ConfigError, PluginError) as exc:
            problems |= dict.fromkeys(getattr(exc, "problems", [str(exc)]))
    if as_json:
        print_json({"problems": [*map(as_typed, problems)]})
    if problems:
        heading = f"the configuration ({file or 'defaults'} and environment) is wrong:"
        raise ConfigError("\n  - ".join([heading, *problems]), problems=[*problems])
    if not as_json:
        click.echo(f"{as_typed(file or 'defaults and environment')}: no problems found")


def _check(file: Path | None, part: str) -> None:
    """Check the names and values of everything, or try what one part says."""
    from dengine_sm.config import load_config
    from dengine_sm.node import NodeBuilder

    loaded = load_config(file, only=part)
    if not part:
        return
    node = NodeBuilder(loaded).build()
    if loaded.server.tls_cert:
        from dengine_sm.server.access import Access

        Access(loaded.server, node)


@config.command("show", epilog=example("dengine-sm config show > node.toml"))
@_file
@json_option
def config_show(file: Path | None, as_json: bool) -> None:
    """Print the whole configuration in effect, defaults included, as TOML."""
    from dengine_sm.config import config_to_toml, load_config

    loaded = load_config(file)
    if as_json:
        print_json(attrs.asdict(loaded))
    else:
        click.echo(config_to_toml(loaded), nl=False)
