"""Decides which CA files the logs, the server and the command line accept."""

from __future__ import annotations

import ssl
from pathlib import Path


def context_trusting(
    ca: Path | str | None, purpose: ssl.Purpose = ssl.Purpose.SERVER_AUTH
) -> ssl.SSLContext:
    """Return a context that trusts each CA in a file; without a file, Python's default context."""
    context = ssl.create_default_context(purpose, cafile=ca or None)
    if ca:
        # As in etcd and NATS, an intermediate CA is enough, and a CA needs no optional extensions.
        # Python's defaults for both flags depend on its version.
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
