"""The configuration of a node: one TOML file, variables and the command line.

Later sources win: defaults, the file, `DENGINE_SM__SECTION__FIELD` variables, overrides.
"""

from __future__ import annotations

import ipaddress
import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, Literal, TypeAlias, cast

import attrs
from attrs.validators import ge, instance_of, lt, min_len

from dengine_sm._base.text import inputs, location_text
from dengine_sm._base.text.password_masking import HIDDEN, masked, observed_text
from dengine_sm.config._given import GIVEN_DEFAULTS, Section, settings_in
from dengine_sm.config._structuring import number_of, structure
from dengine_sm.errors import ConfigError

ENV_PREFIX = "DENGINE_SM__"
_SHORTEST_TOKEN = 20
"""The fewest characters of a root token. A token of this length cannot be guessed."""
_SWITCHES = "node.run_tasks", "node.accept_replay_until"
"""The settings whose variables every node follows, however it was configured."""

Variables: TypeAlias = Mapping[str, str]
"""The texts of `DENGINE_SM__` variables, by their names."""


def _names_only(options: Any) -> str:
    """Show the names of options without their values, since only a plugin knows its secrets."""
    is_instance = attrs.has(type(options))
    names = attrs.fields_dict(type(options)) if is_instance else options
    if not isinstance(names, Mapping):
        return "..."
    return "{" + ", ".join(f"{name!r}: ..." for name in names) + "}"


def _data_dir(text: str) -> Path:
    try:
        text = location_text.expanded(text)
        if location_text.is_url(text) and not inputs.has_data(text):
            raise ValueError("expected a directory, observed a URL; that belongs in [log] url")
        return location_text.directory_path(text)
    except ConfigError as exc:
        raise ValueError(str(exc)) from None


def _directory(value: str | os.PathLike[str]) -> Path:
    """Convert the value of `data_dir` to a `Path`.

    A value that is no valid path is returned unchanged, and the start of a node refuses it.
    """
    # A `Path` is not copied, so that an `UnanchoredPath` keeps its class.
    if not isinstance(value, Path):
        with suppress(ConfigError, TypeError):
            return location_text.directory_path(os.fspath(value))
    return cast("Path", value)


def _path_and_class(path: Path) -> tuple[Path, bool]:
    """Return what to compare of a `data_dir`; a node creates no data at an `UnanchoredPath`."""
    return path, isinstance(path, location_text.UnanchoredPath)


@attrs.frozen
class NodeSection(Section):
    """`[node]`: the name and the data directory of the node."""

    _OMISSION_MATTERS = "name", "data_dir"

    name: str = attrs.field(default="node-1", validator=min_len(1))
    """The name of the node in messages and in `status`."""
    data_dir: Path = attrs.field(
        default=Path("dengine-data"),
        converter=_directory,
        eq=_path_and_class,
        metadata={"parse": _data_dir},
    )
    """The directory of the log, the state and the snapshots.

    A relative path starts at the working directory. If a file has such a path, new data is created
    there only if that file lies directly in the working directory.
    """
    require_data: bool = False
    """Refuse to start in an empty `data_dir`, so that an unmounted volume is noticed."""
    run_tasks: bool = True
    """Run the tasks of a `Machine`; turn it off on a copy of production data."""

    accept_replay_until: int = attrs.field(default=0, validator=ge(0))
    """Accept a custom state machine's replay up to this log index, although it is in doubt.

    A replay is in doubt if its answers differ, or if it takes the place of a snapshot that the code
    cannot load. Set it only to the index that a refused start prints. The replayed state then
    replaces the one that callers have seen. `connect` and every command also read its variable.
    """


@attrs.frozen
class StateMachineSection(Section):
    """`[state_machine]`: the backend that the node runs."""

    _OMISSION_MATTERS = ("backend",)

    backend: str = "file"
    """The name of an installed backend; `dengine-sm backends` lists them."""
    options: dict[str, Any] = attrs.field(factory=dict, repr=_names_only)
    """The options of the backend. If `storage` is set, they are the options of that backend."""
    storage: str = ""
    """The backend that stores the state, if `backend` names a `Machine`."""
    forget_options: tuple[str, ...] = attrs.field(default=(), converter=tuple)
    """The names of options that the data was written with, and that the node now does without.

    A start is otherwise refused. For a custom state machine, it still is while the log has commands
    to replay, so stop the node cleanly first. One start is enough.
    """

    def __attrs_post_init__(self) -> None:
        super().__attrs_post_init__()

        if given := [name for name in self.forget_options if name in self.options]:
            raise ConfigError(
                f"state_machine.forget_options: {given[0]!r} is also set in state_machine.options; "
                "remove one of the two"
            )


