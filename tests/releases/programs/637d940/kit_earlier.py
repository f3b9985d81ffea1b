"""`conformance --earlier` passes a correct upgrade, given a class and a data directory."""

import json
from pathlib import Path

from served_shop import Sum, Sum2, workload

from dengine_sm import Backend, connect, hookimpl


@hookimpl
def dengine_sm_backends():
    return [Backend("sum", Sum2, contract_version=2, workload=workload)]


if __name__ == "__main__":
    from common import cli, install

    install("sum", __file__)
    with connect(Sum, "data/").serve() as total:
        total.execute(b"5")
    earlier = "--earlier", "served_shop:Sum", "--earlier", "./data"
    given = "--dengine-sm-seed=1", "--dengine-sm-json=result.json", "-k", "snap_2"
    cli("conformance", "sum", "--profile", "quick", *earlier, "--", "--assert=plain", *given)
    clauses = json.loads(Path("result.json").read_text())["clauses"]
    (clause,) = (one for one in clauses if one["clause"] == "SNAP-2")
    assert clause["outcome"] == "passed" and "upgrade from" not in str(clause["not_tested"]), clause
