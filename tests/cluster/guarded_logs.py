"""One server of each shared log, with TLS and the users `shop`, `reader` and `idle`.

`reader` may only read, and `idle` has no rights.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import contextmanager
from functools import partial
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
    refusals: dict[str, Callable]
    """By kind: given a log's name, makes a context in which the server refuses the user `shop`."""
    send: Callable[[int], None]
    restart: Callable[[], None]
    """Starts the server again, with the files that `certify` has written since."""
    output: Path
    administer: Callable = None

    def url(self, name, login="shop:secret", ca="ca.pem"):
        return self.template.format(name=name, login=login, ca=self.directory / ca)

    def reader_url(self, name):
        return self.url(name, login="reader:secret")


def certify(directory):
    """Write a new authority, and its certificates for the server and for a client."""
    authority, pem = trustme.CA(), directory / "server.pem"
    authority.cert_pem.write_to_path(directory / "ca.pem")
    trustme.CA().cert_pem.write_to_path(directory / "other.pem")
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pem)
    client = authority.issue_cert("shop", common_name="shop")
    client.cert_chain_pems[0].write_to_path(directory / "client.crt")
    client.private_key_pem.write_to_path(directory / "client.key")
    (directory / "client.key").chmod(0o600)
    return pem


@contextmanager
def _between(refuse, accept):
    refuse()
    try:
        yield
    finally:
        accept()


@contextmanager
def postgres(directory, *, asks_for_certificates=False):
    with databases(standbys=0) as database:
        server = database.primary

        def copy_certificates():
            for name in "server.pem", "ca.pem":
                (copy := server.directory / name).write_bytes((directory / name).read_bytes())
                copy.chmod(0o600)
                os.chown(copy, server.directory.stat().st_uid, -1)

        def restart():
            server.stop()
            copy_certificates()
            server.start()

        certify(directory)
        copy_certificates()
        if asks_for_certificates:
            rules = server.directory / "data/pg_hba.conf"
            rule = "hostssl all shop 127.0.0.1/32 password clientcert=verify-full\n"
            rules.write_text(rule + rules.read_text())
            server.sql("ALTER SYSTEM SET ssl_ca_file = '../ca.pem'")
        server.sql(
            *(f"CREATE ROLE {one} LOGIN PASSWORD 'secret'" for one in ("shop", "idle", "reader")),
            "GRANT pg_read_all_data TO reader",
            "ALTER ROLE reader SET default_transaction_read_only = on",
            "GRANT CREATE ON DATABASE postgres TO shop",
            *(f"ALTER SYSTEM SET ssl_{one}_file = '../server.pem'" for one in ("cert", "key")),
        )
        database.set("ssl", "on")

        def refusal(refuse, accept):
            end = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'shop'"
            return lambda name: _between(
                partial(server.sql, refuse.format(name), end),
                partial(server.sql, accept.format(name)),
            )

        def failing(name):
            working = server.sql(f"SELECT pg_get_functiondef('{name}.verify'::regproc)")
            head = working.partition("AS $function$")[0]
            broken = f"{head} AS $$BEGIN RAISE 'out of memory' USING ERRCODE = '53200'; END$$"
            return _between(partial(server.sql, broken), partial(server.sql, working))

        role, schema = "ALTER ROLE shop", "USAGE ON SCHEMA {}"
        refusals = {
            "login": refusal(f"{role} PASSWORD 'another'", f"{role} PASSWORD 'secret'"),
            "permission": refusal(f"REVOKE {schema} FROM shop", f"GRANT {schema} TO shop"),
            "limit": refusal(f"{role} CONNECTION LIMIT 0", f"{role} CONNECTION LIMIT -1"),
            "error": failing,
        }
        url = f"postgresql://{{login}}@127.0.0.1:{server.port}/postgres?schema={{name}}"
        url += "&sslmode=verify-full&sslrootcert={ca}"
        output = server.directory / "log"
        yield GuardedLog(url, directory, refusals, server.send, restart, output, server.sql)


