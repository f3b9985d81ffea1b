"""A host that serves during a rollout keeps what needs no migration, even if that then fails."""

from contextlib import ExitStack
from itertools import count

import pytest
from support.logs import location
from support.migrations import ADD_BAD, FILL, MOVE, NEW, OLD, edited, rows_of
from support.polling import until

from dengine_sm import DeployPending, Rejected, connect
from dengine_sm._connect.application import connection
from dengine_sm.application._inspect import browse
from dengine_sm.application._model.scope import BareScope
from dengine_sm.application.failures import ConversionFailed

FILLS = (
    ('fills="addresses"', 'fills="customers.road"'),
    ("name: str", "name: str; road: str"),
    (MOVE, "self.customers[key].road = old.street"),
)
ROAD = "self.customers[1].road"


@pytest.mark.slow
def test_the_other_fields_and_the_status_outlast_a_late_bad_row(tmp_path, monkeypatch):
    def host(code, name, **options):
        monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / name))
        return connect(code, url, **options)

    old = edited(OLD).Shop
    new = edited(NEW, *FILLS).Shop
    with location("postgres", tmp_path) as url, ExitStack() as stack:
        with host(old, "a") as behind, behind.serve():
            behind.execute(old.do, FILL)
            primary = stack.enter_context(ExitStack())
            workers = [one.enter_context(host(new, "b").serve()) for one in (primary, stack)]
            behind.execute(old.do, ADD_BAD)

            edit = edited(NEW, *FILLS, ("def ask", "def other"))
            with pytest.raises(ConversionFailed), host(edit.Shop, "b").serve():
                pass  # Other code is no failover, although it has the same schema.
        until(lambda: workers[0].status()["machine"].get("deploy_error"))

        # A query waits for the deploy until its timeout, so each look at the clock adds 5 s.
        monkeypatch.setattr(connection, "unfrozen_s", count(step=5).__next__)
        for visits, one in enumerate(workers, 1):
            with pytest.raises((DeployPending, ConversionFailed)):
                one.query(new.ask, ROAD)
            one.execute(new.do, "self.visits += 1")
            assert one.query(new.ask, "self.visits") == str(visits)

        primary.close()
        workers[1].execute(new.do, "self.visits += 1")
        assert workers[1].status()["machine"]["deploy_error"] == "ConversionFailed"

        with host(old, "a") as behind, behind.serve():
            behind.execute(old.do, "del self.customers[3]")
            workers[1].execute(new.do, "")
        until(lambda: not workers[1].status()["machine"].get("deploy_error"))
        assert workers[1].query(new.ask, ROAD) == "'1 Elm'"


def test_the_status_page_says_which_field_waits():
    scope = BareScope(edited(NEW, *FILLS).Shop(), rows_of(edited(OLD), FILL))

    assert [one.get("size") for one in browse.fields(scope)] == [2, 0, None]
    with pytest.raises(Rejected, match="customers waits for a migration"):
        browse.page(scope, "customers", "")
