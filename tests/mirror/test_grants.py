"""A table that a migration adds gets the grants of the table that it replaces."""

import secrets

import pytest
from support.migrations import served, shop

pytestmark = pytest.mark.slow


def moving(**sources):
    """Return a shop in which a migration fills each new field from the field given for it."""
    lines = ["fresh: dict[int, int]"]
    for new, old in sources.items():
        lines += [
            f"{new}: dict[int, int]",
            f"@migration('{old}', fills='{new}')",
            f"def to_{new}(self, key: int, old: int): self.{new}[key] = old",
        ]
    return shop("\n        ".join(lines))


def test_each_new_table_gets_the_grants_of_its_source_also_over_two_deploys(postgres, data):
    role = f"analyst_{secrets.token_hex(4)}"
    names = "open", "closed", "keys", "rows"
    fields = "; ".join(f"{name}: dict[int, int]" for name in names)
    served(shop(fields), data, "; ".join(f"self.{name}[1] = 1" for name in names))
    postgres.once(data)
    schema = postgres.schema
    postgres.sql(
        f"CREATE ROLE {role}",
        f"ALTER DEFAULT PRIVILEGES IN SCHEMA {schema} GRANT SELECT ON TABLES TO {role}",
        f"GRANT SELECT ON {schema}.open, {schema}.rows TO {role}",
        f"GRANT SELECT (key) ON {schema}.keys TO {role}",
        f"ALTER TABLE {schema}.rows ENABLE ROW LEVEL SECURITY",
    )

    served(moving(**{f"{name}2": name for name in names}), data)
    served(moving(**{f"{name}3": f"{name}2" for name in names}), data)
    postgres.once(data)

    observed = postgres.sql(
        f"""SELECT relname, has_column_privilege('{role}', oid, 'key', 'SELECT'),
            has_column_privilege('{role}', oid, 'value', 'SELECT'), relrowsecurity
        FROM pg_class WHERE relnamespace = '{schema}'::regnamespace AND relkind = 'r'
        AND relname != '_mirror' ORDER BY relname"""
    )
    assert observed == [
        ("closed3", False, False, False),
        ("fresh", True, True, False),
        ("keys3", True, False, False),
        ("open3", True, True, False),
        ("rows3", True, True, True),
    ]


@pytest.mark.parametrize("sees_both", [True, False])
def test_an_existing_table_keeps_only_what_its_source_granted_too(postgres, data, sees_both):
    role = f"analyst_{secrets.token_hex(4)}"
    schema = postgres.schema
    served(shop("open: dict[int, int]; closed: dict[int, int]"), data, "self.closed[1] = 1")
    postgres.once(data)
    postgres.sql(
        f"CREATE ROLE {role}",
        f"ALTER DEFAULT PRIVILEGES IN SCHEMA {schema} GRANT SELECT ON TABLES TO {role}",
        f"GRANT SELECT, DELETE ON {schema}.open TO {role}",
    )

    def may(privilege, table):
        query = f"SELECT has_table_privilege('{role}', '{schema}.{table}', '{privilege}')"
        return postgres.sql(query) == [(True,)]

    names = "open", "closed", "open2", "closed2"
    served(shop("; ".join(f"{name}: dict[int, int]" for name in names)), data)
    if sees_both:
        postgres.once(data)
    served(moving(open2="open", closed2="closed"), data)
    postgres.once(data)

    assert may("SELECT", "open2") and not may("SELECT", "closed2")
    assert may("DELETE", "open2") != sees_both

    postgres.sql(f"GRANT SELECT ON {schema}.closed2 TO {role}")
    served(moving(open3="open2", closed3="closed2"), data)
    postgres.once(data)

    assert may("SELECT", "closed3")