@attrs.frozen
class LogSection:
    """`[log]`: the commit log, which is in `data_dir` unless `url` names a shared log."""

    engine: str = "embedded"
    """The name of an installed commit log; `dengine-sm backends` lists them.

    For a shared log, such as `postgres`, `etcd` or `nats`, set `url` instead.
    """
    options: dict[str, Any] = attrs.field(factory=dict, repr=_names_only)
    """The options of the log, which add to those in `url`. Use the same values on all nodes."""
    url: str = attrs.field(default="", repr=False)
    """The URL of a shared log, such as `postgresql://app@db/shop`. It replaces `engine`.

    Without `[node] data_dir`, the node then keeps its files in a cache, and its default name is the
    host name.
    """
    create: bool = True
    """Create the shared log if it does not exist.

    With `false`, the node refuses to start instead, so that a wrong URL is noticed.
    """


@attrs.frozen
class SnapshotSection:
    """`[snapshot]`: when to take snapshots.

    A custom state machine also takes one at a clean stop. It leaves that to other processes if
    workers with the same code wait for its directory, if its start has replayed commands that no
    published snapshot covers, or if it is a script that has joined running hosts within the last
    minute. Without a retention, up to 16 snapshots are kept after a stop, as long as they fit into
    `min_log_bytes`.
    """

    min_log_bytes: int = attrs.field(default=64 << 20, validator=ge(1))
    """A snapshot is due when the log has grown by more than this since the last snapshot.

    The log must also have grown by more than the size of that snapshot. For a custom state machine
    in memory, a snapshot is also due when a replay would take both 5 s and four times as long as a
    snapshot. A new host may have to replay five more minutes of work. Under a retention, it replays
    all commands since the last published snapshot.
    """


def _number(name: str, value: object, zero: float) -> Any:
    """Convert the value of the setting `name`, such as the duration `1h30m`, to a number.

    `zero` is added to the result: pass 0.0 to get a float, or 0 to keep an integer.
    """
    try:
        # Adding 0 raises TypeError if the value is not a number.
        return number_of(name, value) + zero
    except (TypeError, ValueError) as exc:
        cause = exc if isinstance(value, str) else f"expected a number, {observed_text(value)}"
        raise ValueError(f"{name}: {cause}") from None


# Type checkers read what a constructor accepts from the parameter of each converter.
def _max_age_s(value: float | str | timedelta) -> float:
    return cast("float", _number("max_age_s", value, 0.0))


def _max_bytes(value: float | str) -> int:
    return cast("int", _number("max_bytes", value, 0))


def _interval_s(value: float | str | timedelta) -> float:
    return cast("float", _number("interval_s", value, 0.0))


_ONE_ZERO = ("max_age_s",)
"""The `given_defaults` of a `HistorySection` that ends a stored retention."""
_TWO_ZEROS = "max_age_s", "max_bytes"
"""The `given_defaults` of a `HistorySection` whose zeros may only be copies of the defaults."""


def _is_one_zero(given_defaults: tuple[str, ...]) -> bool:
    return given_defaults == _ONE_ZERO


