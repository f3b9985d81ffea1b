"""Plays the keepers of this release: their CA, their certificates and their greeting.

It shares no code with the plugin, and needs no etcd, as a keeper that waits only asks its version.
"""

import contextlib
import hashlib
import hmac
import json
import socket
import ssl
import threading
from datetime import UTC, datetime
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from hosts import LINES, Hosts, as_etcd
from scripts import has, lines
from support.polling import until

AUTHORITIES = ["3c1c04cd83faf4ab", "d493a7eea67d9852"]
HOSTS = ["127.26.100.1:9379", "127.26.100.2:9379", "127.26.100.3:9479"]
GREETING = {
    "format": "peers/1",
    "host": HOSTS[1],
    "hosts": HOSTS,
    "disk_id": "2" * 32,
    "founders": {},
    "authorities": AUTHORITIES[::-1],
    "etcd_version": [3, 6, 4],
    "may_found": True,
    "has_member": False,
    "problem": "it waits",
    "warning": "",
}


def subject(key):
    fingerprint = hashlib.sha256(key.public_key().public_bytes_raw()).hexdigest()[:16]
    return x509.Name([x509.NameAttribute(x509.NameOID.ORGANIZATION_NAME, fingerprint)])


def certificate(key, signer, ip=""):
    valid = datetime(1970, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, tzinfo=UTC)
    builder = x509.CertificateBuilder(subject(signer), subject(key), key.public_key(), 1, *valid)
    builder = builder.add_extension(x509.BasicConstraints(key is signer, None), critical=True)
    if ip:
        names = x509.SubjectAlternativeName([x509.IPAddress(ip_address(ip))])
        builder = builder.add_extension(names, critical=False)
    return builder.sign(signer, None).public_bytes(Encoding.PEM)


def context_of(ip=""):
    """Trust only the CA of the first line, and sign with that of the second."""
    seeds = [hmac.digest(bytes.fromhex(one), b"dengine-sm peers/1 CA", "sha256") for one in LINES]
    first, second = map(Ed25519PrivateKey.from_private_bytes, seeds)
    key = Ed25519PrivateKey.generate()
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    Path("own.pem").write_bytes(certificate(key, second, ip) + private)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if ip else ssl.PROTOCOL_TLS_CLIENT)
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(cadata=certificate(first, first).decode())
    context.load_cert_chain("own.pem")
    return context


def greet(listener, context):
    while True:
        with contextlib.suppress(OSError), context.wrap_socket(listener.accept()[0], True) as peer:
            peer.sendall(json.dumps(GREETING).encode() + b"\n")


def greeting_of_the_first():
    with (
        contextlib.suppress(ConnectionRefusedError),
        socket.create_connection(("127.26.100.1", 9381), 30) as plain,
        context_of().wrap_socket(plain, server_hostname="127.26.100.1") as peer,
    ):
        return json.loads(peer.makefile().readline(32 << 10))


as_etcd('[ "$1" = --version ] && echo "etcd Version: 3.6.4"')
peers = Hosts(100)
second = socket.create_server(("127.26.100.2", 9381)), context_of("127.26.100.2")
threading.Thread(target=greet, args=second, daemon=True).start()

with peers:
    peers.start(1)
    until(greeting_of_the_first)
    found = has(greeting_of_the_first(), format="peers/1", host=HOSTS[0], hosts=HOSTS, founders={})
    has(found, authorities=AUTHORITIES, etcd_version=[3, 6, 4], may_found=False, has_member=False)
    assert all(type(found[key]) is type(GREETING[key]) for key in GREETING), found

    peers.until("waiting", "waiting", "unreachable")
    first, other, third = has(*lines("peers", "status", peers.url(), code=1), all_vote=False)[
        "hosts"
    ]
    has(first, "problem", host=HOSTS[0], signs_with=AUTHORITIES[0], trusts=AUTHORITIES)
    has(other, state="waiting", problem="it waits", etcd_version="3.6.4", signs_with=AUTHORITIES[1])
    has(third, host=HOSTS[2], votes=False, etcd_version=None, signs_with=None, trusts=[])

    founders = dict(zip(HOSTS, [found["disk_id"], "2" * 32, "3" * 32], strict=True))
    GREETING.update(founders=founders, may_found=False, has_member=True)
    until(lambda: greeting_of_the_first()["founders"] == founders)
    peers.until("waiting", "starting", "unreachable")

    peers.trust([hashlib.sha256(b"test secret 3").hexdigest()])
    peers.until("foreign", "foreign", "unreachable")
    peers.stop(1)
