"""The commands of `dengine-sm peers`.

They import most modules only when they run, so that `--help` works without the extra `peers`.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from subprocess import CalledProcessError
from typing import TYPE_CHECKING

import attrs
import click

from dengine_sm._bundled.commands import plugin_options, state_machine_section
from dengine_sm.plugin_support import answering_probes, log_options
from dengine_sm_etcd._peers.addresses import name_of, normalized
from dengine_sm_etcd._peers.options import PeersLogOptions

if TYPE_CHECKING:
    from dengine_sm_etcd._peers.cluster import Cluster, HostStatus
    from dengine_sm_etcd._peers.verify import Comparison

_SALVAGE_STEPS = (
    "Stop all applications and keepers.",
    "Keep the lost hosts off: with their old disks, they are still a majority.",
    "Run salvage on each surviving host, and take the file with the highest log index. Do so for "
    "each log of the cluster.",
    "Choose a new URL, with a new secret_file and empty directories. Run 'dengine-sm peers init "
    "NEW_URL' on one host, and copy the secret to the others. In containers, run 'dengine-sm peers "
    "found' after the next step instead.",
    "Run 'dengine-sm peers member NEW_URL' on each host, under a supervisor: applications start no "
    "keeper there until you delete the file SUPERVISED.",
    "Run 'dengine-sm cluster seed FILE --target NEW_URL', and then start the applications with it.",
)

_url_argument = click.argument(
    "options", metavar="URL", callback=lambda _context, _argument, text: log_options("peers", text)
)
_json_option = click.option("--json", "as_json", is_flag=True, help="Print one line of JSON.")


def _example(*lines: str) -> str:
    return "\b\nExample:\n" + "".join(f"  {line}\n" for line in lines)


def _numbered(steps: Sequence[str]) -> str:
    return "\n".join(f"  {number}. {step}" for number, step in enumerate(steps, 1))


def _print(as_json: bool, facts: Mapping[str, object], text: str) -> None:
    click.echo(json.dumps(facts) if as_json else text)


def _tell(progress: str) -> None:
    click.echo(progress, err=True)


def _cluster(options: PeersLogOptions) -> Cluster:
    from dengine_sm_etcd._peers.cluster import Cluster
    from dengine_sm_etcd._peers.host import on_this_host
    from dengine_sm_etcd._peers.secret import read_secret

    secret = read_secret(options.secret_file)
    return Cluster(on_this_host(options) if options.bind else options, secret)


@click.group(
    epilog=_example(
        "LOG='peers://host1,host2,host3/shop?secret_file=/srv/shop/secret&data=/srv/shop/log'",
        'dengine-sm peers init "$LOG"',
        'dengine-sm peers status "$LOG"',
    )
)
def peers() -> None:
    """Create, run and repair a cluster of your own hosts.

    URL is the log's peers:// URL, '$VARIABLE' for one, or a .toml file that names the log.
    """


@peers.command(epilog=_example('dengine-sm peers init "$LOG"'))
@_url_argument
@_json_option
def init(options: PeersLogOptions, as_json: bool) -> None:
    """Write a new secret, and let this host found one cluster.

    Run it once, on one host, as the owner of the directory. It refuses an existing secret file and
    a used directory. Never put it into a start script: after a loss of the disks, it would begin an
    empty cluster.
    """
    from dengine_sm_etcd._peers.host import initialize

    host = initialize(options).host
    addresses = [other for other in options.hosts if other != host]
    names = [name_of(address) for address in addresses]
    others = " and ".join(names if len(set(names)) == len(names) else addresses)
    steps = [
        f"Copy {options.secret_file} to {others}, and keep it private.",
        "Create the directory that data= names on each of them. Do not run init there.",
        "Start the application, or 'dengine-sm peers member URL', on all hosts.",
        "Check them with 'dengine-sm peers status URL'.",
    ]
    facts = {"host": host, "secret_file": str(options.secret_file), "next_steps": steps}
    text = f"wrote {options.secret_file}; {host} founds the cluster once all hosts run. Next:"
    text += f"\n{_numbered(steps)}"
    _print(as_json, facts, text)


@peers.command(epilog=_example('dengine-sm peers found "$LOG" 3fa9c1d07b52'))
@_url_argument
@click.argument("code")
@_json_option
def found(options: PeersLogOptions, code: str, as_json: bool) -> None:
    """Begin an empty cluster on a secret that exists, as in containers.

    Make the secret with 'openssl rand -hex 32', and start all keepers. Once all of them wait on
    empty directories, 'dengine-sm peers status URL' shows the CODE of those disks. Check that they
    are the right volumes, and run this command beside one keeper, with that keeper's URL.

    It waits until all hosts vote, and is safe to repeat. A wiped disk changes the code. Never let a
    script read the code and pass it on: after a loss of the disks, that would hide the loss.
    """
    from dengine_sm_etcd._peers import founding

    is_new = asyncio.run(founding.found(options, code.strip().lower(), _tell))
    text = "founded an empty cluster" if is_new else "this code has founded the cluster already"
    _print(as_json, {"hosts": options.hosts, "is_new": is_new}, f"{text}; all of its hosts vote")


@peers.command(epilog=_example('dengine-sm peers member "$LOG"'))
@click.argument("url")
def member(url: str) -> None:
    """Run this host's keeper until SIGTERM or Ctrl-C.

    The keeper founds or joins the cluster, and restarts this host's member. It takes over from a
    keeper that an application has started. From then on, applications start none in this directory,
    until you delete its file SUPERVISED.

    It ends with an error if the settings or the directory's file PEERS are wrong. If the member has
    to wait or its data is damaged, the keeper logs the remedy, and stays to show it.
    """
    options = log_options("peers", url)

    from dengine_sm_etcd._peers.keeper import run_supervised

    with _answering_the_probe(url, options):
        run_supervised(options)


def _answering_the_probe(url: str, options: PeersLogOptions) -> AbstractContextManager[None]:
    # An argument without a scheme names a .toml file. That file may change while the keeper runs,
    # so the keeper cannot answer `status --me` from the options that it has read.
    if "://" not in os.path.expandvars(url):
        return nullcontext()
    return answering_probes(["peers", "status", url, "--me"], lambda: _probe(options))


def _probe(options: PeersLogOptions) -> tuple[str, int]:
    """Return the output and exit code of `status --me`, for the keeper to answer that command.

    Like the command itself, this reads the secret again and asks the member over TCP.
    """
    hosts = asyncio.run(_survey(options, only_me=True))
    return f"{_table(hosts)}\n", _exit_code(_all_vote(hosts))


@peers.command(
    epilog=_example(
        'dengine-sm peers status "$LOG" --json',
        'dengine-sm peers status "$LOG" --me',
        'dengine-sm peers status "$LOG" --verify',
    )
)
@_url_argument
@click.option("--me", "only_me", is_flag=True, help="Ask only this host, as a readiness probe.")
@click.option("--verify", "verifies", is_flag=True, help="Also compare the members' data.")
@_json_option
def status(options: PeersLogOptions, only_me: bool, verifies: bool, as_json: bool) -> None:
    """Show each listed host and other voter; exit with 0 only if all of them vote.

    A leader and a follower vote. A host is starting while its member runs without voting, waiting
    while only its keeper runs, foreign if it has another secret or name, and otherwise unreachable.
    The last two columns have a fingerprint for each line of the secret file that the keeper has
    read. This command starts no keeper.

    With --verify, each member hashes all of its data while it serves. The command prints which
    members agree, and exits with 0 only if all of them do.

    With --me and a keeper's URL, it exits with 0 only if this host's member votes. That takes a
    majority, so it is no liveness probe.
    """
    if only_me and verifies:
        raise click.UsageError("--verify compares all members, so it cannot be used with --me")
    if only_me and not options.data:
        raise click.UsageError("--me needs the URL of this host's keeper, which has data=")

    hosts = asyncio.run(_survey(options, only_me))
    passes = _all_vote(hosts)
    facts: dict[str, object] = {"all_vote": passes, "hosts": [*map(attrs.asdict, hosts)]}
    text = _table(hosts)

    if verifies:
        if not as_json:
            _tell("comparing the members' data")
        comparison = asyncio.run(_compare(options, hosts))
        passes = comparison.result == "agree"
        verdict = {"result": comparison.result, "advice": comparison.advice}
        facts["verify"] = verdict | attrs.asdict(comparison)
        text += f"\n{_agreement(comparison)}"

    _print(as_json, facts, text)
    sys.exit(_exit_code(passes))


def _all_vote(hosts: Sequence[HostStatus]) -> bool:
    return all(host.votes for host in hosts)


def _exit_code(passes: bool) -> int:
    return 0 if passes else 1


async def _survey(options: PeersLogOptions, only_me: bool) -> list[HostStatus]:
    from dengine_sm_etcd._peers.host import on_this_host

    async with _cluster(options) as cluster:
        if only_me:
            return [await cluster.status_of(on_this_host(options).me)]
        return await cluster.survey()


async def _compare(options: PeersLogOptions, hosts: Sequence[HostStatus]) -> Comparison:
    from dengine_sm_etcd._peers.verify import verify

    async with _cluster(options) as cluster:
        return await verify(cluster, hosts)


def _agreement(comparison: Comparison) -> str:
    lines = []
    for group in comparison.groups:
        verb = "agree" if len(group) > 1 else "differs from all others"
        lines.append(f"{', '.join(group)} {verb} at revision {comparison.revision}")

    lines += [f"{host}: not compared: {reason}" for host, reason in comparison.not_compared.items()]
    if comparison.advice:
        lines.append(f"warning: {comparison.advice}")
    return "\n".join(lines)


def _table(hosts: Sequence[HostStatus]) -> str:
    rows = [["host", "state", "etcd", "signs with", "trusts"]]
    for host in hosts:
        cells = [host.host, host.state, host.etcd_version, host.signs_with, ",".join(host.trusts)]
        rows.append([cell or "-" for cell in cells])

    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
    if left_out := [host.host for host in hosts if not host.listed]:
        lines.append(f"voters that the URL leaves out: {', '.join(left_out)}")
    lines += [f"{host.host}: {host.problem}" for host in hosts if host.problem]
    return "\n".join([*lines, f"{sum(host.votes for host in hosts)} of {len(hosts)} hosts vote"])


@peers.command(epilog=_example('dengine-sm peers remove "$LOG" host3'))
@_url_argument
@click.argument("host", type=normalized)
@_json_option
def remove(options: PeersLogOptions, host: str, as_json: bool) -> None:
    """Remove the member of a HOST that is lost, has lost its disk, or leaves.

    That host, or a successor with the new list, then joins with an empty directory. It refuses a
    member that runs, and a second removal before the successor votes. It revokes no secret.

    To shrink five hosts to three, first restart those three with their new list. With that URL,
    then stop and remove the other two, one after the other.
    """

    async def change() -> None:
        async with _cluster(options) as cluster:
            await cluster.remove(host)

    asyncio.run(change())
    warning = "this revokes no secret: if others may have that host's disk, change the secret"
    outlook = "With an empty directory, that host joins again"
    if host not in options.hosts:
        outlook = "Keep that host off"

    text = (
        f"removed the member of {host}. {outlook}. If it has a successor, start that with the new "
        "list, and then restart the others with that list."
    )
    _print(as_json, {"removed": host, "warning": warning}, f"{text}\nwarning: {warning}")


@peers.command(
    epilog=_example(
        'dengine-sm peers salvage "$LOG" shop.tar',
        "dengine-sm peers salvage node.toml wallet.tar",
        'dengine-sm peers salvage "$LOG" wallet.tar --backend wallet --option cache_bytes=1MB',
    )
)
@click.argument("location", metavar="URL")
@click.argument("file", type=click.Path(dir_okay=False))
@plugin_options("The class or backend of a custom state machine, unless a .toml file names it.")
@click.option("--overwrite", is_flag=True, help="Replace FILE, as `dengine-sm backup` does.")
@_json_option
def salvage(
    location: str,
    file: str,
    machine: str | None,
    backend: str | None,
    options: tuple[str, ...],
    overwrite: bool,
    as_json: bool,
) -> None:
    """Write a backup FILE from this host alone, if the majority is lost.

    Stop the applications and the keeper first. The command only reads the directory, and needs room
    for a copy of it in TMPDIR, or beside FILE if there is no temporary directory. The newest writes
    may be missing from the backup, because only a majority has them all. It prints the backup's
    log index, and the steps to a new cluster.
    """
    from dengine_sm_etcd._peers import salvage as work

    peers_options = log_options("peers", location)
    section = state_machine_section(location, machine, backend, options)
    if file == "-":
        raise click.UsageError("expected a file, because the log index goes to standard output")

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the copy is deleted
    try:
        position = work.salvage(
            peers_options, file, work.Code(machine, section), _tell, overwrite=overwrite
        )
    except CalledProcessError as exc:
        advice = (
            "check that FILE can be written and that the URL has the log's name, and add --machine "
            "for a custom state machine, with its options"
        )
        click.echo(f"error: the backup of the copy has failed; {advice}", err=True)
        sys.exit(exc.returncode)

    warning = "the newest writes may be missing, even if they were acknowledged"
    facts = {"file": file, "position": position, "warning": warning, "next_steps": _SALVAGE_STEPS}
    text = f"{file}: has all entries up to log index {position}\nwarning: {warning}. Next:"
    _print(as_json, facts, f"{text}\n{_numbered(_SALVAGE_STEPS)}")
