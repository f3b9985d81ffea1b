"""Flags of earlier releases: deprecated ones warn, removed ones name their replacement."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, TypeVar

import click
from click.core import ParameterSource

from dengine_sm._base.retired_settings import warn_operator

Function = TypeVar("Function", bound=Callable[..., Any])


def old_option(*names: str, advice: str, **settings: Any) -> Callable[[Function], Function]:
    """Add a deprecated option, which the help leaves out, and which warns when it is used."""

    def warn(ctx: click.Context, option: click.Parameter, value: Any) -> Any:
        if ctx.get_parameter_source(option.name or "") is ParameterSource.COMMANDLINE:
            warn_operator(f"{names[0]} is deprecated; {advice}")
        return value

    return click.option(*names, hidden=True, callback=warn, **settings)


def without(removed: Mapping[str, str]) -> type[click.Command]:
    """Return a click command class that refuses removed flags with advice on what to use instead.

    `removed` maps each such flag to its advice.
    """

    class Command(click.Command):
        def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
            try:
                return super().parse_args(ctx, args)
            except click.NoSuchOption as exc:
                if advice := removed.get(exc.option_name):
                    raise click.UsageError(
                        f"{exc.option_name} was removed; {advice}", ctx
                    ) from None
                raise

    return Command
