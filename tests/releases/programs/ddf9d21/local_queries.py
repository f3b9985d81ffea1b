"""`local_queries=True` for a custom machine; the new forms of the configuration's values."""

import sqlite3
import threading
from pathlib import Path

from plain_sum import Sum
from scripts import raises

from dengine_sm import ConfigError, QueryError, connect
from dengine_sm.config import NodeSection, ServerSection, load_config


class Where(Sum):
    def query(self, query):
        return b"%d %d" % (self.total // int(query), threading.get_ident())


class Bound(Sum):
    is_bound = True

    def __init__(self):
        super().__init__()
        self.db = sqlite3.connect(":memory:", check_same_thread=self.is_bound)


class Unbound(Bound):
    is_bound = False


here = b"5 %d" % threading.get_ident()
with connect(Where, "data/", local_queries=True).serve() as local:
    with connect(Where, "data/", local_queries=True) as client:
        assert client.execute(b"5") == b"5" and client.query(b"1").startswith(b"5 ")
    assert local.query(b"1") == here
    raises(QueryError, local.query, b"0")
with connect(Where, "data/").serve() as usual:
    assert usual.query(b"1") != here

raises(ConfigError, connect(Bound, "bound/", local_queries=True).serve)
with connect(Unbound, "unbound/", local_queries=True).serve() as unbound:
    assert unbound.query(b"") == b"0"

Path("node.toml").write_text('[node]\nname = "one"\n')
assert load_config("node.toml").node.name == "one"
assert NodeSection(data_dir="data").data_dir == Path("data")
assert ServerSection(tls_cert=Path("a.crt"), tls_key=Path("a.key")).tls_cert == "a.crt"
