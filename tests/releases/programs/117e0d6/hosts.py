"""`host` and `create` on a directory, and the new spellings of a retention."""

from datetime import timedelta

from scripts import has, lines, raises
from shop import Branch, Shop
from support.polling import until

from dengine_sm import ClientError, DEngineError, DeployPending, Rejected, connect
from dengine_sm.config import HistorySection

history = HistorySection(max_age_s="2w", max_bytes="10GB")
assert history == HistorySection(max_age_s=timedelta(days=14), max_bytes=10**10)
assert issubclass(DeployPending, Rejected)

raises(DEngineError, (mistaken := connect(Shop, "typo/", create=False)).open)
mistaken.close()

with connect(Shop, "data/", host=True, history=history) as service:
    service.execute(Shop.place, "chair")
    with connect(Branch, "data/", host=False) as script:
        assert script.execute(Branch.place, "desk") == 2
    assert service.query(Shop.items) == ["chair", "desk"]  # the service's code has run

alone = connect(Shop, "data/", host=False, timeout_s=1)
assert raises(ClientError, alone.execute, Shop.place, "lamp").outcome_known
alone.close()

plan = has(*lines("plan", "--machine", "shop:Branch", "--from", "data"), waiting=[])
has(*plan["changes"], "text", kind="schedule", place="leap")

with connect(Branch, "data/", host=True, create=False, max_staleness_s=1):  # deploys by itself
    until(
        lambda: [one["name"] for one in lines("timers", "list", "--target", "./data")] == ["leap"]
    )
