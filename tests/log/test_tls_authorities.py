"""Which authorities a log, the server and its clients accept, on every version of Python."""

import ssl
from contextlib import suppress
from datetime import UTC, datetime

import pytest
import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from support.cli import cli_async

from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm.client import Client
from dengine_sm.config import NodeSection, ServerSection
from dengine_sm.plugin_support import TlsFiles
from dengine_sm.server import Access, NodeServer

pytestmark = pytest.mark.newest_python


def without_extensions(authority):
    """Return an authority's certificate without a key usage, as `openssl req -x509` makes it."""
    old = x509.load_pem_x509_certificate(authority.cert_pem.bytes())
    key = serialization.load_pem_private_key(authority.private_key_pem.bytes(), None)
    times = datetime(2000, 1, 1), datetime(2100, 1, 1)
    builder = x509.CertificateBuilder(old.issuer, old.subject, old.public_key(), 1, *times)
    new = builder.add_extension(x509.BasicConstraints(True, None), True).sign(key, hashes.SHA256())
    return new.public_bytes(serialization.Encoding.PEM)


def shake_hands(files, certificate):
    certificate.configure_cert(serving := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = files.context().wrap_bio(down, up, server_hostname="log.test")
    for side in client, serving.wrap_bio(up, down, server_side=True):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    client.do_handshake()


@pytest.fixture(params=[True, False], ids=["intermediate", "without a key usage"])
def authorities(request, tmp_path):
    """Return the authority in `ca.pem`, and one that this file does not name."""
    is_intermediate = request.param
    root = trustme.CA()
    authority = root.create_child_ca() if is_intermediate else root
    other = root.create_child_ca() if is_intermediate else trustme.CA()
    pem = authority.cert_pem.bytes() if is_intermediate else without_extensions(root)
    (tmp_path / "ca.pem").write_bytes(pem)
    return authority, other


def test_any_authority_is_accepted_and_its_servers_are_still_checked(tmp_path, authorities):
    authority, other = authorities
    files = TlsFiles(tmp_path / "ca.pem", None, None)

    shake_hands(files, authority.issue_cert("log.test"))
    for problem, certificate in {
        "Hostname mismatch": authority.issue_cert("other.test"),
        "expired": authority.issue_cert("log.test", not_after=datetime(2001, 1, 1, tzinfo=UTC)),
        "local issuer": other.issue_cert("log.test"),
    }.items():
        with pytest.raises(ssl.SSLCertVerificationError, match=problem):
            shake_hands(files, certificate)


def test_the_authorities_of_the_system_keep_the_rules_of_python():
    expected = ssl.create_default_context().verify_flags

    assert expected == TlsFiles(None, None, None).context().verify_flags


@pytest.mark.slow
@pytest.mark.every_python
async def test_the_server_and_its_clients_accept_and_check_the_same(tmp_path, authorities):
    async def put(address, name):
        files = "--tls-ca", str(ca), "--tls-cert", str(tmp_path / name)
        timeout = () if name == served == "valid" else ("--timeout", "0.2")
        done = await cli_async("put", "a", name, "--target", address, *files, *timeout, code=None)
        return done.exit_code == 0

    (authority, other), ca = authorities, tmp_path / "ca.pem"
    for name, certificate in {
        "valid": authority.issue_cert("127.0.0.1"),
        "misnamed": authority.issue_cert("other.test"),
        "expired": authority.issue_cert("127.0.0.1", not_after=datetime(2001, 1, 1, tzinfo=UTC)),
        "foreign": other.issue_cert("127.0.0.1"),
    }.items():
        certificate.private_key_and_cert_chain_pem.write_to_path(tmp_path / name)

    for served in "misnamed", "expired", "valid":
        own = tmp_path / served
        section = ServerSection(tls_cert=own, tls_key=own, tls_client_ca=ca)
        config = NodeConfig(node=NodeSection(data_dir=tmp_path / "data"))
        async with (
            NodeBuilder(config).build() as node,
            NodeServer(node, access=Access(section, node)) as server,
        ):
            assert await put(server.address, "valid") == (served == "valid")
            if served == "valid":
                assert not await put(server.address, "expired")
                assert not await put(server.address, "foreign")
                context = TlsFiles(ca, own, None).context()
                async with Client(server.address, ssl_context=context) as client:
                    assert await client.get(b"a") == b"valid"
