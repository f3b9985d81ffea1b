"""The image's health check: ask the node for `/readyz`, and exit with 1 unless it is ready.

It finds the node and its TLS files in the same variables as `dengine-sm`, and needs no token. It
imports nothing of `dengine_sm`, because that would take most of its time.
"""

import http.client
import os
import re
import ssl
import sys

DEFAULT_ADDRESS = "127.0.0.1:9081"
SERVER = re.compile(r"(?:(?P<scheme>https?)://)?(?P<address>[^/,]+:\d+)/?")


def connection_to_node() -> http.client.HTTPConnection:
    """Return a connection to `DENGINE_SM_TARGET` if that names one server, or else the default."""
    server = SERVER.fullmatch(os.environ.get("DENGINE_SM_TARGET", ""))
    address = server["address"] if server else DEFAULT_ADDRESS
    authority = os.environ.get("DENGINE_SM_TLS_CA") or None
    if not (authority or (server and server["scheme"] == "https")):
        return http.client.HTTPConnection(address, timeout=10)

    context = ssl.create_default_context(cafile=authority)
    if certificate := os.environ.get("DENGINE_SM_TLS_CERT"):
        context.load_cert_chain(certificate, os.environ.get("DENGINE_SM_TLS_KEY") or None)
    return http.client.HTTPSConnection(address, timeout=10, context=context)


try:
    connection = connection_to_node()
    # A node without a login refuses most other host names.
    connection.request("GET", "/readyz", headers={"Host": "localhost"})
    response = connection.getresponse()
    sys.stdout.buffer.write(response.read())
except (OSError, http.client.HTTPException) as exc:
    sys.exit(f"no answer: {exc!r}; under TLS, set DENGINE_SM_TLS_CA")

sys.exit(0 if response.status == 200 else 1)
