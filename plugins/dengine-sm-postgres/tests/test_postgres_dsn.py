"""Connection strings, as people type them."""

from __future__ import annotations

import pytest
from dengine_sm_postgres._dsn import servers_of

from dengine_sm import ConfigError


@pytest.mark.parametrize(
    ("typed", "uri"),
    [
        ("host = db port = 5 user = me", "postgresql://me@db:5"),
        (r"user=me password='a \'b\\' host=db", "postgresql://me:a%20'b%5C@db"),
        ("host=/run/postgresql\r\n", "postgresql://%2Frun%2Fpostgresql"),
    ],
)
def test_pairs_follow_the_rules_of_libpq(typed, uri):
    def parts(dsn):
        return {name: {*one.partition("?")[2].split("&")} for name, one in servers_of(dsn).items()}

    assert parts(uri) == parts(typed)


@pytest.mark.parametrize(
    ("typed", "advice"),
    [
        ("host=db;user=me;password=secret", "separated by spaces"),
        ("host=db user= password=secret", "separated by spaces"),
        ("host=db password='secret", "key=value pairs"),
        ("postgresql://me:secret@db?pgbouncer=true", "set pgbouncer = true"),
        ("postgresql+asyncpg://me:secret@db?ssl=require", "use sslmode"),
    ],
)
def test_a_refusal_has_advice_and_no_password(typed, advice):
    with pytest.raises(ConfigError, match=advice) as refusal:
        servers_of(typed)

    assert "secret" not in str(refusal.value)