@attrs.frozen
class HistorySection(Section):
    """`[history]`: how far back the snapshots and the log reach.

    The node always keeps two snapshots, and without either limit only those. It deletes history
    when it takes a snapshot, so the history may reach back further than a limit. In a cluster,
    `max_bytes` is an estimate; keep it below a third of the store's limit, because a full store
    refuses commands.

    The data stores its retention, and a start without this section keeps it. `max_age_s = 0` ends
    it. A section with both limits at 0, as `config show` writes it, keeps it and logs a warning.

    Note:
        `connect(history=HistorySection())` returns to the default, and
        `HistorySection(max_age_s=0)` ends a stored retention in a configuration. There, a lone
        `max_age_s=0.0` or `max_bytes=0` may be a default that was copied from another section. So
        it keeps that retention and logs a warning, as does a 0 that `attrs.evolve` puts in.
    """

    _OMISSION_MATTERS = "max_age_s", "max_bytes"

    # Two zeros equal no limits at all, because the data stores both in the same way.
    given_defaults: tuple[str, ...] = attrs.field(
        default=(), kw_only=True, converter=tuple, eq=_is_one_zero
    )
    max_age_s: float = attrs.field(default=0.0, converter=_max_age_s, validator=ge(0))
    """Keep the history for this long, such as `30d`, unless it exceeds `max_bytes`.

    In Python, it may also be a `timedelta`.
    """
    max_bytes: int = attrs.field(default=0, converter=_max_bytes, validator=ge(0))
    """Keep this much of the history, such as `10GB`, unless it is older than `max_age_s`."""

    @property
    def limits(self) -> tuple[float, int]:
        """`max_age_s` and `max_bytes`, as the data stores them."""
        return self.max_age_s, self.max_bytes

    @property
    def ends_retention(self) -> bool:
        """Whether this section of a configuration ends a stored retention."""
        return _is_one_zero(self.given_defaults)

    def _given_defaults_in(self, arguments: Mapping[str, object]) -> tuple[str, ...]:
        if any(self.limits):
            return ()
        if self.ends_retention or self._has_deliberate_zero(arguments):
            return _ONE_ZERO
        return _TWO_ZEROS if super()._given_defaults_in(arguments) else ()

    def _has_deliberate_zero(self, arguments: Mapping[str, object]) -> bool:
        """Tell whether the only argument is a 0 that cannot be the default of another section."""
        if len(arguments) != 1 or GIVEN_DEFAULTS in arguments:
            return False

        [(name, zero)] = arguments.items()
        copied_types = float if name == "max_age_s" else (int, float)
        return not isinstance(zero, copied_types)


def _target(value: str | os.PathLike[str] | Literal[False]) -> str:
    if value is False:
        return "off"
    if not isinstance(cast("object", value), str | os.PathLike):
        raise ValueError(f"target: expected a directory, a URL or 'off', {observed_text(value)}")
    return os.fspath(value)


def _interval(_section: Any, attribute: Any, value: float) -> None:
    if not 0.01 <= value <= 3600:
        raise ValueError(f"{attribute.name}: expected 10ms to 1h, observed {value:g} seconds")


@attrs.frozen
class BackupSection:
    """`[backup]`: the continuous backup of the log `embedded`.

    In a handover under `auto_restore`, a running task gets a fifth of the new instance's wait to
    end, about half a second by default, and otherwise runs again. A custom state machine also hands
    over a snapshot; if that takes over 20 s, the new instance replays the commands, and warns. Its
    trial start tests `load` only if the backup has a snapshot, so run `dengine-sm snapshot` before
    the first deploy. If the new instance fails on the last commits or snapshot, start the earlier
    release again.

    To go back in time under `auto_restore`, stop the containers, and restore with `--until` and
    `--take-over` on any host. Run the service there with its usual `backup=` until `shipped_index`
    in its status is above 0, and stop it. The containers then restore that state.

    A writer that was replaced or rolled back keeps serving, but reports `backup.error`, and needs a
    new target.
    """

    target: str = attrs.field(default="", repr=False, converter=_target)
    """A directory, or a URL such as `s3://bucket/shop`.

    The data directory remembers its target, so an empty value continues that backup. The value
    `off` ends it.

    A secret in the URL is not remembered, so a process without this key then keeps the log and
    reports an error. Among running processes, a new target takes effect when the process that
    has it calls `serve()`. Setting it beside a shared log, server addresses or `readonly=True`
    raises `ConfigError`.
    """
    max_pending_bytes: int = attrs.field(default=4 << 30, validator=ge(0))
    """How much more of the log the node keeps while the target is unreachable.

    Beyond that, the backup gets a gap.
    """
    interval_s: float = attrs.field(default=0.8, converter=_interval_s, validator=_interval)
    """The time between two uploads, from `10ms` to `1h`.

    A longer interval makes fewer requests, but a lost disk loses the commits of about that time.

    At $5 for a million uploads, listings or deletes, and $0.40 for a million reads, a busy node
    costs about $20 a month. That falls to $2.30 at 10 s, and to $0.90 at a minute. An idle node
    costs $0.25, plus $1.30 with `auto_restore`. You also pay for storing the history, uncompressed.
    """
    auto_restore: bool = attrs.field(default=False, validator=instance_of(bool))
    """Restore an empty `data_dir` from `target`, and become the writer of that backup.

    This is for a container without a persistent disk. A running node with this key looks for a
    successor at each `interval_s`. It then uploads its last commits, and accepts no more writes.

    It needs a `target` and the log `embedded`. The directory does not remember this key.
    """

    @property
    def is_off(self) -> bool:
        """Whether the target ends the backup that the data directory remembers."""
        return inputs.unquote(self.target).lower() in ("off", "false")


