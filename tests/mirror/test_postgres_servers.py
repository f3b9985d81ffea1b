"""A mirror in PostgreSQL with users' URLs, poolers, timeouts, autovacuum and replication slots."""

import os
import secrets
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest
from dengine_sm_postgres._local import programs
from mirror.destinations import Destination, serving
from support.cli import cli
from support.migrations import OLD, edited, served
from support.polling import until
from support.ports import free_port
from support.postgres import new_server

from dengine_sm._base.system.platform import signal_at_parent_death
from dengine_sm._mirror import copy as copy_module
from dengine_sm._mirror import postgres_url
from dengine_sm.errors import ConfigError

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("prompt")]

VISITS = "SELECT value FROM visits"
LOCKS = "SELECT pid FROM pg_locks WHERE locktype = 'advisory'"


@pytest.fixture(scope="module")
def server():
    with tempfile.TemporaryDirectory(prefix="dengine-sm-postgres-") as root:
        server = new_server(Path(root), free_port())
        with next(Path(root).rglob("postgresql.auto.conf")).open("a") as settings:
            settings.write("wal_level = logical\nautovacuum_naptime = 1\n")
        server.start()
        try:
            yield server
        finally:
            server.stop()


@pytest.fixture(scope="module")
def postgres_dsn(server):
    return server.dsn()


@pytest.fixture
def pooled(server, postgres, monkeypatch):
    """Yield the destination `postgres` through a pool of one connection, in transaction mode."""
    if not (program := shutil.which("pgbouncer", path=f"{os.environ['PATH']}:/usr/sbin")):
        pytest.skip("on Debian: apt-get install pgbouncer")

    monkeypatch.setattr(copy_module, "_WATCH_S", 0)
    port = free_port()
    login = f"host=127.0.0.1 port={server.port} user=dengine password={server.password}"
    (server.directory / "pool.ini").write_text(
        f"[databases]\npostgres = {login} pool_size=1 pool_mode=transaction\n[pgbouncer]\n"
        f"listen_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n"
    )
    url = f"postgresql://dengine@127.0.0.1:{port}/postgres"
    process = subprocess.Popen(
        [program, "--quiet", "pool.ini"],
        cwd=server.directory,
        user=server.directory.stat().st_uid,
        preexec_fn=signal_at_parent_death(signal.SIGKILL),
    )
    with process, Destination(url, postgres.schema) as destination:
        destination.callback(process.kill)
        until(lambda: not subprocess.call([programs() / "pg_isready", "-qd", url]))
        yield destination


def as_role(server, postgres, password="x"):
    """Return the same destination for a new role, which does not own the database."""
    role = postgres.schema
    postgres.sql(f"CREATE ROLE {role} LOGIN PASSWORD '{password}'")
    postgres.sql(f"CREATE SCHEMA AUTHORIZATION {role}")
    url = f"postgresql://{role}:{password}@127.0.0.1:{server.port}/postgres"
    return postgres.enter_context(Destination(url, role))


@pytest.mark.parametrize(
    "url",
    [
        "{url}?allow_fsync_off=true&timeout_s=60&pgbouncer=false&ssl=prefer",
        "{url}?pgbouncer=true&work_mem=7MB&search_path=a, b&timezone=UTC&sslcert=",
        "{url}?default_transaction_isolation=serializable&target_session_attrs=any",
        "PostgreSQL+asyncpg://{login}@127.0.0.1:{closed},127.0.0.1:{port}?database=postgres",
        "postgresql://{login}@/?service=odd",
    ],
)
def test_it_takes_the_urls_of_the_log(server, postgres, data, old, url, tmp_path, monkeypatch):
    service = f"[odd]\nhost=127.0.0.1\nport={server.port}\ndbname=postgres\n"
    (tmp_path / "services").write_text(service)
    monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "services"))
    login = f"dengine:{server.password}"
    url = url.format(url=postgres.where, login=login, port=server.port, closed=free_port())

    Destination(url, postgres.schema).once(data)

    assert postgres.sql(VISITS) == [(0,)]


