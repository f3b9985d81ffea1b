"""Options that several commands share."""

from __future__ import annotations

import functools
import os
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

import click

from dengine_sm._base import inputs
from dengine_sm._connect.target import socket_of
from dengine_sm.cli._app import run_async
from dengine_sm.cli._types import InputFile, LogUrl, Seconds, UserPath, url_in, variable_in
from dengine_sm.errors import ClientError, ConfigError

if TYPE_CHECKING:
    from dengine_sm.client import Client
    from dengine_sm.config import NodeConfig


T = TypeVar("T")
Function = TypeVar("Function", bound=Callable[..., Any])

_VISITOR = "dengine_sm.visitor"


class Ask(Protocol):
    """Calls a running node, and waits for the answer."""

    def __call__(
        self, call: Callable[[Client], Awaitable[T]], /, target: str | NodeConfig = ...
    ) -> T:
        """Hand a client of `--target`, or of another, to `call`, and return what that gives."""
        ...


json_option = click.option(
    "--json", "as_json", is_flag=True, help="Print JSON, one object a line, for scripts."
)


def machine_option(help_text: str, *, required: bool = False) -> Callable[[Function], Function]:
    """Add `--machine`."""
    return click.option("--machine", metavar="MODULE:CLASS", required=required, help=help_text)


def visitor_option(*, runs_code: bool = False) -> Callable[[Function], Function]:
    """Add `--machine` for the temporary node that `node_options` runs on a URL."""

    def keep(ctx: click.Context, _option: click.Parameter, machine: str | None) -> None:
        ctx.meta[_VISITOR] = machine, runs_code

    return click.option(
        "--machine",
        metavar="MODULE:CLASS",
        expose_value=False,
        callback=keep,
        help="The class to run if --target is a URL that no process on this computer has open."
        + ("" if runs_code else " Only a custom state machine needs it."),
    )


def target_url() -> LogUrl | None:
    """Return `--target`, if it is the URL of a log."""
    return url_in(click.get_current_context().params["target"])


def _file_option(name: str, help_text: str) -> Callable[[Function], Function]:
    variable = "DENGINE_SM_" + name.removeprefix("--").replace("-", "_").upper()
    return click.option(
        name,
        type=InputFile(readable=False),
        callback=file_name,
        metavar="FILE",
        envvar=variable,
        show_envvar=True,
        help=help_text,
    )


def file_name(_ctx: click.Context, _option: click.Parameter, file: Path | None) -> str | None:
    """Return an option's file as text; an empty name stays empty."""
    return None if file is None else "" if file == Path() else str(file)


def _ssl_context(
    target: str, ca: str | None, cert: str | None, key: str | None
) -> ssl.SSLContext | None:
    """Return how to encrypt, or None without a CA or an https:// target."""
    if not ca and "https" not in map(inputs.scheme, inputs.items(target)):
        if cert or key:
            raise ConfigError("--tls-cert, --tls-key: expected --tls-ca as well")
        return None

    def refuse_passphrase() -> str:  # else OpenSSL asks at the terminal
        raise OSError("the key is encrypted")

    try:
        context = ssl.create_default_context(cafile=ca or None)
        if cert:
            context.load_cert_chain(cert, key or None, refuse_passphrase)
    except OSError as exc:  # also what ssl raises
        files = ", ".join(filter(None, (ca, cert, key)))
        raise ConfigError(f"cannot use the certificates {files}: {exc}") from exc
    return context


def _hosted(target: str) -> str | None:
    """Return the address of a data directory's host; None if the target is no directory."""
    is_path = ":" not in target or target.startswith(("/", "./", "../"))
    return f"unix:{socket_of(Path(target))}" if is_path and os.path.isdir(target) else None


def _require_host(directory: str) -> None:
    """Raise ClientError if nothing listens in a directory; a killed host leaves its socket."""
    from dengine_sm.rpc import _unix

    with suppress(OSError):  # the client's own error names any other cause
        try:
            _unix.connect(str(socket_of(Path(directory)))).close()
        except (FileNotFoundError, ConnectionRefusedError):
            raise ClientError(
                f"{directory}: no program has this directory open with `connect`: start one, or "
                "name a server with --target HOST:PORT",
                code="UNAVAILABLE",
            ) from None