def host_and_port(_section: Any, attribute: Any, value: str) -> None:
    """Accept `HOST:PORT`; an IPv6 host stands in brackets.

    Raises:
        ValueError: the text has another form.
    """
    host, _, port = value.rpartition(":")
    is_host = bool(re.fullmatch(r"[^:]+|\[.+\]", host))
    if not is_host or not re.fullmatch(r"[0-9]{1,5}", port) or int(port) > 65535:
        raise ValueError(
            f"{attribute.name}: expected HOST:PORT such as 127.0.0.1:9081, {observed_text(value)}"
        )


def optional_host_and_port(section: Any, attribute: Any, value: str) -> None:
    """Accept `HOST:PORT` or an empty text, as a validator of attrs."""
    if value:
        host_and_port(section, attribute, value)


def _address(text: str) -> str:
    """Return the `HOST:PORT` in an address or a URL.

    Any other text is returned unchanged, and the field's validator refuses it.
    """
    if len(inputs.items(text)) > 1:
        raise ValueError(f"expected one address, observed {masked(text)!r}")
    try:
        return inputs.address(text)
    except ValueError:
        return text


def _listen_address(text: str) -> str:
    """Return the `HOST:PORT` in the value of `listen`, which may be a URL.

    etcd accepts a list of URLs there, so the error for a list says what to write instead.
    """
    addresses = inputs.items(text)
    if len(addresses) > 1:
        port = _address(addresses[0]).rpartition(":")[2]
        raise ValueError(
            f"expected one address, observed {masked(text)!r}; a node listens on one only: "
            f"choose one, or 0.0.0.0:{port if port.isdigit() else 'PORT'} for all IPv4 interfaces"
        )
    return _address(text)


def _file_name(value: str | os.PathLike[str]) -> str:
    return os.fspath(value) if isinstance(value, os.PathLike) else value


def _host_names(names: str | Iterable[str]) -> tuple[str, ...]:
    return tuple(inputs.items(names) if isinstance(names, str) else names)


def _only_host_names(_section: Any, attribute: Any, names: tuple[str, ...]) -> None:
    for name in names:
        if not re.fullmatch(r"[\w-][\w.-]*", name, re.ASCII):
            raise ValueError(
                f"{attribute.name}: expected a name such as db1.example, without a scheme, a port "
                f"or a wildcard, {observed_text(name)}"
            )


_ADDRESS = {"parse": _address}
_LISTEN = {"parse": _listen_address}
_FILE = {"parse": inputs.path}


@attrs.frozen
class ServerSection(Section):
    """`[server]`: the network service."""

    _OMISSION_MATTERS = ("listen",)

    enabled: bool = True
    """Serve clients over the network. With `false`, the node opens no port."""
    listen: str = attrs.field(default="127.0.0.1:9081", validator=host_and_port, metadata=_LISTEN)
    """The address to listen on, as `HOST:PORT`. Port 0 takes any free port."""
    advertise: str = attrs.field(default="", validator=optional_host_and_port, metadata=_ADDRESS)
    """The `HOST:PORT` to advertise to clients if it is not `listen`, such as a service name."""
    max_request_bytes: int = attrs.field(default=4 << 20, validator=ge(1024))
    """The largest request, also over HTTP, and so the largest value that clients can write.

    Large values block the event loop and share the disk with small ones, so raise it only for
    clients that you trust.
    """
    max_answer_bytes: int = attrs.field(default=20 << 20, validator=ge(1024))
    """The largest answer to a read. A scan is truncated at a fifth of it.

    It limits reads of keys, queries of a custom state machine, and queries of a `Machine` over
    HTTP. It does not limit a dump, or a query of a `Machine` from `Client` or the command line. For
    etcd clients, see `max_range_bytes`.

    The result of a command has a fixed limit of its own. A batch runs in parts of 1024 commands,
    and stops once their answers exceed this size.
    """
    tls_cert: str = attrs.field(default="", converter=_file_name, metadata=_FILE)
    """The file with the server's certificate. Together with `tls_key`, it enables TLS."""
    tls_key: str = attrs.field(default="", converter=_file_name, metadata=_FILE)
    """The file with the private key of that certificate."""
    tls_client_ca: str = attrs.field(default="", converter=_file_name, metadata=_FILE)
    """The file with the CA bundle that verifies client certificates. It enables mTLS."""
    root_token: str = attrs.field(default="", repr=False, converter=inputs.token)
    """A token of at least 20 characters that has full access, for example to add users.

    If it is set, all clients must authenticate. Once `dengine-sm user add` has added a user, they
    must also do so without it.

    A root token requires a login even after `etcdctl auth disable`. Each node has its own root
    token, but the values may be equal.
    """
    allow_insecure: bool = False
    """Let other hosts connect without TLS or without authentication."""
    quota_bytes: int = attrs.field(default=0, validator=ge(0))
    """Refuse writes that add data once the stored data exceeds this size; 0 is no quota.

    The node then raises the alarm `NOSPACE`. As with etcd, delete keys, and then run `etcdctl
    compact REVISION`, `etcdctl defrag` and `etcdctl alarm disarm`.
    """
    max_range_bytes: int = attrs.field(default=1 << 30, validator=[ge(1024), lt(1 << 31)])
    """The largest size of keys and values in a response to an etcd client; less than 2 GiB.

    The larger of this and `max_answer_bytes` applies.
    """
    allowed_hosts: tuple[str, ...] = attrs.field(
        default=(),
        converter=_host_names,
        validator=_only_host_names,
        metadata={"parse": _host_names},
    )
    """More names by which HTTP clients may call the server.

    It refuses other names, so that a web site cannot reach it by DNS rebinding. It always accepts
    IP addresses, `localhost`, and the names in `listen` and `advertise`. If it listens beyond
    loopback, it also accepts names without a dot, and with TLS or a login all names.
    """

    def __attrs_post_init__(self) -> None:
        """Refuse settings that do not go together.

        Raises:
            ValueError: has a line for each problem.
        """
        super().__attrs_post_init__()

        problems = []
        if bool(self.tls_cert) != bool(self.tls_key):
            problems.append("expected both of tls_cert and tls_key, or neither")
        if self.tls_client_ca and not self.tls_cert:
            problems.append("tls_client_ca: expected tls_cert and tls_key as well")
        if 0 < len(self.root_token) < _SHORTEST_TOKEN:
            problems.append(f"root_token: expected at least {_SHORTEST_TOKEN} characters")

        if self.enabled and (problem := open_port_problem(self, self.listen)):
            problems.append(problem)

        if problems:
            raise ValueError("\n".join(problems))


