"""Opens the source and the destination of a mirror, and opens them again after a failure."""

import os
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

from dengine_sm._base.format_names import MachineKind, data_name_in, kind_of
from dengine_sm._mirror.copy import Copy
from dengine_sm._mirror.database import Database, RefusedError, UnavailableError
from dengine_sm._mirror.follower import REPLACE, Report, follow
from dengine_sm._mirror.replica import Source
from dengine_sm._mirror.warning import Topic
from dengine_sm._tools.history.shared_log import on_servers
from dengine_sm._tools.history.source import InDirectory, NoHistoryError, range_of
from dengine_sm.config import NodeConfig
from dengine_sm.errors import CommitLogError, ConfigError, DEngineError
from dengine_sm.log._retry import is_outage

_ATTEMPTS = 3
"""The mirror stops after this many errors in a row that are not outages.

One error is not enough, because a purge of the log during a read also causes such an error. A
`ConfigError` stops the mirror at once.
"""


def mirror(
    where: Path | NodeConfig, connect: Callable[[], Database], *, replace: bool, once: bool
) -> Generator[Report]:
    """Keep a mirror up to date, and yield its progress after each pass over the log or failure.

    The caller pauses before it asks for the next pass.

    Args:
        where: a data directory, or a configuration with a shared log.
        connect: opens the destination.
        replace: whether to discard the copy that the destination has.
        once: whether an outage at the start, or a refused row, is an error.
    """
    copy = None
    has_started = False
    failures = 0
    with ExitStack() as destination:
        while True:
            try:
                with _opened(where) as (source, identity):
                    machine = _machine_of(source)
                    # After a failure of the source, the destination stays open and locked.
                    copy = copy or Copy(destination.enter_context(closing(connect())))
                    _match(copy, identity, machine, replace)
                    replace = False
                    has_started = True
                    with closing(follow(source, copy)) as reports:
                        for report in reports:
                            if once and isinstance(report.failure, RefusedError):
                                raise report.failure
                            failures = 0
                            yield report

            except DEngineError as exc:
                if is_outage(exc) or (has_started and isinstance(exc, NoHistoryError)):
                    if not has_started and (exc.is_lasting or once):
                        raise
                elif isinstance(exc, ConfigError) or (failures := failures + 1) == _ATTEMPTS:
                    if copy and has_started and not isinstance(exc, RefusedError):
                        _warn_of_stop(copy)
                    raise

                failed_write = exc if copy and isinstance(exc, UnavailableError) else None
                if copy is None or failed_write:
                    destination.close()
                    copy = None
                position = copy.position if copy else 0
                yield Report(position, f"another attempt, after: {exc}", failed_write)


def _warn_of_stop(copy: Copy) -> None:
    """Store in `_mirror.warning` that the mirror has stopped, so that an alert fires at once.

    If the destination refuses the warning, the stopped heartbeat fires the alert instead.
    """
    with suppress(DEngineError):
        copy.load()
        with copy.commit():
            copy.warnings.set(
                Topic.STOPPED, "an error has stopped the mirror; its log has the cause"
            )


@contextmanager
def _opened(where: Path | NodeConfig) -> Iterator[tuple[Source, str]]:
    """Yield the source, and the text by which a mirror identifies it."""
    if isinstance(where, Path):
        yield InDirectory(where), f"the directory {where.resolve()}"
    else:
        # A mirror unpacks no snapshot, so it needs no scratch directory.
        with on_servers(where, Path(os.devnull), only_reads=True) as source:
            yield source, f"the log {source.identity}"


def _machine_of(source: Source) -> str:
    # A restored directory has the format only in its snapshot, until a node has opened it.
    if not (format := source.format or range_of(source, None, None).format):
        raise CommitLogError("the source has no data yet; start the service")
    if name := data_name_in(format):
        return name

    if kind_of(format) is MachineKind.KEY_VALUE:
        description = (
            "a key-value store; copy it with 'dengine-sm export', or follow it with 'watch'"
        )
    else:
        description = (
            "a custom state machine; give it a query, and run that with 'dengine-sm query'"
        )
    raise ConfigError(f"a mirror needs a Machine, but the source has {description}")


def _match(copy: Copy, identity: str, machine: str, replace: bool) -> None:
    """Load the state of the mirror's tables, and raise `ConfigError` if they have another source.

    If the tables are new, or `replace` is true, record this source as theirs instead.
    """
    details = copy.load()
    # An interrupted first copy has left values in the database's files. The source may have purged
    # these values since, so they have to be erased.
    details.must_erase |= bool(details.source) and not copy.effect
    if replace or not details.source:
        if details.source:
            details.must_copy = "--replace was given"
            details.must_erase = True
        with copy.commit(machine=machine, position=0, effect="", status="copying"):
            details.source = identity
            details.marks = []
        copy.load()
    elif (copy.machine, details.source) != (machine, identity):
        text = f"is a mirror of {copy.machine} in {details.source}, not of {machine} in {identity}"
        raise ConfigError(f"{copy.database.name}: {text}; {REPLACE}")
    elif copy.has_earlier_format():
        copy.announce("copying")
