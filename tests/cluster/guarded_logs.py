"""One server of each shared log, with TLS and the users `shop`, `reader` and `idle`.

`reader` may only read, and `idle` has no rights.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import contextmanager
from pathlib import Path

import attrs
import trustme
from support.polling import until
from support.ports import free_port

sys.path.extend(
    str(Path(__file__).parents[2] / f"plugins/dengine-sm-{one}/tests")
    for one in ("etcd", "nats", "postgres")
)
from etcd_machinery import members
from nats_machinery import Servers
from postgres_machinery import databases


@attrs.frozen
class GuardedLog:
    template: str
    directory: Path
    set_password: Callable[[str], None]
    """Changes that of `shop`, and ends its sessions."""
    send: Callable[[int], None]

    def url(self, name, login="shop:secret", ca="ca.pem"):
        return self.template.format(name=name, login=login, ca=self.directory / ca)

    def reader_url(self, name):
        return self.url(name, login="reader:secret")


def _certify(directory):
    authority, pem = trustme.CA(), directory / "server.pem"
    authority.cert_pem.write_to_path(directory / "ca.pem")
    trustme.CA().cert_pem.write_to_path(directory / "other.pem")
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pem)
    return pem


@contextmanager
def postgres(directory):
    with databases(standbys=0) as database:
        server = database.primary
        (pem := server.directory / "server.pem").write_bytes(_certify(directory).read_bytes())
        pem.chmod(0o600)
        os.chown(pem, server.directory.stat().st_uid, -1)
        server.sql(
            *(f"CREATE ROLE {one} LOGIN PASSWORD 'secret'" for one in ("shop", "idle", "reader")),
            "GRANT pg_read_all_data TO reader",
            "ALTER ROLE reader SET default_transaction_read_only = on",
            "GRANT CREATE ON DATABASE postgres TO shop",
            *(f"ALTER SYSTEM SET ssl_{one}_file = '{pem}'" for one in ("cert", "key")),
        )
        database.set("ssl", "on")

        def set_password(password):
            server.sql(
                f"ALTER ROLE shop PASSWORD '{password}'",
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'shop'",
            )

        url = f"postgresql://{{login}}@127.0.0.1:{server.port}/postgres?schema={{name}}"
        url += "&sslmode=verify-full&sslrootcert={ca}"
        yield GuardedLog(url, directory, set_password, server.send)


@contextmanager
def etcd(directory):
    with members(directory, 1, "--bcrypt-cost=4") as cluster:
        cluster.prefix, pem, port = "/", _certify(directory), free_port()
        cluster.ctl("user", "add", "idle:secret")
        for line in (
            "user add reader:secret",
            "role add reading",
            "role grant-permission reading --prefix=true read /",
            "user grant-role reader reading",
        ):
            cluster.ctl(*line.split())
        cluster.require_users()
        cluster.kill(0)
        urls = f"--listen-client-urls=http://127.0.0.1:{cluster.ports[0]},https://127.0.0.1:{port}"
        cluster.start_member(0, urls, f"--cert-file={pem}", f"--key-file={pem}")

        def set_password(password):
            words = f"etcdctl --endpoints=127.0.0.1:{cluster.ports[0]} --user=root:root"
            words += " --dial-timeout=1m --command-timeout=1m user passwd shop --interactive=false"
            subprocess.run(words.split(), input=password.encode(), check=True, capture_output=True)

        url = f"etcd://{{login}}@127.0.0.1:{port}/{{name}}?tls_ca={{ca}}"
        yield GuardedLog(url, directory, set_password, cluster.processes[0].send_signal)


@contextmanager
def nats(directory):
    servers, pem = Servers(directory, 1), _certify(directory)
    [config] = servers.configs
    text = f"""{config.read_text()}
    tls {{ cert_file: "{pem}", key_file: "{pem}" }}
    accounts {{
        B {{ users: [{{ user: streamless, password: secret }}] }}
        A {{ jetstream: enabled, users: [
            {{ user: shop, password: %s }}
            {{ user: idle, password: secret, permissions: {{ publish: other }} }}
            {{ user: reader, password: secret, permissions: {{ publish: [
                "$JS.API.INFO", "$JS.API.STREAM.INFO.>", "$JS.API.STREAM.MSG.GET.>",
                "$JS.API.CONSUMER.>"
            ] }} }}
            {{ user: deaf, password: secret, permissions: {{ subscribe: other }} }}
            {{ user: blind, password: secret,
               permissions: {{ publish: {{ deny: "$JS.API.CONSUMER.>" }} }} }}
        ] }}
    }}"""
    config.write_text(text % "secret")
    with servers:
        until(lambda: servers.is_healthy(0))
        send = servers._processes[0].send_signal

        def set_password(password):
            config.write_text(text % password)
            send(signal.SIGHUP)

        url = f"nats+tls://{{login}}@127.0.0.1:{servers.port + 10}/{{name}}?tls_ca={{ca}}"
        url += "&replicas=1&require_sync=false&max_bytes=99000000"
        yield GuardedLog(url, directory, set_password, send)