def open_port_problem(section: ServerSection, listen: str) -> str | None:
    """Return why a server with these settings must not listen on `HOST:PORT`; None if it may."""
    is_safe = section.tls_cert and (section.root_token or section.tls_client_ca)
    if is_safe or section.allow_insecure or is_loopback(listen):
        return None
    return (
        f"other machines can connect to {listen}: expected tls_cert, tls_key, and "
        "root_token or tls_client_ca; or allow_insecure = true"
    )


def is_loopback(address: str) -> bool:
    """Tell whether only programs of this host can connect to `HOST:PORT`."""
    host = address.rpartition(":")[0].strip("[]")
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"


def _limits_and_zeros(history: HistorySection) -> object:
    """Return what to compare of `[history]`; two zeros log a warning, and no limits do not."""
    return history.limits, history.given_defaults


@attrs.frozen
class NodeConfig:
    """All settings of a node; `NodeConfig()` is a working default.

    Setting a key to its default value differs from omitting it. Where that matters, a section
    names the key in `given_defaults`, and differs from one that omits the key. An omitted key stays
    omitted after `attrs.evolve`, `attrs.asdict`, or a copy or pickle of its section.
    """

    node: NodeSection = NodeSection()
    state_machine: StateMachineSection = attrs.field(factory=StateMachineSection)
    log: LogSection = attrs.field(factory=LogSection)
    snapshot: SnapshotSection = SnapshotSection()
    server: ServerSection = ServerSection()
    history: HistorySection = attrs.field(default=HistorySection(), eq=_limits_and_zeros)
    backup: BackupSection = BackupSection()


