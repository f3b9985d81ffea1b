"""Turns the URL of a shared log into a configuration, with a cache as its data directory.

A *cache* is a data directory that may be deleted at any time. It lies under `DENGINE_SM_CACHE_DIR`
if that is set, and otherwise in the user's cache folder or, failing that, the temporary directory.
"""

from __future__ import annotations

import hmac
import os
import re
import secrets
import socket
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

import attrs

from dengine_sm._base.reporting.log_once import warn_once
from dengine_sm._base.system.os_errors import needing
from dengine_sm._base.text import inputs, location_text
from dengine_sm._base.text.password_masking import is_secret_name, masked
from dengine_sm.config import ENV_PREFIX, LogSection, NodeConfig, NodeSection
from dengine_sm.errors import ConfigError
from dengine_sm.plugins import LogBackend, find, find_by_scheme, structure_options, without_secrets

CACHE_NAME = re.compile(r"cache-[0-9a-f]{20}(-.+)?")
"""Matches the names of cache directories. A node may empty or delete only such directories."""


def located(config: NodeConfig) -> NodeConfig:
    """Return a configuration in which the places of the data have been resolved.

    This checks the data directory's path, expands the variables in the backup's URL, and applies
    `[log] url` with `with_url`. A second call on the result changes nothing.

    Raises:
        ConfigError, PluginError: a path or a URL is malformed; see also `with_url`.
    """
    with _of_setting("node.data_dir"):
        location_text.directory_path(os.fspath(config.node.data_dir))
    with _of_setting("backup.target"):
        target = location_text.expanded(config.backup.target)
        if inputs.scheme(target):
            config = attrs.evolve(config, backup=attrs.evolve(config.backup, target=target))
    return with_url(config)


@contextmanager
def _of_setting(name: str) -> Iterator[None]:
    try:
        yield
    except ConfigError as exc:
        raise ConfigError(f"{name}: {exc}") from None


def require_anchored(config: NodeConfig) -> None:
    """Raise `ConfigError` if a node would create data at an `UnanchoredPath`.

    Beside the URL of a shared log, the directory has only a copy of the data, and may be anywhere.
    """
    data_dir = config.node.data_dir
    if not isinstance(data_dir, location_text.UnanchoredPath) or config.log.url:
        return

    if not location_text.is_of_a_node(data_dir):
        raise ConfigError(
            f"node.data_dir: {os.path.abspath(data_dir)} has no data, and none is created there, "
            "because the path is relative, and its configuration file is not in the working "
            "directory; write an absolute path into that file"
        )


def is_cache(config: NodeConfig) -> bool:
    """Tell whether the data directory is a cache, which may vanish at any time."""
    return bool(config.log.url and CACHE_NAME.fullmatch(Path(config.node.data_dir).name))


def with_url(config: NodeConfig, url: str = "") -> NodeConfig:
    """Return a configuration for the shared log at `url`, or by default at `[log] url`.

    The data directory becomes a cache, unless the configuration names a directory. A second call on
    the result changes nothing.

    Raises:
        ConfigError: the URL is malformed, or contradicts `[log]`.
        PluginError: no installed log has its scheme.
    """
    log = config.log
    node = config.node
    if not (url := inputs.unquote(url or log.url)):
        _refuse_unexpanded(log.engine, log.options, log.options)
        return config

    with _of_setting("log.url"):
        url = location_text.expanded(url)

    if not location_text.is_url(url):
        raise ConfigError("log.url: expected a URL such as postgresql://HOST/DATABASE")

    backend = find_by_scheme(LogBackend, inputs.scheme(url).partition("+")[0])
    options = _options_of(backend, url)
    if log.engine.lower() not in (LogSection().engine, backend.name.lower()):
        raise ConfigError(f"log.engine is {log.engine!r}, but the URL is for {backend.name!r}")
    conflicting = [name for name, value in options.items() if log.options.get(name, value) != value]
    if conflicting:
        raise ConfigError(f"log.options: the URL has another value for {', '.join(conflicting)}")

    log = attrs.evolve(log, url=url, engine=backend.name, options={**log.options, **options})
    _refuse_unexpanded(log.engine, log.options, log.options.keys() - options.keys())

    if not node.is_given("data_dir") or _is_earlier_directory(node.data_dir):
        node = attrs.evolve(node, data_dir=_cache_of(log))
    # All hosts may have the same configuration, so the host name tells their nodes apart.
    if not node.is_given("name"):
        node = attrs.evolve(node, name=socket.gethostname() or node.name)
    return attrs.evolve(config, log=log, node=node)


