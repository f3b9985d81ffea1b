"""`mirror`: a live copy of the state in SQL."""

import logging
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

import click

from dengine_sm._base.concurrency.retries import doubled_s
from dengine_sm._base.text import inputs
from dengine_sm._base.text.location_text import expanded, file_path
from dengine_sm._base.text.password_masking import shown_location
from dengine_sm._mirror import service
from dengine_sm._mirror.database import Database, logger
from dengine_sm._mirror.follower import Report
from dengine_sm._mirror.sqlite import Sqlite
from dengine_sm.cli._app import command, needs_extra
from dengine_sm.cli._output import print_result
from dengine_sm.cli._systemd_and_logging import set_up_logging
from dengine_sm.cli._target import Target, json_option, target_option
from dengine_sm.errors import ClientError, ConfigError
from dengine_sm.plugins._locations.parsing import Kind

_PAUSE_S = 0.1
"""The pause before the mirror reads the log again. The commits that arrive meanwhile are then
written in one transaction.
"""
_RETRY_S = 0.5
_LONGEST_RETRY_S = 600.0
_ONCE_S = 30.0
_ADVICE = "name the service's directory or log, or copy once: dengine-sm export FILE --target {0}"


@command(
    "dengine-sm mirror shop.sqlite --target data/",
    "dengine-sm mirror '$DATABASE_URL' --schema reports --target '$DATABASE_URL'",
)
@click.argument("destination", type=click.Path(readable=False))
@target_option("The source: a directory or a log.", has_variable=True, is_required=True)
@click.option("--schema", metavar="NAME", help="For PostgreSQL; by default the URL's, or 'mirror'.")
@click.option("--once", is_flag=True, help="Catch up and exit; fail after waiting for 30 s.")
@click.option("--replace", is_flag=True, help="Discard the copy, as after a restore or a move.")
@json_option
def mirror(
    destination: str, target: Target, schema: str | None, once: bool, replace: bool, as_json: bool
) -> None:
    """Keep a read-only SQL copy of a Machine, in an SQLite file or at the URL of PostgreSQL.

    The copy is always the state at one log index, which the table `_mirror` has. The page "Tables
    in SQL" of the reference describes the tables. Secrets are masked. A mirror needs none of the
    application's code, and the service never waits for it.

    It prints its log index when it has caught up, and runs until SIGTERM or Ctrl-C. It resumes
    after a restart, and retries while either side is unreachable. With --json, its log is JSON too.

    The file or schema has to be new, empty, or an earlier mirror. You may then add indexes, views
    and grants; the mirror never drops them, and names one that is in its way. The column
    `_mirror.warning` is NULL unless someone has to act.

    TMPDIR needs room for three times a backup. PostgreSQL needs the extra `mirror`, and its URL has
    the form that the log `postgres` takes. For a failover, list all servers in the URL.
    """
    open_database = _opener(expanded(destination), schema)
    data = target.require(Kind.DIRECTORY, Kind.LOG, advice=dict.fromkeys(Kind, _ADVICE)).data()
    data.require_data()
    where = target.config() if data.kind is Kind.LOG else data.path
    set_up_logging("info", "json" if as_json else "text")
    reports = service.mirror(where, open_database, replace=replace, once=once)
    with _until_stopped(is_failure=once) as signals, closing(reports):
        has_caught_up = False
        limit_s = _ONCE_S if once else float("inf")
        for index, waits_for, _ in _paced(_logged(reports, limit_s), limit_s):
            if not (waits_for or has_caught_up):
                has_caught_up = True
                print_result(as_json, {"position": index}, f"the mirror is at log index {index}")
                if once:
                    return
            # A signal has arrived, but its `KeyboardInterrupt` has not ended the loop. A finalizer
            # has swallowed that exception, or another error has replaced it.
            if signals:
                raise KeyboardInterrupt


def _opener(destination: str, schema: str | None) -> Callable[[], Database]:
    if inputs.scheme(destination).partition("+")[0] in ("postgresql", "postgres"):
        with needs_extra("mirror"):
            from dengine_sm._mirror.postgres import Postgres
        return partial(Postgres, destination, schema)
    if inputs.scheme(destination) or destination in ("-", ":memory:") or Path(destination).is_dir():
        expected = "the path of an SQLite file or a URL such as postgresql://HOST/DATABASE"
        raise ConfigError(f"expected {expected}, observed {shown_location(destination)!r}")
    if schema is not None:
        raise click.UsageError("--schema is only for PostgreSQL")
    return partial(Sqlite, Path(file_path(destination)))


def _paced(reports: Iterator[Report], limit_s: float) -> Iterator[Report]:
    """Pass on the mirror's progress reports, and sleep after each before the mirror tries again.

    While writes keep failing, the pause doubles, up to 16 times the duration of the last attempt.
    An attempt counts as at least `_RETRY_S`. The doubled pause exceeds neither `limit_s` nor
    `_LONGEST_RETRY_S`.
    """
    failures = 0
    began_s = time.monotonic()
    for report in reports:
        yield report

        pause_s = _RETRY_S if report.waits_for else _PAUSE_S
        if report.failure and failures:
            attempt_s = max(_RETRY_S, time.monotonic() - began_s)
            pause_s = doubled_s(attempt_s, min(failures, 4), min(limit_s, _LONGEST_RETRY_S))

        if not report.waits_for:
            failures = 0
        elif report.failure:
            failures += 1

        time.sleep(pause_s)
        began_s = time.monotonic()


def _logged(reports: Iterator[Report], limit_s: float) -> Iterator[Report]:
    """Pass on the mirror's progress reports, and log when it begins or ceases to wait.

    Raise `ClientError` if the mirror has been waiting for more than `limit_s` without a break.
    """
    waits_for = ""
    since_s = 0.0
    for report in reports:
        if not waits_for:
            since_s = time.monotonic()
        if report.waits_for and time.monotonic() - since_s > limit_s:
            raise ClientError(f"gave up waiting for {report.waits_for}", code="UNAVAILABLE")

        if report.waits_for and report.waits_for != waits_for:
            logger.warning("waiting for %s", report.waits_for)
        elif waits_for and not report.waits_for:
            logger.info("up to date again, at log index %d", report.position)

        waits_for = report.waits_for
        yield report


@contextmanager
def _until_stopped(*, is_failure: bool) -> Iterator[list[int]]:
    """End the block with `KeyboardInterrupt` at SIGTERM or Ctrl-C.

    The exception rolls back an open transaction. After a signal, whatever the block raises is
    suppressed, unless `is_failure` is set.

    Yield a list that collects the numbers of the signals that have arrived.
    """
    signals: list[int] = []

    def interrupt(number: int, frame: object) -> None:
        signals.append(number)
        # asyncio would report each interrupted call of the log's store as an error.
        logging.getLogger("asyncio").disabled = True
        raise KeyboardInterrupt

    old_handlers = {
        stop_signal: signal.signal(stop_signal, interrupt)
        for stop_signal in (signal.SIGTERM, signal.SIGINT)
    }
    try:
        yield signals
    except BaseException:
        if is_failure or not signals:
            raise
        logger.info("stopped")
    finally:
        for number, handler in old_handlers.items():
            signal.signal(number, handler)