def load_config(
    path: str | os.PathLike[str] | None = None,
    *,
    environ: Mapping[str, str] | None = None,
    overrides: Mapping[str, Any] = {},
    only: str = "",
) -> NodeConfig:
    """Merge defaults, a TOML file, the environment and overrides.

    A value may have any of these spellings:

    - A size: `4096`, `64MB`, `64MiB` or `64Mi`, with units from k to T.
    - A duration: `500ms`, `1h30m`, `1.5h`, `2 hrs`, `1 hour and 30 minutes`, `1:30:00` or
      `PT1H30M`. The ambiguous `6M`, `1 month`, `1y`, `1:30` and `1,500s` are refused.
    - A boolean: `true`, `yes`, `on` or `1`; `false`, `no`, `off` or `0`.
    - An address: `HOST:PORT`, also after `http://` or `https://`.

    Booleans, and units other than `M`, ignore letter case. The file may be UTF-8, UTF-16 or UTF-32.

    Args:
        path: the file; None reads none.
        environ: variables to look at; None takes those of the process.
        overrides: values by dotted name, such as `server.listen`; None values are ignored.
        only: how the dotted names to look at begin, such as `server.tls`; the others keep their
            defaults.

    Raises:
        ConfigError: the file cannot be read, a variable is empty, or a name or value is wrong; has
            every problem.
    """
    document = {} if path is None else _read(path)

    sources = [] if path is None else [str(path)]
    changes = []
    for name, text in _checked_variables(os.environ if environ is None else environ).items():
        place = _place_of(name)
        changes.append((place, _of_variable(place, text)))
        sources.append(name)
    changes += [(name.split("."), value) for name, value in overrides.items() if value is not None]

    changed: dict[str, Any] = {}
    for place, value in changes:
        _put(document, place, value)
        _put(changed, place, value)

    if only:
        section, _, beginning = only.partition(".")
        table = document.get(section)
        fields = table.items() if isinstance(table, dict) else ()
        document = {section: {name: value for name, value in fields if name.startswith(beginning)}}

    try:
        _refuse_hidden(document)
        config = structure(NodeConfig, document, where="")
        _refuse_unexpanded(config)
        limits = [*document.get("history", ())]
        if limits in (["max_age_s"], ["max_bytes"]) and not any(config.history.limits):
            # Here a lone 0 comes from the user, so it ends a stored retention.
            config = attrs.evolve(config, history=HistorySection(max_age_s=0))
        _check_scheme(document.get("server", {}).get("listen", ""), config.server)
    except ConfigError as exc:
        where = f" ({', '.join(sources)})" if sources else ""
        text = "\n  - ".join([f"the configuration{where} is wrong:", *exc.problems])
        raise ConfigError(text, problems=exc.problems) from None

    is_replaced = _setting_in(changed, "node", "data_dir") is not None
    if path is not None and _setting_in(document, "node", "data_dir") and not is_replaced:
        config = _with_marked_data_dir(config, Path(inputs.path(os.fspath(path))))
    return config


def state_machine_in(path: str | os.PathLike[str] | None) -> StateMachineSection:
    """Return `[state_machine]` of a file, whose other sections may need variables that are not set.

    The log's plugin is not loaded, so the names in `[log.options]` are not checked.

    Raises:
        ConfigError: that section is wrong, or any name is unknown, which may be meant for it.
    """
    try:
        return load_config(path).state_machine
    except ConfigError as exc:
        for problem in exc.problems:
            # Beside a hidden secret, and in a section that is no table, no name has been checked.
            is_unchecked = "in place of a secret" in problem or "expected a table" in problem
            if is_unchecked or "unknown name " in problem or problem.startswith("state_machine"):
                raise

    return load_config(path, only="state_machine").state_machine


def _setting_in(document: Mapping[str, Any], section: str, name: str) -> object:
    table = document.get(section)
    return table.get(name) if isinstance(table, dict) else None


def _with_marked_data_dir(config: NodeConfig, file: Path) -> NodeConfig:
    """Mark the `data_dir` of a file if a node must not create data there; see `UnanchoredPath`."""
    data_dir = config.node.data_dir
    if data_dir.is_absolute() or location_text.is_of_a_node(data_dir):
        return config
    if os.path.samefile(file.parent, os.curdir):
        return config

    node = attrs.evolve(config.node, data_dir=location_text.UnanchoredPath(data_dir))
    return attrs.evolve(config, node=node)


def _refuse_unexpanded(config: NodeConfig) -> None:
    """Refuse a `${NAME}` where nothing expands it: all hosts and stages would share that text."""
    values: dict[str, object] = {
        "node.name": config.node.name,
        "server.listen": config.server.listen,
        "server.advertise": config.server.advertise,
        "server.root_token": config.server.root_token,
    }
    for setting, value in values.items():
        # A random token may have a dollar sign before capitals, but does not consist of that.
        if re.search(r"\$\{\w+(:?[-?].*)?\}|^\$[A-Z][A-Z0-9_]+(:[0-9]+)?$", str(value)):
            variable = ENV_PREFIX + setting.replace(".", "__").upper()
            raise ConfigError(
                f"{setting}: has a variable, which is not expanded there; give the value itself "
                f"in the variable {variable}"
            )


def process_variables() -> Variables:
    """Return this process's `DENGINE_SM__` variables; raise `ConfigError` if one is empty."""
    return _checked_variables(os.environ)