def _refuse_unexpanded(engine: str, options: Mapping[str, object], names: Iterable[str]) -> None:
    """Refuse a variable that stays in one of these options, as all stages would share that log."""
    for name in names:
        # A URL or a DSN has its own check, and a wrong secret is noticed anyway.
        if name.endswith("url") or is_secret_name(name) or not _has_variable(options[name]):
            continue

        # The type of an option decides whether it is expanded, as a path is.
        backend = find(LogBackend, engine)
        value = getattr(structure_options(backend, options), name, options[name])

        # The plugin may declare the option as a secret, and an address may have a login.
        if _has_variable(masked({name: value}, backend.options)[name]):
            raise ConfigError(
                f"log.options.{name}: has a variable, which is not expanded there; give the value "
                f"itself in the variable {ENV_PREFIX}LOG__OPTIONS__{name.upper()}. If the name of "
                "your data really has a dollar sign, put it into the log's URL, with %24 for that"
            )


def _has_variable(value: object) -> bool:
    return "${" in str(value) or bool(location_text.BARE_VARIABLE.search(str(value)))


def _is_earlier_directory(data_dir: Path) -> bool:
    """Tell whether `data_dir` is the default directory and holds an embedded log; warn if so.

    `dengine-sm config show` writes the default directory into a configuration, and a user may later
    add a shared log's URL without removing it. The node then ignores that directory, and uses a
    cache directory.
    """
    if data_dir != NodeSection().data_dir or not location_text.has_own_log(data_dir):
        return False
    text = "node.data_dir: %s has a log of its own, so the node uses a cache; remove this setting"
    warn_once(inputs.logger.name, text, str(data_dir))
    return True


def _options_of(backend: LogBackend, url: str) -> dict[str, object]:
    try:
        options = dict(backend.url_options(url))
        structure_options(backend, options)
        return options
    except (ValueError, ConfigError) as exc:
        text = f"the URL of the log {backend.name!r} is wrong: {exc}"
    # A parser's error may quote a secret of the URL. The new error is raised outside the `except`
    # block, so that it does not keep the parser's error as its context.
    raise ConfigError(without_secrets(text, url))


def _cache_of(log: LogSection) -> Path:
    """Return the cache directory for a shared log, which this user's processes on this host share.

    The name is a hash of all options of the log, because even a password may select the database.
    The hash is keyed, so that the name does not reveal the password. The identity that the log
    stores would not do as a name, because a copy of a database has the same identity.
    """
    log_description = f"{socket.gethostname()} {log.engine} {sorted(log.options.items())}"
    failures = []
    for root in _cache_roots():
        try:
            digest = hmac.digest(
                _key_in(root), log_description.encode(errors="surrogatepass"), "sha256"
            )
            return root / f"cache-{digest.hex()[:20]}"
        except OSError as exc:
            failures.append(f"{root}: {exc.strerror or exc}")

    raise ConfigError(
        f"there is no place for the cache of a log ({'; '.join(failures)}); set "
        "DENGINE_SM_CACHE_DIR to a directory that only this user can write to"
    )


def _cache_roots() -> list[Path]:
    folder_name = f"dengine-sm-{os.geteuid()}"
    if chosen := os.environ.get("DENGINE_SM_CACHE_DIR"):
        try:
            return [Path(inputs.path(chosen), folder_name).absolute()]
        except ValueError as exc:
            raise ConfigError(f"DENGINE_SM_CACHE_DIR: {exc}") from None

    usual_root = Path(
        os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"), folder_name
    )
    roots = [usual_root] if usual_root.is_absolute() else []
    with suppress(OSError):  # a container may have no writable home, or no temporary directory
        roots.append(Path(tempfile.gettempdir(), folder_name))
    return roots


def make_private(root: Path) -> None:
    """Create the directory that holds the caches; raise `OSError` if another user controls it."""
    root.mkdir(0o700, parents=True, exist_ok=True)
    stat = root.lstat()
    if stat.st_uid != os.geteuid() or root.is_symlink():
        raise PermissionError("it belongs to another user, or is a link")
    if stat.st_mode & 0o077:
        with needing("file modes", may_be_denied=True):
            root.chmod(0o700)


def _key_in(root: Path) -> bytes:
    for _ in range(2):
        with suppress(FileNotFoundError):  # the caches may be deleted at any time
            return _read_or_create_key(root)
    return _read_or_create_key(root)


def _read_or_create_key(root: Path) -> bytes:
    make_private(root)
    path = root / "key"
    if not path.exists():
        # The key is published with a hard link, which fails if a key exists. With a rename, the
        # last of several starting workers would replace the key of the first.
        with tempfile.NamedTemporaryFile(dir=root, buffering=0) as new, suppress(FileExistsError):
            new.write(secrets.token_bytes(32))
            with needing("hard links", may_be_denied=True):
                os.link(new.name, path)
    return path.read_bytes()
