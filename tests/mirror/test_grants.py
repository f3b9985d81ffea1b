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
