"""Commands and queries with which the conformance kit tests the backend `sql`."""

from hypothesis.strategies import sampled_from

from dengine_sm.conformance import Workload

COMMANDS = [
    b"CREATE TABLE t (x UNIQUE)",
    b"DELETE FROM t WHERE x < 3",
    b"UPDATE t SET x = -x",
    b'["INSERT INTO t VALUES (?)", 1]',
    b"INSERT INTO t VALUES (random())",
]


def grow(number: int, text: str) -> bytes:
    """Return a command that adds a row; the first one creates the table."""
    return f"INSERT INTO t VALUES ('{number}{text}')".encode() if number else COMMANDS[0]


WORKLOAD = Workload("sql", sampled_from(COMMANDS), {}, grow=grow, queries=[b"SELECT oid, x FROM t"])