def _checked_variables(environ: Mapping[str, str]) -> Variables:
    """Return the `DENGINE_SM__` variables of an environment, in the order of their names.

    Raises:
        ConfigError: a variable is empty. Shells and Compose turn an unset variable into an empty
            one, which would then cancel a setting such as the root token.
    """
    variables = dict(sorted(item for item in environ.items() if item[0].startswith(ENV_PREFIX)))

    problems = [
        f"{name} is empty; give the variable a value, or unset it"
        for name, text in variables.items()
        if not inputs.unquote(text).strip()
    ]
    if problems:
        raise ConfigError("\n".join(problems), problems=problems)
    return variables


def _place_of(variable: str) -> list[str]:
    return variable.removeprefix(ENV_PREFIX).lower().split("__")


def variables_for(variables: Variables, settings: Iterable[str]) -> Variables:
    """Return the variables that may set one of these settings or sections, such as `log.url`."""
    places = [setting.split(".") for setting in settings]

    def overlap(place: list[str], other: list[str]) -> bool:
        # A variable may also hold a whole table.
        return place[: len(other)] == other[: len(place)]

    return {
        name: text
        for name, text in variables.items()
        if any(overlap(_place_of(name), place) for place in places)
    }


def given_settings(config: NodeConfig) -> dict[str, Any]:
    """Return the values that a configuration does not leave at their defaults, by dotted name."""
    given: dict[str, Any] = {}
    for section, omitted in attrs.asdict(NodeConfig(), recurse=False).items():
        table = attrs.asdict(getattr(config, section), recurse=False)
        for name, value in settings_in(table).items():
            if isinstance(value, Mapping):
                given |= {f"{section}.{name}.{key}": option for key, option in value.items()}
            elif name in table.get(GIVEN_DEFAULTS, ()) or value != getattr(omitted, name):
                given[f"{section}.{name}"] = value
    return given


def with_variables(config: NodeConfig, variables: Variables) -> NodeConfig:
    """Let variables set what a configuration leaves at its defaults.

    Raises:
        ConfigError: a variable has a wrong name or value.
    """
    if not variables:
        return config

    sections = {_place_of(name)[0] for name in variables}
    given = given_settings(config)
    kept = {name: value for name, value in given.items() if name.partition(".")[0] in sections}
    loaded = load_config(environ=variables, overrides=kept)
    if "node.data_dir" in kept:  # loading has turned an `UnanchoredPath` into a plain one
        loaded = attrs.evolve(loaded, node=attrs.evolve(loaded.node, data_dir=config.node.data_dir))
    return attrs.evolve(config, **{section: getattr(loaded, section) for section in sections})


def with_switches(config: NodeConfig) -> NodeConfig:
    """Apply the two variables that every node follows, also without a configuration file.

    `DENGINE_SM__NODE__RUN_TASKS=false` always holds, because true is the default.
    `DENGINE_SM__NODE__ACCEPT_REPLAY_UNTIL` holds unless `config` has that setting.
    """
    variables = process_variables()
    switches = {name: variables[name] for name in variables if _setting_of(name) in _SWITCHES}
    return with_variables(config, switches)


def _setting_of(variable: str) -> str:
    return ".".join(_place_of(variable))


def unused_variables(config: NodeConfig, variables: Variables) -> Iterator[str]:
    """Yield the names of the variables whose values `config` does not have."""

    def built(document: dict[str, Any]) -> NodeConfig | None:
        with suppress(ConfigError):
            return structure(NodeConfig, document, where="")
        return None

    for name, text in variables.items():
        place = _place_of(name)
        changed = attrs.asdict(config)
        with suppress(ConfigError):
            _put(changed, place, _of_variable(place, text))
            if (with_variable := built(changed)) and with_variable == built(attrs.asdict(config)):
                continue
        yield name


def hidden_in(table: Mapping[str, Any], *above: str) -> Iterator[tuple[str, str]]:
    """Yield each setting whose secret `config show` has replaced by a placeholder.

    Each item is the setting's dotted name, and the environment variable that can set it. `above` is
    the path of `table` in the configuration.
    """
    for name, value in table.items():
        place = (*above, name)
        if isinstance(value, Mapping):
            yield from hidden_in(value, *place)
        elif HIDDEN in str(value):
            yield ".".join(place), ENV_PREFIX + "__".join(place).upper()


