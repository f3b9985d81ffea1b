"""The deprecated command `copy` of the first 0.1 preview."""

from __future__ import annotations

import json
from pathlib import Path

import attrs
import click

from dengine_sm._base.retired_settings import warn_operator


def _place(text: str) -> tuple[str, Path]:
    backend, _, directory = text.partition(":")
    if not backend or not directory:
        raise ValueError(f"expected BACKEND:DIR, observed {text!r}")
    return backend, Path(directory)


@click.command(
    hidden=True, epilog="\b\nExample:\n  dengine-sm copy --from sqlite:old --to lmdb:new"
)
@click.option("--from", "source", type=_place, metavar="BACKEND:DIR", required=True)
@click.option("--to", "target", type=_place, metavar="BACKEND:DIR", required=True)
@click.option("--from-option", multiple=True, metavar="K=V", help="An option of --from.")
@click.option("--to-option", multiple=True, metavar="K=V", help="An option of --to.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON, for scripts.")
def copy(
    source: tuple[str, Path],
    target: tuple[str, Path],
    from_option: tuple[str, ...],
    to_option: tuple[str, ...],
    as_json: bool,
) -> None:
    """Copy the state of a backend into another, verified by checksum.

    Deprecated: a node converts its state when it starts with another backend.
    """
    import asyncio

    from dengine_sm._compat.copying import BackendDirectory, copy_state
    from dengine_sm.config import parse_options

    warn_operator("copy is deprecated; a node converts its state when it starts with --backend NEW")
    report = asyncio.run(
        copy_state(
            BackendDirectory(*source, parse_options(from_option)),
            BackendDirectory(*target, parse_options(to_option)),
            on_progress=lambda one: click.echo(f"{one.stage}: done ({one.time_s:.1f} s)", err=True),
        )
    )
    last, checksum = report.last_applied, report.checksum.hex()
    if as_json:
        places = {"from": str(report.source), "to": str(report.target)}
        state = {"last_applied": attrs.asdict(last), "entries": report.entries}
        click.echo(json.dumps({**places, **state, "checksum": checksum, "seconds": report.seconds}))
    else:
        click.echo(
            f"copied {report.source} to {report.target}: {report.entries} entries, "
            f"last applied {last.index} in term {last.term}, checksum {checksum}"
        )