def test_a_password_may_be_raw(server, postgres, data, old):
    as_role(server, postgres, "a@b%z #").once(data)

    assert postgres.sql(VISITS) == [(0,)]


def test_a_raw_question_mark_in_a_password_is_refused_as_by_the_log():
    with pytest.raises(ConfigError, match="percent-encode a password") as refused:
        postgres_url.parse("postgresql://me:top?hunter2@host/x")

    assert "hunter2" not in str(refused.value)


def test_an_empty_parameter_leaves_its_variable_in_force(postgres, data, old, monkeypatch):
    monkeypatch.setenv("PGOPTIONS", "-c misspelt=on")

    output = Destination(f"{postgres.where}?options=", postgres.schema).once(data, code=3)

    assert "misspelt" in output


def test_a_misspelt_parameter_is_named(postgres, data, old):
    assert "sslmod" in Destination(f"{postgres.where}?sslmod=require").once(data, code=3)


@pytest.mark.parametrize("query", ["", "?pgbouncer=true&work_mem=7MB"])
def test_a_pooler_keeps_no_lock_and_no_setting(pooled, postgres, data, old, query):
    running = pooled.enter_context(Destination(pooled.where + query, pooled.schema))
    running.follow(data)
    with serving(edited(OLD, ("visits: int", "visits: float")), data) as do:
        do("self.visits = 0.5")
        cli("purge", "--target", data, "--yes")
        running.catch_up()

    assert (postgres.sql(VISITS), postgres.sql(LOCKS)) == ([(0.5,)], [])
    changed = "SELECT name FROM pg_settings WHERE source = 'session' AND name ~ 'timeout|tcp|sync'"
    assert subprocess.check_output([programs() / "psql", "-XAtc", changed, pooled.where]) == b""


def test_two_mirrors_never_both_write_through_a_pooler(pooled, postgres, data, old, monkeypatch):
    pooled.follow(data)
    with serving(old, data) as do:
        with monkeypatch.context() as patch:
            meanwhile = SimpleNamespace(sleep=lambda _: do("self.visits += 1") and pooled.step())
            patch.setattr(copy_module, "time", meanwhile)
            assert "has another mirror" in pooled.once(data, "--replace", code=5)

        postgres.once(data)  # It changes only the heartbeat.
        do("self.customers.add(Customer('n', '3 Ash'))")
        assert "another program or a failover" in pooled.step()
        do("self.visits += 1")
        pooled.catch_up()

    assert postgres.sql(f"SELECT count(*), ({VISITS}) FROM customers") == [(3, 2)]


@pytest.mark.parametrize("is_pooled", [False, True])
def test_no_timeout_of_the_server_limits_a_copy(postgres, data, old, is_pooled, monkeypatch):
    monkeypatch.setattr(copy_module, "_WATCH_S", 0)
    limits = "FROM pg_settings WHERE name ~ '^(statement|transaction|idle_.*session)_timeout$'"
    postgres.once(data)
    postgres.sql(
        f"CREATE FUNCTION limits() RETURNS text LANGUAGE sql AS $$SELECT max(setting) {limits}$$"
    )
    postgres.sql("ALTER TABLE visits ADD seen text DEFAULT limits()")
    query = "".join(f"&{name}=1h" for (name,) in postgres.sql(f"SELECT name {limits}"))
    served(old, data, "self.visits = 4")

    Destination(f"{postgres.where}?pgbouncer={is_pooled}{query}", postgres.schema).once(data)

    assert postgres.sql("SELECT value, seen FROM visits") == [(4, "0")]