def _refuse_hidden(document: Mapping[str, Any]) -> None:
    problems = [
        f"{name}: 'config show' has written {HIDDEN} in place of a secret; put the secret there, "
        f"or set {variable}"
        for name, variable in hidden_in(document)
    ]
    if problems:
        raise ConfigError("\n".join(problems), problems=problems)


def _check_scheme(listen: str, server: ServerSection) -> None:
    """Refuse a `listen` URL that has `http://` with a certificate, or `https://` without one."""
    wrong, expected = ("http", "https://") if server.tls_cert else ("https", "tls_cert and tls_key")
    if inputs.scheme(listen) == wrong:
        having = "with" if server.tls_cert else "without"
        raise ConfigError(f"server.listen: {listen!r} {having} a certificate; expected {expected}")


def _read(path: str | os.PathLike[str]) -> dict[str, Any]:
    try:
        return inputs.read_toml(Path(inputs.path(os.fspath(path))))
    except (OSError, ValueError) as exc:
        raise ConfigError(f"{path}: cannot be read: {exc}") from exc


def _of_variable(place: list[str], text: str) -> Any:
    """Convert the text of an environment variable to the value of the setting at `place`.

    A setting that takes text gets text, even if the text looks like a number.
    """
    default: Any = NodeConfig()
    field = None
    for name in place:
        field = attrs.fields_dict(type(default)).get(name) if attrs.has(type(default)) else None
        default = getattr(default, name) if field else None
    if field is None or not isinstance(default, str | Path):
        return _parse(text)
    # Paths and tokens have their own rules, which need the text as it is.
    is_raw = isinstance(default, Path) or field.converter
    return text if is_raw else inputs.unquote(text)


def _put(table: dict[str, Any], place: list[str], value: Any) -> None:
    """Set the value at `place` in nested tables; a table is merged with an existing table."""
    name, *below = place
    if below:
        inner = table.get(name, {})
        if not isinstance(inner, dict):
            shown = masked({name: inner})[name]
            raise ConfigError(f"{name}: expected a table for {'.'.join(below)}, observed {shown!r}")
        table[name] = inner = dict(inner)
        _put(inner, below, value)
    elif isinstance(value, dict) and isinstance(table.get(name), dict):
        table[name] = {**table[name], **value}
    else:
        table[name] = value


def _parse(text: str) -> Any:
    """Parse a TOML number, boolean, string or array; return any other text as a string."""
    import tomllib

    text = inputs.one_line(text)
    try:
        parsed = tomllib.loads(f"value = {text}")
    except (ValueError, RecursionError):
        return text
    return parsed["value"] if len(parsed) == 1 else text


def parse_options(options: Iterable[str]) -> dict[str, Any]:
    """Read `K=V` options of a command line into a table.

    Raises:
        ConfigError: an option does not have the form `K=V`.
    """
    parsed: dict[str, Any] = {}
    for option in options:
        key, equals, text = option.partition("=")
        if not equals or not key:
            raise ConfigError(f"option {masked(option)!r}: expected K=V")
        parsed[key.strip()] = _parse(text)
    return parsed


def config_to_toml(config: NodeConfig) -> str:
    """Return a TOML file that `load_config` reads back as an equal config, with its secrets."""
    document = attrs.asdict(config)
    for name, section in attrs.asdict(config, recurse=False).items():
        if isinstance(section, Section):
            for setting in section.omitted():
                del document[name][setting]
    return sections_to_toml(document)


def sections_to_toml(document: Mapping[str, Any]) -> str:
    """Return the text of a configuration, given as a table for each section."""
    lines = []
    has_url = bool(document.get("log", {}).get("url"))
    for section, fields in document.items():
        lines.append(f"\n[{section}]")
        for name, value in settings_in(fields).items():
            # With a log URL, an omitted `name` or `data_dir` means the host name or a cache.
            # Writing the default value would change that, so the line is commented out.
            is_unset = has_url and section == "node" and name in NodeSection(**fields).omitted()
            line = f"{name} = {_toml(value)}"
            lines.append(f"# {line}" if is_unset else line)
    return "\n".join(lines).lstrip() + "\n"


def _toml(value: Any) -> str:
    match value:
        case dict():
            return (
                "{"
                + ", ".join(f"{_toml(str(key))} = {_toml(item)}" for key, item in value.items())
                + "}"
            )
        case list() | tuple():
            return "[" + ", ".join(map(_toml, value)) + "]"
        case bool() | str() | Path():
            # JSON's escapes are TOML's, except that TOML wants DEL escaped as well.
            text = json.dumps(value, ensure_ascii=False, default=str)
            return text.replace("\x7f", "\\u007f")
    return str(value)
