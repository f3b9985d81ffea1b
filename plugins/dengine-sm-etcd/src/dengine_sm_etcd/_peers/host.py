"""Checks that the settings, the computer and the directory belong to the same host."""

from __future__ import annotations

import os
import sys
from ipaddress import ip_address

import attrs

from dengine_sm._bundled.files import is_clutter
from dengine_sm.errors import ConfigError
from dengine_sm.files import storage_errors, sync_path
from dengine_sm_etcd._peers.addresses import joined, local_ip, name_of, port_of, resolved
from dengine_sm_etcd._peers.directory import KEEP_ALL, Directory, Record, new_disk_id
from dengine_sm_etcd._peers.options import PeersLogOptions
from dengine_sm_etcd._peers.program import program_at, program_path
from dengine_sm_etcd._peers.secret import Secret, new_line


def directory_of(options: PeersLogOptions) -> Directory:
    """Return the directory that `data` names, or raise `ConfigError`."""
    if options.data is None:
        raise ConfigError("expected data=DIRECTORY in the URL: the directory of this host's member")
    if not sys.platform.startswith("linux"):
        raise ConfigError("a member of the log peers runs only on Linux")
    try:
        exists = options.data.is_dir()
    except PermissionError:  # it is another user's
        exists = True

    if not exists:
        raise ConfigError(
            f"data: {options.data} is not an existing directory. Check the path, and that its disk "
            "is mounted; on a new host, create it"
        )
    return Directory(options.data)


def writable_directory(options: PeersLogOptions) -> Directory:
    """Return the directory for writing, or raise `ConfigError`."""
    directory = directory_of(options)
    if not (directory.is_owned() or directory.is_shared_volume()):
        raise ConfigError(
            f"data: {directory.path} belongs to another user; run this as its owner. A volume of "
            "root needs a group of this user that may write to it, as a pod's fsGroup gives it"
        )
    return directory


def on_this_host(options: PeersLogOptions) -> PeersLogOptions:
    """Return the options with `me` set to the listed host that this computer is.

    Raises:
        ConfigError: this computer has the address of no listed host, or of several.
    """
    if options.me and options.bind:
        return options

    candidates = [options.me] if options.me else options.hosts
    match [host for host in candidates if local_ip(name_of(host))]:
        case [only]:
            return attrs.evolve(options, me=only)
        case []:
            raise ConfigError(
                "the URL has data=, but this host is not listed: it does not have the address of "
                f"{' or '.join(map(name_of, candidates))}. Correct the list, or leave out data= "
                "for a client; behind NAT, add me=LISTED_HOST and bind=LOCAL_IP"
            )
        case several:
            raise ConfigError(
                f"this computer has the addresses of {' and '.join(several)}; choose one in the "
                f"URL, as with me={several[0]}"
            )


def listening_ip(options: PeersLogOptions) -> str:
    """Return the IP address on which this host listens, or raise `ConfigError`."""
    name = options.bind or name_of(options.me)
    if not (ip := local_ip(name)):
        raise ConfigError(f"cannot listen on {name}: this computer does not have that address")

    # Debian's /etc/hosts gives a computer's own name the address 127.0.1.1.
    listed_ips = (
        ip_address(other_ip) for host in options.hosts for other_ip in resolved(name_of(host))
    )
    if (
        not options.bind
        and ip_address(ip).is_loopback
        and not all(address.is_loopback for address in listed_ips)
    ):
        raise ConfigError(
            f"{name} is the loopback address {ip} here, which the other hosts cannot reach; "
            "correct the list or /etc/hosts, or add bind=LOCAL_IP to the URL"
        )
    return ip


def next_ip(options: PeersLogOptions, old: str) -> str:
    """Return the IP address to listen on now that `old` is gone, or raise `ConfigError`."""
    ip = listening_ip(options)

    # While the other names do not resolve, `listening_ip` accepts a loopback address. A keeper
    # would stay there for good, because a loopback address never disappears.
    if ip_address(ip).is_loopback and not ip_address(old).is_loopback:
        raise ConfigError(f"{name_of(options.me)} is now the loopback address {ip}")
    return ip


def where_listening(options: PeersLogOptions, ip: str) -> str:
    """Describe where this host listens; without `bind`, add advice if its name has other IPs."""
    text = f"its keeper listens on {joined(ip, port_of(options.me))} and the next two ports"
    name = name_of(options.me)
    if not options.bind and (unused := sorted({*resolved(name)} - {ip})):
        text += (
            f". The name {name} also has {', '.join(unused)}; if the other hosts use such an "
            "address, add bind=THAT_ADDRESS to the URL"
        )
    return text


def checked_record(directory: Directory, host: str, secret: Secret) -> Record | None:
    """Return the directory's record, if any; refuse a directory of another host or cluster."""
    record = directory.read(host)
    if record is None:
        member = directory.member
        if member.is_file() or any(child.name != "member" for child in member.glob("*")):
            raise ConfigError(f"data: {member} is not of this log; expected an empty directory")
        return None

    if record.host != host:
        raise ConfigError(
            f"data: {directory.path} is the directory of {record.host}, but this host is {host}. "
            "Check data=, me= and the volume. One host with a new address begins with another, "
            "empty directory. If most hosts have new addresses, give them their old ones back, or "
            f"{KEEP_ALL}"
        )
    if record.founders and set(record.authorities).isdisjoint(secret.authorities):
        raise ConfigError(
            f"data: {directory.path} belongs to a cluster with another secret than secret_file. "
            "Add that secret's line to the file. If this holds for most hosts and that secret is "
            f"lost, {KEEP_ALL}, which needs no secret"
        )
    return record


def initialize(options: PeersLogOptions) -> Record:
    """Write a new secret, and allow this host to found one cluster with it."""
    directory = writable_directory(options)
    options = on_this_host(options)
    listening_ip(options)
    program_at(program_path())

    path = options.secret_file
    assert path is not None  # the options require it
    if os.path.lexists(path):
        raise ConfigError(
            f"secret_file: {path} exists, and init writes a new one, so that no two clusters share "
            "a secret. Run init only once, on one host. To use a secret that you have made "
            "yourself, see 'dengine-sm peers found --help'"
        )
    if not all(map(is_clutter, os.listdir(directory.path))):
        raise ConfigError(
            f"data: {directory.path} is used, and a new cluster needs an empty directory. Choose "
            "another one, because this one may have the last copy of a log"
        )

    line = new_line()
    record = Record(host=options.me, disk_id=new_disk_id(), init=Secret([line]).authorities[0])
    with storage_errors(path, "write"):
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            with open(descriptor, "w") as file:
                file.write(f"{line}\n")
            sync_path(path)
            sync_path(path.parent)
            directory.write(record)
        except BaseException:
            # Only the record permits the founding, so a secret without it could never be used.
            path.unlink()
            raise
    return record