@contextmanager
def etcd(directory, *, asks_for_certificates=False):
    with members(directory, 1, "--bcrypt-cost=4") as cluster:
        cluster.prefix, pem, port = "/", certify(directory), free_port()
        cluster.ctl("user", "add", "idle:secret")
        for line in (
            "user add reader:secret",
            "role add reading",
            "role grant-permission reading --prefix=true read /",
            "user grant-role reader reading",
        ):
            cluster.ctl(*line.split())
        cluster.require_users()
        urls = f"--listen-client-urls=http://127.0.0.1:{cluster.ports[0]},https://127.0.0.1:{port}"
        flags = [urls, f"--cert-file={pem}", f"--key-file={pem}"]
        if asks_for_certificates:
            flags += ["--client-cert-auth", f"--trusted-ca-file={directory}/ca.pem"]

        def restart():
            cluster.kill(0)
            cluster.start_member(0, *flags)

        def administer(line, typed=""):
            words = f"etcdctl --endpoints=127.0.0.1:{cluster.ports[0]} --user=root:root"
            words += f" --dial-timeout=1m --command-timeout=1m {line}"
            subprocess.run(words.split(), input=typed.encode(), check=True, capture_output=True)

        restart()
        set_password = partial(administer, "user passwd shop --interactive=false")
        role = "user {}-role shop log"
        refusals = {
            "login": lambda _: _between(*(partial(set_password, p) for p in ("another", "secret"))),
            "permission": lambda _: _between(
                *(partial(administer, role.format(verb)) for verb in ("revoke", "grant"))
            ),
        }
        url = f"etcd://{{login}}@127.0.0.1:{port}/{{name}}?tls_ca={{ca}}"
        send, output = cluster.processes[0].send_signal, directory / f"{cluster.names[0]}.log"
        yield GuardedLog(url, directory, refusals, send, restart, output, administer)


@contextmanager
def nats(directory, *, asks_for_certificates=False):
    servers, pem = Servers(directory, 1), certify(directory)
    [config] = servers.configs
    verify = f'verify: true, ca_file: "{directory}/ca.pem"' if asks_for_certificates else ""
    user, account = "user: shop, password: secret", "jetstream: enabled"
    text = f"""{config.read_text()}
    tls {{ cert_file: "{pem}", key_file: "{pem}", {verify} }}
    accounts {{
        B {{ users: [{{ user: streamless, password: secret }}] }}
        A {{ {account}, users: [
            {{ {user} }}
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
    config.write_text(text)
    with servers:
        until(lambda: servers.is_healthy(0))
        send, output = servers._processes[0].send_signal, config.with_suffix(".log")

        def configure(new):
            reloads = output.read_text().count("Reloaded server configuration")
            config.write_text(new)
            send(signal.SIGHUP)
            until(lambda: output.read_text().count("Reloaded server configuration") > reloads)

        def refusal(old, new):
            changed = text.replace(old, new)
            return lambda _: _between(partial(configure, changed), partial(configure, text))

        def restart():
            servers.kill(0)
            servers.start(0)

        refusals = {
            "login": refusal(user, "user: shop, password: another"),
            "permission": refusal(user, f"{user}, permissions: {{ publish: other }}"),
            "subscription": refusal(user, f"{user}, permissions: {{ subscribe: other }}"),
            "limit": refusal("max_payload", "max_connections: -1\nmax_payload"),
            "subscriptions": refusal(account, f"{account}, limits: {{ max_subscriptions: 1 }}"),
            "error": refusal(account, "jetstream: disabled"),
        }
        url = f"nats+tls://{{login}}@127.0.0.1:{servers.port + 10}/{{name}}?tls_ca={{ca}}"
        url += "&replicas=1&require_sync=false&max_bytes=99000000"
        yield GuardedLog(url, directory, refusals, send, restart, output)
