"""Which authorities a log's `tls_ca` accepts, on every version of Python."""

import ssl
from contextlib import suppress
from datetime import UTC, datetime

import pytest
import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from dengine_sm.plugin_support import TlsFiles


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


@pytest.mark.parametrize("is_intermediate", [True, False])
def test_any_authority_is_accepted_and_its_servers_are_still_checked(tmp_path, is_intermediate):
    root = trustme.CA()
    authority = root.create_child_ca() if is_intermediate else root
    other = root.create_child_ca() if is_intermediate else trustme.CA()
    pem = authority.cert_pem.bytes() if is_intermediate else without_extensions(root)
    (tmp_path / "ca.pem").write_bytes(pem)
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