def node_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add `--target`, `--timeout` and TLS; the command gets an argument `ask`, see `Ask`.

    The token is a variable only: every user of a machine sees its command lines.
    """

    @click.option(
        "--target",
        metavar="HOST:PORT[,...]",
        envvar="DENGINE_SM_TARGET",
        default="127.0.0.1:9081",
        show_default=True,
        show_envvar=True,
        help="The node to talk to; of several, the first that answers. Or the path of a data "
        "directory that a program has open with `connect`, or the URL of a shared log.",
    )
    @click.option(
        "--timeout",
        "timeout_s",
        type=Seconds(min=0, min_open=True),
        default=10.0,
        show_default=True,
        metavar="SECONDS",
        help="How long to wait for each answer; also as 500ms or 2m.",
    )
    @_file_option("--tls-ca", "CA bundle for verifying the node's certificate; enables TLS.")
    @_file_option("--tls-cert", "Your own certificate, if the node asks for one.")
    @_file_option("--tls-key", "The key of your certificate.")
    @functools.wraps(command)
    def wrapped(
        *args: Any,
        target: str,
        timeout_s: float,
        tls_ca: str | None,
        tls_cert: str | None,
        tls_key: str | None,
        **kwargs: Any,
    ) -> None:
        from dengine_sm.client import Client

        context, url = click.get_current_context(), url_in(target)
        if url is None and (name := variable_in(target)) and not os.path.isdir(target):
            problem = "has no URL of a log" if os.environ.get(name) else "is not set"
            raise ConfigError(f"--target: the variable {name} {problem}")
        machine, runs_code = context.meta.get(_VISITOR, (None, False))
        if machine is not None and url is None:
            raise click.UsageError("--machine: expected the URL of a log as --target")
        if url and (tls_ca or tls_cert or tls_key):
            raise ConfigError("--tls-ca, --tls-cert, --tls-key: a log takes these in its URL")
        machine = machine or context.params.get("machine")
        ssl_context = _ssl_context(target, tls_ca, tls_cert, tls_key) if url is None else None
        timeout_s = min(timeout_s, 10**8)  # `inf` has no form in gRPC
        token = os.environ.get("DENGINE_SM_TOKEN") or None

        async def talk(call: Callable[[Client], Awaitable[T]], target: str | NodeConfig) -> T:
            if isinstance(target, str) and url_in(target) is None:
                return await talk_to(call, target)
            from dengine_sm.cli._loading import load_node_config
            from dengine_sm.cli._visit import node_on

            config = load_node_config(None, url, None) if isinstance(target, str) else target
            async with node_on(config, machine, runs_code) as address:
                return await talk_to(call, address)

        async def talk_to(call: Callable[[Client], Awaitable[T]], target: str) -> T:
            hosted = _hosted(target)
            try:
                async with Client(
                    hosted or target, timeout_s=timeout_s, token=token, ssl_context=ssl_context
                ) as client:
                    return await call(client)
            except ClientError as exc:
                if hosted and exc.code == "UNAVAILABLE" and exc.outcome_known:
                    _require_host(target)
                raise

        command(*args, ask=lambda call, target=target: run_async(talk(call, target)), **kwargs)

    return wrapped


def data_dir_option(
    help_text: str, *, required: bool = False, takes_url: bool = False
) -> Callable[[Function], Function]:
    """Add `--data-dir`."""
    directory = UserPath(file_okay=False, takes_url=takes_url)
    return click.option("--data-dir", type=directory, required=required, help=help_text)


def config_option(help_text: str) -> Callable[[Function], Function]:
    """Add `--config`."""
    return click.option("--config", "config_file", type=InputFile(dir_okay=False), help=help_text)


def config_options(command: Function) -> Function:
    """Add `--config`, `--data-dir` and `--backend`, for commands that open a data directory."""
    config = config_option("A TOML file; `dengine-sm config show` prints one.")
    data_dir = data_dir_option(
        "Where log, state and snapshots are; overrides [node] data_dir, or as a URL [log] url.",
        takes_url=True,
    )
    backend = click.option("--backend", metavar="NAME", help="Overrides [state_machine] backend.")
    return config(data_dir(backend(command)))