@pytest.mark.parametrize(("part", "size"), [("", 700), ("toast.", 3000)])
def test_an_autovacuum_gives_way_to_a_deploy_and_an_erasure(postgres, data, old, part, size):
    postgres.follow(data)
    slowly = f"{part}autovacuum_vacuum_cost_delay = 100, {part}autovacuum_vacuum_cost_limit = 1"
    postgres.sql(f"ALTER TABLE customers SET ({slowly})")
    text = f"__import__('random').Random(0).randbytes({size}).hex()"
    served(old, data, f"for _ in range(2000): self.customers.add(Customer('n', {text}))")
    postgres.catch_up()
    relation = f"SELECT {'reltoastrelid' if part else 'oid'} FROM pg_class"
    vacuum = f"pg_stat_progress_vacuum WHERE relid = ({relation} WHERE oid = 'customers'::regclass)"
    until(lambda: postgres.step() or postgres.sql(f"SELECT 1 FROM {vacuum}"), interval_s=0.2)

    with serving(edited(OLD, ("street: str", "street: str; floor: int = 3")), data):
        cli("purge", "--target", data, "--yes")
        postgres.catch_up()

    assert postgres.sql("SELECT DISTINCT floor FROM customers") == [(3,)]
    postgres.sql("DROP TABLE customers")  # The next vacuum would delay other tests.


def purged_value(postgres, mirror, data, old):
    """Return a value that the statistics have, and that the source has purged."""
    private = secrets.token_hex()
    with serving(old, data) as do:
        do(f"self.customers[1].street = {private!r}")
        mirror.follow(data)
        bounds = "SELECT histogram_bounds::text FROM pg_stats WHERE attname = 'street'"
        assert private in str(postgres.sql("ANALYZE customers", bounds))
        do("del self.customers[1]")
        cli("purge", "--target", data, "--yes")

    mirror.catch_up()
    mirror.close()
    mirror.follow(data)  # A restart keeps the warning.
    return private


def test_an_erasure_waits_for_a_logical_slot(postgres, data, old):
    with postgres.connect() as consumer:
        consumer.execute("SELECT pg_create_logical_replication_slot('feed', 'pgoutput', true)")
        private = purged_value(postgres, postgres, data, old)

        assert postgres.about("status") == "erasing"
        assert "the replication slot feed" in postgres.about("warning")

    until(lambda: not postgres.step() and not postgres.about("warning"))
    assert postgres.about("status") == "following"
    assert not postgres.has_trace_of(private)


def test_an_erasure_outlasts_a_restart_without_the_warning_column(postgres, data, old):
    postgres.once(data)
    postgres.sql("ALTER TABLE _mirror DROP warning", "CREATE PUBLICATION mine FOR TABLE _mirror")
    with postgres.connect() as consumer:
        consumer.execute("SELECT pg_create_logical_replication_slot('other', 'pgoutput', true)")
        purged_value(postgres, postgres, data, old)

        assert postgres.about("status") == "erasing"

    until(lambda: not postgres.step() and postgres.about("status") == "following")


SKIPS = """CREATE FUNCTION skip() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
CREATE TRIGGER mine BEFORE INSERT ON customers FOR EACH ROW WHEN (new.key IS NULL)
EXECUTE FUNCTION skip()"""


@pytest.mark.parametrize(
    "rule", ["ALTER TABLE customers ALTER key SET NOT NULL", SKIPS], ids=["check", "skip"]
)
def test_an_erasure_waits_for_a_row_if_a_blank_one_is_refused(postgres, data, old, rule):
    postgres.follow(data)
    postgres.sql("ANALYZE customers", rule)
    with serving(old, data) as do:
        do("self.customers.clear()")
        cli("purge", "--target", data, "--yes")
        until(lambda: "a row in 'customers'" in postgres.step())

        do("self.customers.add(Customer('n', '3 Ash'))")
        until(lambda: not postgres.step() and not postgres.about("warning"))

    assert postgres.about("status") == "following"


def test_old_statistics_wait_for_a_superuser(server, postgres, data, old):
    mirror = as_role(server, postgres)
    private = purged_value(postgres, mirror, data, old)
    assert postgres.about("status") == "following"

    postgres.sql(postgres.about("warning").partition("as a superuser, run ")[2])
    mirror.step()

    assert postgres.about("warning") is None
    assert not postgres.has_trace_of(private)
